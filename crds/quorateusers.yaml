apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: quorateusers.quorate.io
spec:
  group: quorate.io
  names:
    kind: QuorateUser
    plural: quorateusers
    shortNames:
    - qu
    singular: quorateuser
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .spec.secretName
      name: Secret
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Enforced")].status
      name: Enforced
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.type=="Ready")].message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: An application's permissions, and the Secret with its certificate.
        properties:
          spec:
            description: An application's permissions, and the Secret with its certificate.
            properties:
              clusterRef:
                description: >-
                  The cluster, in the same namespace. It needs `tls.mode`. A change moves the
                  user, with a new certificate.
                properties:
                  name:
                    description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                    type: string
                required:
                - name
                type: object
              exportToNamespace:
                description: "The namespace of the application, if it is another one. The operator also writes the data to the Secret `secretName` there. That Secret must exist, with the annotation `quorate.io/secret-for: NAMESPACE/NAME`, which names this QuorateUser. Once set, the field cannot change."
                maxLength: 63
                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                type: string
              login:
                description: "A name and a password with the same permissions as the certificate. The cluster needs `auth.enabled`, and for clients without a certificate `tls.clientAuth: Optional`."
                properties:
                  passwordSecretRef:
                    description: >-
                      The Secret with the password. Its annotation `quorate.io/password-for` must
                      name this QuorateUser.
                    properties:
                      key:
                        default: password
                        description: The entry of the Secret that has the password.
                        maxLength: 253
                        pattern: ^[-._a-zA-Z0-9]+$
                        type: string
                      name:
                        description: Name of the Secret, in the same namespace.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  username:
                    description: >-
                      The name with which clients log in. It must be free in the cluster. A change
                      deletes the former login.
                    maxLength: 64
                    pattern: ^[A-Za-z0-9][-_.@A-Za-z0-9]*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        a QuorateUser cannot be root; for the password of root, set auth.rootSecretRef
                        in the cluster
                      rule: self != 'root'
                required:
                - passwordSecretRef
                - username
                type: object
              permissions:
                default: []
                description: >-
                  The keys that the user may access. Overlapping permissions add up. If they
                  limit the user, it gets its first certificate only from a cluster with `auth.enabled`
                  or `tls.allowPlaintext`.
                items:
                  properties:
                    access:
                      description: "`Read` allows gets and watches. `Write` allows puts and deletes."
                      enum:
                      - Read
                      - Write
                      - ReadWrite
                      type: string
                    prefix:
                      description: Covers all keys that start with this text. An empty string covers every key.
                      maxLength: 1024
                      type: string
                  required:
                  - access
                  - prefix
                  type: object
                maxItems: 100
                type: array
              secretMetadata:
                description: >-
                  Labels and annotations for the Secret that the operator creates for this user,
                  and for no other Secret. They take precedence over the cluster's `commonMetadata`.
                properties:
                  annotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Additional annotations. The same keys are ignored.
                    maxProperties: 64
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        a key is a name like team or example.com/team, with at most 63 letters, digits,
                        '-', '_' and '.' after the slash
                      rule: >-
                        self.all(key,
                        key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$') &&
                        !key.matches('^[^/]{254}'))
                  labels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                      type: string
                    description: >-
                      Additional labels. The keys of the operator and of Kubernetes' controllers are
                      ignored, such as `quorate.io/*` and `app.kubernetes.io/instance`.
                    maxProperties: 64
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        a key is a name like team or example.com/team, with at most 63 letters, digits,
                        '-', '_' and '.' after the slash
                      rule: >-
                        self.all(key,
                        key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$') &&
                        !key.matches('^[^/]{254}'))
                type: object
              secretName:
                description: >-
                  The Secret that the operator creates, with `endpoint`, `ca.crt`, `tls.crt` and
                  `tls.key`.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$
                type: string
                x-kubernetes-validations:
                - message: the Secret of a user cannot change
                  rule: self == oldSelf
            required:
            - clusterRef
            - secretName
            type: object
            x-kubernetes-validations:
            - message: >-
                exportToNamespace cannot be changed or removed, because the exported
                certificate would stay valid; delete the QuorateUser, which revokes the certificate, and
                create it again
              rule: "!has(oldSelf.exportToNamespace) || has(self.exportToNamespace) && self.exportToNamespace == oldSelf.exportToNamespace"
          status:
            default:
              conditions:
              - lastTransitionTime: "1970-01-01T00:00:00Z"
                message: the operator has not reported yet
                reason: Pending
                status: Unknown
                type: Ready
              observedGeneration: -1
            properties:
              certifiedBy:
                description: >-
                  The cluster from which the user has last got a certificate. That cluster keeps
                  renewing the certificate, even without `auth.enabled`.
                type: string
              conditions:
                default: []
                description: "`Ready`: the Secret gives access. `Enforced`: the access is limited to `spec.permissions`."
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
              loginVersion:
                description: >-
                  Identifies the versions of the Secret and of the cluster's users with which
                  `spec.login` last worked.
                type: string
              observedGeneration:
                description: The `metadata.generation` that this status describes.
                format: int64
                type: integer
              username:
                default: ""
                description: >-
                  Name of the user and its role in the cluster, and common name of its
                  certificate.
                type: string
            type: object
        required:
        - spec
        title: QuorateUser
        type: object
    selectableFields:
    - jsonPath: .spec.clusterRef.name
    served: true
    storage: true
    subresources:
      status: {}
