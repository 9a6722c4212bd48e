apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: quoratebackupschedules.quorate.io
spec:
  group: quorate.io
  names:
    kind: QuorateBackupSchedule
    plural: quoratebackupschedules
    shortNames:
    - qbs
    singular: quoratebackupschedule
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .spec.schedule
      name: Schedule
      type: string
    - jsonPath: .spec.suspend
      name: Suspended
      type: boolean
    - jsonPath: .status.lastSuccess
      name: Last Success
      type: date
    - jsonPath: .status.lastVerified
      name: Last Verified
      type: date
    - jsonPath: .status.message
      name: Message
      type: string
    - jsonPath: .status.continuous.from
      name: Restorable From
      type: string
    - jsonPath: .status.continuous.to
      name: Restorable To
      type: string
    - jsonPath: .status.continuous.gaps
      name: Gaps
      type: integer
    - jsonPath: .status.continuous.lagSeconds
      name: Lag Seconds
      type: integer
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Regular backups of a cluster.
        properties:
          spec:
            description: Regular backups of a cluster.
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
              continuous:
                description: >-
                  Archives every change between the backups, for a restore to any second. `{}`
                  turns it on.
                properties:
                  interval:
                    description: "Time between two uploads. Default: `5s`."
                    maxLength: 16
                    type: string
                    x-kubernetes-validations:
                    - message: expected whole seconds or milliseconds from 100ms to 10s
                      rule: self.matches('^([1-9][0-9]{2,3}ms|10000ms|[1-9]s|10s)$')
                type: object
              retention:
                default:
                  keepLast: 7
                description: Deletion of old backups.
                properties:
                  keepLast:
                    default: 7
                    description: >-
                      Number of successful backups to keep. Older ones are deleted, except the newest
                      verified backup.
                    format: uint32
                    minimum: 1.0
                    type: integer
                type: object
              schedule:
                description: "Cron expression for the backups: `0 3 * * *` is every night at three."
                type: string
              suspend:
                default: false
                description: Pauses the schedule and its archiver.
                type: boolean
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
              timeZone:
                description: "Time zone of the schedules, such as `Europe/Berlin`. Default: that of the Kubernetes cluster."
                type: string
              verify:
                description: Regular checks of the newest backup.
                properties:
                  schedule:
                    description: Cron expression for the checks.
                    type: string
                required:
                - schedule
                type: object
            required:
            - clusterRef
            - schedule
            - target
            type: object
          status:
            properties:
              continuous:
                description: The archive of `spec.continuous`. Its figures are refreshed once a minute.
                properties:
                  archive:
                    default: ""
                    description: >-
                      Name of the archive's directory in the target, as
                      `bootstrap.fromBackup.archive.name` takes it.
                    type: string
                  from:
                    description: >-
                      The oldest restorable second. An archive with more than 20 ranges may reach
                      further back.
                    format: date-time
                    type: string
                  gaps:
                    description: Number of periods between `from` and `to` that are not restorable.
                    format: int32
                    type: integer
                  lagSeconds:
                    description: >-
                      Age of the newest restorable moment at the time `observed`. Absent while the
                      archiver is stopped.
                    format: int64
                    type: integer
                  location:
                    default: ""
                    description: URL or path of the archive.
                    type: string
                  observed:
                    description: The time at which the operator asked the archiver.
                    format: date-time
                    type: string
                  problem:
                    description: The problem of the archiver, and what to do.
                    type: string
                  to:
                    description: The newest restorable second.
                    format: date-time
                    type: string
                  toRevision:
                    description: The newest restorable revision.
                    format: int64
                    type: integer
                type: object
              kept:
                default: 0
                description: Number of successful backups that are kept.
                format: int32
                type: integer
              lastSuccess:
                description: The start of the newest successful backup.
                format: date-time
                type: string
              lastVerified:
                description: The end of the newest successful verification.
                format: date-time
                type: string
              message:
                description: The problem, and what to do.
                type: string
            type: object
        required:
        - spec
        title: QuorateBackupSchedule
        type: object
        x-kubernetes-validations:
        - message: "the names of the backups begin with this name: at most 40 characters"
          rule: size(self.metadata.name) <= 40
    served: true
    storage: true
    subresources:
      status: {}
