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
    - jsonPath: .status.continuous.gapSeconds
      name: Gap Seconds
      type: integer
    - jsonPath: .status.continuous.lastGap
      name: Last Gap
      type: string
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
              immediate:
                description: >-
                  Saves the first backup of each cluster at once, without waiting for `schedule`.
                  A failure is repeated.
                type: boolean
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
                    format: int64
                    minimum: 1.0
                    type: integer
                  maxAge:
                    description: >-
                      Also deletes backups that are older than this, such as `30d` or `12h`. The
                      newest backup and the newest verified backup stay.
                    maxLength: 7
                    pattern: ^[1-9][0-9]*[smhd]$
                    type: string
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
            default:
              observedGeneration: -1
            properties:
              cluster:
                description: The cluster that the schedule saves, or has saved last.
                properties:
                  archiveSuffix:
                    description: A part of the archive's name. Absent for the first cluster of a schedule.
                    type: string
                  id:
                    default: ""
                    description: The cluster ID.
                    type: string
                  replaced:
                    default: []
                    description: >-
                      The latest IDs that a restore or a recovery has replaced, the oldest first.
                      Backups record this order in the target.
                    items:
                      properties:
                        id:
                          description: The former cluster ID.
                          type: string
                        time:
                          description: The time at which the operator first saw the next ID.
                          format: date-time
                          type: string
                      required:
                      - id
                      - time
                      type: object
                    type: array
                  uid:
                    default: ""
                    description: The UID of the QuorateCluster.
                    type: string
                type: object
              conditions:
                default: []
                description: "`Ready` if the schedule can work with its settings. `Degraded` names all its problems. `SaveFailed` appears if the latest backup has failed, or is held up."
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
              continuous:
                description: The archive of `spec.continuous`. Its figures are refreshed once a minute.
                properties:
                  archive:
                    default: ""
                    description: >-
                      Name of the archive's directory in the target, as
                      `bootstrap.fromBackup.archive.name` takes it.
                    type: string
                  defects:
                    description: Number of corrupt or missing objects that verifications have recorded.
                    format: int64
                    type: integer
                  from:
                    description: >-
                      The oldest restorable second. An archive with more than 20 ranges may reach
                      further back.
                    format: date-time
                    type: string
                  gapSeconds:
                    description: Total length of the gaps, each rounded up.
                    format: int64
                    type: integer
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
                  lastGap:
                    description: Length, start and cause of the newest gap.
                    type: string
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
                  verification:
                    description: The latest verification of the archive that has ended.
                    properties:
                      problem:
                        description: The reason of a failure.
                        type: string
                      started:
                        description: The time at which the Job was created.
                        format: date-time
                        type: string
                    type: object
                type: object
              formerClusters:
                default: []
                description: >-
                  The backups that are not from that cluster, the newest first. Retention deletes
                  none of them.
                items:
                  properties:
                    archives:
                      default: []
                      description: The archives of these backups. Delete their directories yourself.
                      items:
                        type: string
                      type: array
                    backups:
                      default: 0
                      description: Number of known successful backups.
                      format: int32
                      type: integer
                    clusterID:
                      description: The cluster ID in the newest backup, if it is known.
                      type: string
                    deleteCommand:
                      default: ""
                      description: >-
                        The command that deletes these backups with their files. Empty if their records
                        were lost.
                      type: string
                    newest:
                      description: Name of the newest successful backup.
                      type: string
                  type: object
                type: array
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
                description: >-
                  The most urgent problem, in at most 80 characters. The condition `Degraded` has
                  the whole text.
                type: string
              observedGeneration:
                description: The generation of the spec that this status describes.
                format: int64
                type: integer
              retentionWarning:
                description: >-
                  The warning of the latest deletion of an old backup, such as the reason why
                  history stays.
                type: string
              targetCheck:
                description: The latest check of the target.
                properties:
                  passed:
                    default: false
                    description: Whether the target was reached with these settings.
                    type: boolean
                  problem:
                    description: The reason why the target was not reached.
                    type: string
                  settings:
                    default: ""
                    description: A hash of the settings that were checked.
                    type: string
                type: object
            type: object
        required:
        - spec
        title: QuorateBackupSchedule
        type: object
        x-kubernetes-validations:
        - message: "the names of the backups begin with this name: at most 40 characters"
          rule: size(self.metadata.name) <= 40
    selectableFields:
    - jsonPath: .spec.clusterRef.name
    served: true
    storage: true
    subresources:
      status: {}
