apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: quoratebackups.quorate.io
spec:
  group: quorate.io
  names:
    kind: QuorateBackup
    plural: quoratebackups
    shortNames:
    - qb
    singular: quoratebackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Status
      type: string
    - jsonPath: .status.revision
      name: Revision
      type: integer
    - jsonPath: .status.size
      name: Size
      type: string
    - jsonPath: .status.verified
      name: Verified
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: One backup of a cluster. The record stays after its Job is gone.
        properties:
          spec:
            description: One backup of a cluster. The record stays after its Job is gone.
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
              encryption:
                description: Encrypts backups with `age`.
                properties:
                  secretRef:
                    description: >-
                      A Secret with one `AGE-SECRET-KEY-1...` per line. The first key encrypts, and
                      all keys decrypt.
                    properties:
                      key:
                        default: key
                        description: The entry of the Secret that has the keys.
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
                required:
                - secretRef
                type: object
              member:
                description: >-
                  Saves from the member in this pod, which works without a quorum. That member
                  may lack the last writes.
                maxLength: 63
                pattern: ^[a-z][-a-z0-9]*-[0-9]$
                type: string
              target:
                description: Where backups are kept. Exactly one field is set.
                properties:
                  azure:
                    description: A container in Azure Blob Storage.
                    properties:
                      account:
                        description: Name of the storage account.
                        type: string
                      container:
                        description: Name of the container.
                        type: string
                      credentialsSecretRef:
                        description: "Secret with `AZURE_STORAGE_ACCOUNT_KEY`. Default: the identity of the pod."
                        properties:
                          name:
                            description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                            type: string
                        required:
                        - name
                        type: object
                      prefix:
                        default: ""
                        description: Prefix of the blob names.
                        type: string
                    required:
                    - account
                    - container
                    type: object
                  gcs:
                    description: A bucket in Google Cloud Storage.
                    properties:
                      bucket:
                        description: Name of the bucket.
                        type: string
                      credentialsSecretRef:
                        description: "Secret with `GOOGLE_SERVICE_ACCOUNT_KEY`. Default: the identity of the pod."
                        properties:
                          name:
                            description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                            type: string
                        required:
                        - name
                        type: object
                      prefix:
                        default: ""
                        description: Prefix of the object names.
                        type: string
                    required:
                    - bucket
                    type: object
                  s3:
                    description: A bucket in S3, or in a server that speaks its API.
                    properties:
                      bucket:
                        description: Name of the bucket.
                        type: string
                      credentialsSecretRef:
                        description: "Secret with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`. Default: the identity of the pod."
                        properties:
                          name:
                            description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: "URL of the server. Default: AWS."
                        type: string
                      prefix:
                        default: ""
                        description: Prefix of the object names.
                        type: string
                      region:
                        description: Region of the bucket, such as `eu-central-1`.
                        type: string
                    required:
                    - bucket
                    type: object
                  volumeClaim:
                    description: An existing PersistentVolumeClaim.
                    properties:
                      name:
                        description: Name of the PVC, in the same namespace.
                        type: string
                      path:
                        default: ""
                        description: Directory on the volume.
                        type: string
                    required:
                    - name
                    type: object
                type: object
                x-kubernetes-validations:
                - message: name exactly one of s3, gcs, azure and volumeClaim
                  rule: "[has(self.s3), has(self.gcs), has(self.azure), has(self.volumeClaim)].filter(x, x).size() == 1"
            required:
            - clusterRef
            - target
            type: object
            x-kubernetes-validations:
            - message: a backup cannot change; make another one
              rule: self == oldSelf
          status:
            default:
              observedGeneration: -1
            properties:
              clusterID:
                description: The ID of the cluster that was saved.
                type: string
              clusterUID:
                description: The UID of the QuorateCluster that a schedule has saved.
                type: string
              conditions:
                default: []
                description: "`Complete` or `Failed`, as a Job has them. `Ready` and `Stalled` repeat them for Helm and Flux."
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
              deleting:
                description: True once a schedule has begun to delete the snapshot, which may be gone since.
                type: boolean
              deletionProblem:
                description: The reason why retention has not deleted this backup. The operator tries again.
                type: string
              inherited:
                description: >-
                  True if this record was restored or copied. Retention never deletes its
                  snapshot.
                type: boolean
              location:
                description: URL or path of the snapshot.
                type: string
              message:
                description: The reason of a failure.
                type: string
              observedGeneration:
                description: The `metadata.generation` that this status describes.
                format: int64
                type: integer
              phase:
                description: "`Running`, `Complete` or `Failed`. Automation should use the conditions."
                type: string
              possiblyStale:
                description: "True if the snapshot may lack acknowledged writes: no quorum has confirmed it, or the Job's report was lost."
                type: boolean
              revision:
                description: Revision of the keys in the snapshot.
                format: int64
                type: integer
              size:
                description: Size of the snapshot, with its unit.
                type: string
              started:
                description: The time at which the Job was created.
                format: date-time
                type: string
              verified:
                description: The time at which a schedule has verified the snapshot.
                format: date-time
                type: string
              warning:
                description: >-
                  A problem that did not stop the backup, such as old changes that were not
                  merged.
                type: string
            type: object
        required:
        - spec
        title: QuorateBackup
        type: object
        x-kubernetes-validations:
        - message: "the name is also the name of a Job: at most 63 characters"
          rule: size(self.metadata.name) <= 63
    served: true
    storage: true
    subresources:
      status: {}
