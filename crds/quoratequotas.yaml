apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: quoratequotas.quorate.io
spec:
  group: quorate.io
  names:
    kind: QuorateQuota
    plural: quoratequotas
    shortNames:
    - qq
    singular: quoratequota
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .spec.prefix
      name: Prefix
      type: string
    - jsonPath: .status.keys
      name: Keys
      type: integer
    - jsonPath: .status.bytes
      name: Bytes
      type: integer
    - jsonPath: .status.used
      name: Used
      type: string
    - jsonPath: .status.members
      name: Members
      type: string
    - jsonPath: .status.conditions[?(@.type=="Enforced")].status
      name: Enforced
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.type=="Enforced")].message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Limits the keys, the bytes and the write rate of one prefix of a cluster.
        properties:
          spec:
            description: Limits the keys, the bytes and the write rate of one prefix of a cluster.
            properties:
              clusterRef:
                description: The cluster, in the same namespace.
                properties:
                  name:
                    description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                    type: string
                required:
                - name
                type: object
                x-kubernetes-validations:
                - message: the cluster of a quota cannot change
                  rule: self == oldSelf
              limits:
                description: At least one limit.
                minProperties: 1
                properties:
                  bytes:
                    description: >-
                      The live bytes at which new keys are refused, like `500Mi` or `1GB`. Existing
                      keys have a margin.
                    minimum: 0.0
                    pattern: ^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?| ?[bB])?$
                    x-kubernetes-int-or-string: true
                  keys:
                    description: The number of keys at which new keys are refused.
                    format: int64
                    minimum: 0.0
                    type: integer
                  writtenBytesPerSecond:
                    description: >-
                      The rate above which puts are delayed, like `1Mi`. It covers all members
                      together.
                    minimum: 1.0
                    pattern: ^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?| ?[bB])?(/s)?$
                    x-kubernetes-int-or-string: true
                type: object
              prefix:
                description: Covers all keys that start with this text. An empty string covers every key.
                maxLength: 1024
                type: string
              warnOnly:
                default: false
                description: Refuses and delays nothing. Metrics and alerts still report the usage.
                type: boolean
            required:
            - clusterRef
            - limits
            - prefix
            type: object
          status:
            default:
              observedGeneration: -1
            properties:
              bytes:
                description: The live bytes of the prefix.
                format: int64
                type: integer
              conditions:
                default: []
                description: "`Enforced`: all members have loaded the current spec."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              keys:
                description: The keys of the prefix. Absent while no member has loaded the quota.
                format: int64
                type: integer
              members:
                description: The members that have loaded the current spec, and all members, like `2/3`.
                type: string
              observedGeneration:
                description: The generation of the spec that this status describes.
                format: int64
                type: integer
              used:
                description: The larger share of `limits.keys` and `limits.bytes`, like `85%`.
                type: string
            type: object
        required:
        - spec
        title: QuorateQuota
        type: object
    selectableFields:
    - jsonPath: .spec.clusterRef.name
    served: true
    storage: true
    subresources:
      status: {}
