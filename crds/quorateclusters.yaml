apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: quorateclusters.quorate.io
spec:
  group: quorate.io
  names:
    kind: QuorateCluster
    plural: quorateclusters
    shortNames:
    - qc
    singular: quoratecluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.phase
      name: Status
      type: string
    - jsonPath: .status.readyMembers
      name: Ready
      type: integer
    - jsonPath: .spec.replicas
      name: Wanted
      type: integer
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.version
      name: Version
      type: string
    - jsonPath: .status.security.access
      name: Security
      type: string
    - jsonPath: .status.backups
      name: Backups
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
        description: A replicated key-value store that speaks the etcd v3 API.
        properties:
          spec:
            description: A replicated key-value store that speaks the etcd v3 API.
            properties:
              auth:
                default: {}
                description: Users and roles.
                properties:
                  enabled:
                    description: "Limits each client to the permissions of its user. Needs TLS without `tls.allowPlaintext`. Default: false. Once it is true, the field cannot be omitted."
                    type: boolean
                  rootSecretRef:
                    description: "Secret whose key `password` is the password of `root`. Default: `root` logs in by certificate only."
                    properties:
                      name:
                        description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                        type: string
                    required:
                    - name
                    type: object
                type: object
              bootstrap:
                default: {}
                description: Source of the keys of a new cluster. Empty for a cluster without keys.
                properties:
                  fromBackup:
                    description: >-
                      Restores a backup into the new cluster. If the target has a newer backup of
                      this cluster, it waits for a choice.
                    properties:
                      archive:
                        description: A moment in the archive of a continuous backup.
                        properties:
                          encryption:
                            description: The key, if the backup in `target` is encrypted.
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
                          name:
                            description: >-
                              The archive's directory in `target`, for example after the loss of the
                              Kubernetes cluster.
                            maxLength: 253
                            type: string
                            x-kubernetes-validations:
                            - message: expected a name like nightly-1f0c9a3e-archive, without a slash
                              rule: self.matches('^[A-Za-z0-9][-_.A-Za-z0-9]*$')
                          scheduleRef:
                            description: >-
                              A `QuorateBackupSchedule` in the same namespace. The archive in its current
                              target is restored.
                            properties:
                              name:
                                description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                                type: string
                            required:
                            - name
                            type: object
                          target:
                            description: The target of the schedule that wrote the archive.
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
                          timeline:
                            description: "The timeline, as `quorate snapshot status` lists it. Default: the newest that has the time or the revision."
                            pattern: ^[-_.A-Za-z0-9]+$
                            type: string
                          toRevision:
                            description: Restores the state at this revision.
                            format: int64
                            minimum: 1.0
                            type: integer
                          toTime:
                            description: >-
                              Restores the state at this time. Without `toTime` and `toRevision`, the newest
                              state is restored.
                            maxLength: 64
                            type: string
                            x-kubernetes-validations:
                            - message: >-
                                expected a time with its zone, like 2026-03-01T14:29:59Z or
                                2026-03-01T15:29:59+01:00
                              rule: >-
                                self.matches('^[0-9]{4}(-[0-9]{2}){2}[T
                                ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?(Z|[-+][0-9]{2}:[0-9]{2})$')
                        type: object
                        x-kubernetes-validations:
                        - message: name either scheduleRef, or both name and target
                          rule: has(self.scheduleRef) != has(self.name) && has(self.name) == has(self.target)
                        - message: name at most one of toTime and toRevision
                          rule: "!has(self.toTime) || !has(self.toRevision)"
                        - message: >-
                            a schedule brings its own key; name encryption only together with name and
                            target
                          rule: "!has(self.encryption) || has(self.target)"
                      backupRef:
                        description: A `QuorateBackup` in the same namespace.
                        properties:
                          name:
                            description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                            type: string
                        required:
                        - name
                        type: object
                      keepRevision:
                        description: >-
                          Keeps the revision of the backup. By default it rises by 1,000,000,000, so that
                          clients never see it go back.
                        type: boolean
                      snapshot:
                        description: >-
                          A backup whose `QuorateBackup` does not exist here, for example after the loss
                          of the Kubernetes cluster.
                        properties:
                          encryption:
                            description: The key, if the backup in `target` is encrypted.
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
                          name:
                            description: The backup's file name, without `.db`.
                            type: string
                          target:
                            description: The target of the backup.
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
                        - name
                        - target
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            a schedule brings its own key; name encryption only together with name and
                            target
                          rule: "!has(self.encryption) || has(self.target)"
                    type: object
                    x-kubernetes-validations:
                    - message: name exactly one of backupRef, snapshot and archive
                      rule: "[has(self.backupRef), has(self.snapshot), has(self.archive)].filter(x, x).size() == 1"
                  fromNewest:
                    description: >-
                      Starts a new cluster from the newest backup of its namespace and name, and
                      empty only if there is none. A cluster that has started only checks it, see
                      `status.forecast`.
                    properties:
                      encryption:
                        description: The key, if the backups are encrypted.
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
                      target:
                        description: The target of the cluster's backups. The credentials must also allow writing.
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
                    - target
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    bootstrap applies to a new cluster only; if the cluster reports RestoreFailed,
                    follow its status; to restore a cluster that has data, run `kubectl quorate
                    restore`, and do not delete that cluster, because that can delete its PVCs
                  rule: >-
                    self == oldSelf || !has(self.fromBackup) || has(self.fromBackup.archive) &&
                    has(oldSelf.fromBackup) && has(oldSelf.fromBackup.archive)
                - message: name at most one of fromBackup and fromNewest
                  rule: "!has(self.fromBackup) || !has(self.fromNewest)"
              commonMetadata:
                description: >-
                  Labels and annotations for all objects of the cluster, PVCs and backup Jobs
                  included. A change restarts no member. `podTemplate`, `jobs` and `service` override
                  single entries.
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
              config:
                default:
                  autoCompaction:
                    mode: periodic
                    retention: 1h
                  electionTimeout: 1s
                  heartbeatInterval: 100ms
                  logLevel: info
                  snapshotCount: 10000
                description: >-
                  Settings of the server. A change restarts the members, one at a time, except
                  for a change of `quotaBytes`.
                properties:
                  autoCompaction:
                    default:
                      mode: periodic
                      retention: 1h
                    description: History that the cluster keeps.
                    properties:
                      mode:
                        default: periodic
                        description: Whether `retention` is a time or a number of revisions.
                        enum:
                        - periodic
                        - revision
                        type: string
                      retention:
                        default: 1h
                        description: >-
                          A time like `30m` or a number of hours in the mode `periodic`, a number of
                          revisions in the mode `revision`.
                        pattern: ^([0-9]+|([0-9]+([.][0-9]+)?(ms|s|m|h))+)$
                        x-kubernetes-int-or-string: true
                    type: object
                  compactWhenFull:
                    description: "Near the quota, compacts history that `autoCompaction` would still keep, so that writes go on. Default: true for a new cluster; an existing cluster keeps what it has."
                    type: boolean
                  compress:
                    description: "Compresses large values on the members' disks. Default: as for `compactWhenFull`."
                    type: boolean
                  electionTimeout:
                    default: 1s
                    description: >-
                      Time without a heartbeat after which members elect a new leader. At least five
                      heartbeat intervals.
                    pattern: ^([0-9]+(ms|s|m|h))+$
                    type: string
                  heartbeatInterval:
                    default: 100ms
                    description: Time between the leader's heartbeats.
                    pattern: ^([0-9]+(ms|s|m|h))+$
                    type: string
                  logLevel:
                    default: info
                    description: Lowest severity that members log.
                    enum:
                    - debug
                    - info
                    - warn
                    - error
                    type: string
                  quotaBytes:
                    description: "Size of the data after which writes are refused. `storage.size` should be five times as much. A change restarts no member. Default: a fifth of the smallest volume, and at least 2Gi from 8Gi on."
                    x-kubernetes-int-or-string: true
                  snapshotCount:
                    default: 10000
                    description: >-
                      Accepted as in etcd, without effect. A lagging member catches up from the
                      leader's WAL, or else gets a state snapshot.
                    format: int64
                    minimum: 1.0
                    type: integer
                type: object
              hibernated:
                default: false
                description: Stops all members and keeps their PVCs.
                type: boolean
              image:
                default:
                  pullSecrets: []
                description: "Image of the members. Default: the image that the operator had when the cluster was created."
                properties:
                  pullPolicy:
                    description: The `imagePullPolicy` of members and backup Jobs.
                    enum:
                    - Always
                    - IfNotPresent
                    - Never
                    - null
                    type: string
                  pullSecrets:
                    default: []
                    description: "Secrets for a private registry, in this namespace. Default: those of the operator, for its repository."
                    items:
                      description: >-
                        LocalObjectReference contains enough information to let you locate the
                        referenced object inside the same namespace.
                      properties:
                        name:
                          description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                          type: string
                      required:
                      - name
                      type: object
                    type: array
                  repository:
                    description: Registry and name of the image, without the tag.
                    type: string
                  tag:
                    description: Tag of the image. The operator reads a tag like `1.2.3` as the version.
                    type: string
                type: object
              jobs:
                description: >-
                  Settings of backup and restore Jobs, where they differ from the members'. A
                  change restarts no member.
                properties:
                  image:
                    default:
                      pullSecrets: []
                    properties:
                      pullPolicy:
                        enum:
                        - Always
                        - IfNotPresent
                        - Never
                        - null
                        type: string
                      pullSecrets:
                        default: []
                        items:
                          properties:
                            name:
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      repository:
                        type: string
                      tag:
                        type: string
                    type: object
                  podTemplate:
                    default:
                      annotations: {}
                      env: []
                      labels: {}
                    properties:
                      annotations:
                        additionalProperties:
                          type: string
                        default: {}
                        type: object
                      automountServiceAccountToken:
                        type: boolean
                      containerSecurityContext:
                        properties:
                          allowPrivilegeEscalation:
                            type: boolean
                          appArmorProfile:
                            properties:
                              localhostProfile:
                                type: string
                              type:
                                type: string
                            required:
                            - type
                            type: object
                          capabilities:
                            properties:
                              add:
                                items:
                                  type: string
                                type: array
                              drop:
                                items:
                                  type: string
                                type: array
                            type: object
                          privileged:
                            type: boolean
                          procMount:
                            type: string
                          readOnlyRootFilesystem:
                            type: boolean
                          runAsGroup:
                            format: int64
                            type: integer
                          runAsNonRoot:
                            type: boolean
                          runAsUser:
                            format: int64
                            type: integer
                          seLinuxOptions:
                            properties:
                              level:
                                type: string
                              role:
                                type: string
                              type:
                                type: string
                              user:
                                type: string
                            type: object
                          seccompProfile:
                            properties:
                              localhostProfile:
                                type: string
                              type:
                                type: string
                            required:
                            - type
                            type: object
                          windowsOptions:
                            properties:
                              gmsaCredentialSpec:
                                type: string
                              gmsaCredentialSpecName:
                                type: string
                              hostProcess:
                                type: boolean
                              runAsUserName:
                                type: string
                            type: object
                        type: object
                      env:
                        default: []
                        items:
                          properties:
                            name:
                              type: string
                            value:
                              type: string
                            valueFrom:
                              properties:
                                configMapKeyRef:
                                  properties:
                                    key:
                                      type: string
                                    name:
                                      type: string
                                    optional:
                                      type: boolean
                                  required:
                                  - key
                                  - name
                                  type: object
                                fieldRef:
                                  properties:
                                    apiVersion:
                                      type: string
                                    fieldPath:
                                      type: string
                                  required:
                                  - fieldPath
                                  type: object
                                fileKeyRef:
                                  properties:
                                    key:
                                      type: string
                                    optional:
                                      type: boolean
                                    path:
                                      type: string
                                    volumeName:
                                      type: string
                                  required:
                                  - key
                                  - path
                                  - volumeName
                                  type: object
                                resourceFieldRef:
                                  properties:
                                    containerName:
                                      type: string
                                    divisor:
                                      x-kubernetes-int-or-string: true
                                    resource:
                                      type: string
                                  required:
                                  - resource
                                  type: object
                                secretKeyRef:
                                  properties:
                                    key:
                                      type: string
                                    name:
                                      type: string
                                    optional:
                                      type: boolean
                                  required:
                                  - key
                                  - name
                                  type: object
                              type: object
                          required:
                          - name
                          type: object
                        type: array
                      fixedUser:
                        type: boolean
                      labels:
                        additionalProperties:
                          type: string
                        default: {}
                        type: object
                      securityContext:
                        properties:
                          appArmorProfile:
                            properties:
                              localhostProfile:
                                type: string
                              type:
                                type: string
                            required:
                            - type
                            type: object
                          fsGroup:
                            format: int64
                            type: integer
                          fsGroupChangePolicy:
                            type: string
                          runAsGroup:
                            format: int64
                            type: integer
                          runAsNonRoot:
                            type: boolean
                          runAsUser:
                            format: int64
                            type: integer
                          seLinuxChangePolicy:
                            type: string
                          seLinuxOptions:
                            properties:
                              level:
                                type: string
                              role:
                                type: string
                              type:
                                type: string
                              user:
                                type: string
                            type: object
                          seccompProfile:
                            properties:
                              localhostProfile:
                                type: string
                              type:
                                type: string
                            required:
                            - type
                            type: object
                          supplementalGroups:
                            items:
                              format: int64
                              type: integer
                            type: array
                          supplementalGroupsPolicy:
                            type: string
                          sysctls:
                            items:
                              properties:
                                name:
                                  type: string
                                value:
                                  type: string
                              required:
                              - name
                              - value
                              type: object
                            type: array
                          windowsOptions:
                            properties:
                              gmsaCredentialSpec:
                                type: string
                              gmsaCredentialSpecName:
                                type: string
                              hostProcess:
                                type: boolean
                              runAsUserName:
                                type: string
                            type: object
                        type: object
                      serviceAccountName:
                        type: string
                      volumeMounts:
                        items:
                          properties:
                            bindMountOptions:
                              items:
                                type: string
                              type: array
                            mountPath:
                              type: string
                            mountPropagation:
                              type: string
                            name:
                              type: string
                            readOnly:
                              type: boolean
                            recursiveReadOnly:
                              type: string
                            subPath:
                              type: string
                            subPathExpr:
                              type: string
                          required:
                          - mountPath
                          - name
                          type: object
                        type: array
                      volumes:
                        items:
                          properties:
                            awsElasticBlockStore:
                              properties:
                                fsType:
                                  type: string
                                partition:
                                  format: int32
                                  type: integer
                                readOnly:
                                  type: boolean
                                volumeID:
                                  type: string
                              required:
                              - volumeID
                              type: object
                            azureDisk:
                              properties:
                                cachingMode:
                                  type: string
                                diskName:
                                  type: string
                                diskURI:
                                  type: string
                                fsType:
                                  type: string
                                kind:
                                  type: string
                                readOnly:
                                  type: boolean
                              required:
                              - diskName
                              - diskURI
                              type: object
                            azureFile:
                              properties:
                                readOnly:
                                  type: boolean
                                secretName:
                                  type: string
                                shareName:
                                  type: string
                              required:
                              - secretName
                              - shareName
                              type: object
                            cephfs:
                              properties:
                                monitors:
                                  items:
                                    type: string
                                  type: array
                                path:
                                  type: string
                                readOnly:
                                  type: boolean
                                secretFile:
                                  type: string
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                user:
                                  type: string
                              required:
                              - monitors
                              type: object
                            cinder:
                              properties:
                                fsType:
                                  type: string
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                volumeID:
                                  type: string
                              required:
                              - volumeID
                              type: object
                            configMap:
                              properties:
                                defaultMode:
                                  format: int32
                                  type: integer
                                defaultUser:
                                  format: int64
                                  type: integer
                                items:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      mode:
                                        format: int32
                                        type: integer
                                      path:
                                        type: string
                                      user:
                                        format: int64
                                        type: integer
                                    required:
                                    - key
                                    - path
                                    type: object
                                  type: array
                                name:
                                  type: string
                                optional:
                                  type: boolean
                              required:
                              - name
                              type: object
                            csi:
                              properties:
                                driver:
                                  type: string
                                fsType:
                                  type: string
                                nodePublishSecretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                readOnly:
                                  type: boolean
                                volumeAttributes:
                                  additionalProperties:
                                    type: string
                                  type: object
                              required:
                              - driver
                              type: object
                            downwardAPI:
                              properties:
                                defaultMode:
                                  format: int32
                                  type: integer
                                defaultUser:
                                  format: int64
                                  type: integer
                                items:
                                  items:
                                    properties:
                                      fieldRef:
                                        properties:
                                          apiVersion:
                                            type: string
                                          fieldPath:
                                            type: string
                                        required:
                                        - fieldPath
                                        type: object
                                      mode:
                                        format: int32
                                        type: integer
                                      path:
                                        type: string
                                      resourceFieldRef:
                                        properties:
                                          containerName:
                                            type: string
                                          divisor:
                                            x-kubernetes-int-or-string: true
                                          resource:
                                            type: string
                                        required:
                                        - resource
                                        type: object
                                      user:
                                        format: int64
                                        type: integer
                                    required:
                                    - path
                                    type: object
                                  type: array
                              type: object
                            emptyDir:
                              properties:
                                medium:
                                  type: string
                                mode:
                                  format: int32
                                  type: integer
                                sizeLimit:
                                  x-kubernetes-int-or-string: true
                              type: object
                            ephemeral:
                              properties:
                                volumeClaimTemplate:
                                  properties:
                                    metadata:
                                      properties:
                                        annotations:
                                          additionalProperties:
                                            type: string
                                          type: object
                                        creationTimestamp:
                                          format: date-time
                                          type: string
                                        deletionGracePeriodSeconds:
                                          format: int64
                                          type: integer
                                        deletionTimestamp:
                                          format: date-time
                                          type: string
                                        finalizers:
                                          items:
                                            type: string
                                          type: array
                                        generateName:
                                          type: string
                                        generation:
                                          format: int64
                                          type: integer
                                        labels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                        managedFields:
                                          items:
                                            properties:
                                              apiVersion:
                                                type: string
                                              fieldsType:
                                                type: string
                                              fieldsV1:
                                                type: object
                                              manager:
                                                type: string
                                              operation:
                                                type: string
                                              subresource:
                                                type: string
                                              time:
                                                format: date-time
                                                type: string
                                            type: object
                                          type: array
                                        name:
                                          type: string
                                        namespace:
                                          type: string
                                        ownerReferences:
                                          items:
                                            properties:
                                              apiVersion:
                                                type: string
                                              blockOwnerDeletion:
                                                type: boolean
                                              controller:
                                                type: boolean
                                              kind:
                                                type: string
                                              name:
                                                type: string
                                              uid:
                                                type: string
                                            required:
                                            - apiVersion
                                            - kind
                                            - name
                                            - uid
                                            type: object
                                          type: array
                                        resourceVersion:
                                          type: string
                                        selfLink:
                                          type: string
                                        uid:
                                          type: string
                                      type: object
                                    spec:
                                      properties:
                                        accessModes:
                                          items:
                                            type: string
                                          type: array
                                        dataSource:
                                          properties:
                                            apiGroup:
                                              type: string
                                            kind:
                                              type: string
                                            name:
                                              type: string
                                          required:
                                          - kind
                                          - name
                                          type: object
                                        dataSourceRef:
                                          properties:
                                            apiGroup:
                                              type: string
                                            kind:
                                              type: string
                                            name:
                                              type: string
                                            namespace:
                                              type: string
                                          required:
                                          - kind
                                          - name
                                          type: object
                                        resources:
                                          properties:
                                            limits:
                                              additionalProperties:
                                                x-kubernetes-int-or-string: true
                                              type: object
                                            requests:
                                              additionalProperties:
                                                x-kubernetes-int-or-string: true
                                              type: object
                                          type: object
                                        selector:
                                          properties:
                                            matchExpressions:
                                              items:
                                                properties:
                                                  key:
                                                    type: string
                                                  operator:
                                                    type: string
                                                  values:
                                                    items:
                                                      type: string
                                                    type: array
                                                required:
                                                - key
                                                - operator
                                                type: object
                                              type: array
                                            matchLabels:
                                              additionalProperties:
                                                type: string
                                              type: object
                                          type: object
                                        storageClassName:
                                          type: string
                                        volumeAttributesClassName:
                                          type: string
                                        volumeMode:
                                          type: string
                                        volumeName:
                                          type: string
                                      type: object
                                  required:
                                  - spec
                                  type: object
                              type: object
                            fc:
                              properties:
                                fsType:
                                  type: string
                                lun:
                                  format: int32
                                  type: integer
                                readOnly:
                                  type: boolean
                                targetWWNs:
                                  items:
                                    type: string
                                  type: array
                                wwids:
                                  items:
                                    type: string
                                  type: array
                              type: object
                            flexVolume:
                              properties:
                                driver:
                                  type: string
                                fsType:
                                  type: string
                                options:
                                  additionalProperties:
                                    type: string
                                  type: object
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                              required:
                              - driver
                              type: object
                            flocker:
                              properties:
                                datasetName:
                                  type: string
                                datasetUUID:
                                  type: string
                              type: object
                            gcePersistentDisk:
                              properties:
                                fsType:
                                  type: string
                                partition:
                                  format: int32
                                  type: integer
                                pdName:
                                  type: string
                                readOnly:
                                  type: boolean
                              required:
                              - pdName
                              type: object
                            gitRepo:
                              properties:
                                directory:
                                  type: string
                                repository:
                                  type: string
                                revision:
                                  type: string
                              required:
                              - repository
                              type: object
                            glusterfs:
                              properties:
                                endpoints:
                                  type: string
                                path:
                                  type: string
                                readOnly:
                                  type: boolean
                              required:
                              - endpoints
                              - path
                              type: object
                            hostPath:
                              properties:
                                path:
                                  type: string
                                type:
                                  type: string
                              required:
                              - path
                              type: object
                            image:
                              properties:
                                pullPolicy:
                                  type: string
                                reference:
                                  type: string
                              type: object
                            iscsi:
                              properties:
                                chapAuthDiscovery:
                                  type: boolean
                                chapAuthSession:
                                  type: boolean
                                fsType:
                                  type: string
                                initiatorName:
                                  type: string
                                iqn:
                                  type: string
                                iscsiInterface:
                                  type: string
                                lun:
                                  format: int32
                                  type: integer
                                portals:
                                  items:
                                    type: string
                                  type: array
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                targetPortal:
                                  type: string
                              required:
                              - iqn
                              - lun
                              - targetPortal
                              type: object
                            name:
                              type: string
                            nfs:
                              properties:
                                path:
                                  type: string
                                readOnly:
                                  type: boolean
                                server:
                                  type: string
                              required:
                              - path
                              - server
                              type: object
                            persistentVolumeClaim:
                              properties:
                                claimName:
                                  type: string
                                readOnly:
                                  type: boolean
                              required:
                              - claimName
                              type: object
                            photonPersistentDisk:
                              properties:
                                fsType:
                                  type: string
                                pdID:
                                  type: string
                              required:
                              - pdID
                              type: object
                            portworxVolume:
                              properties:
                                fsType:
                                  type: string
                                readOnly:
                                  type: boolean
                                volumeID:
                                  type: string
                              required:
                              - volumeID
                              type: object
                            projected:
                              properties:
                                defaultMode:
                                  format: int32
                                  type: integer
                                defaultUser:
                                  format: int64
                                  type: integer
                                sources:
                                  items:
                                    properties:
                                      clusterTrustBundle:
                                        properties:
                                          labelSelector:
                                            properties:
                                              matchExpressions:
                                                items:
                                                  properties:
                                                    key:
                                                      type: string
                                                    operator:
                                                      type: string
                                                    values:
                                                      items:
                                                        type: string
                                                      type: array
                                                  required:
                                                  - key
                                                  - operator
                                                  type: object
                                                type: array
                                              matchLabels:
                                                additionalProperties:
                                                  type: string
                                                type: object
                                            type: object
                                          name:
                                            type: string
                                          optional:
                                            type: boolean
                                          path:
                                            type: string
                                          signerName:
                                            type: string
                                          user:
                                            format: int64
                                            type: integer
                                        required:
                                        - path
                                        type: object
                                      configMap:
                                        properties:
                                          items:
                                            items:
                                              properties:
                                                key:
                                                  type: string
                                                mode:
                                                  format: int32
                                                  type: integer
                                                path:
                                                  type: string
                                                user:
                                                  format: int64
                                                  type: integer
                                              required:
                                              - key
                                              - path
                                              type: object
                                            type: array
                                          name:
                                            type: string
                                          optional:
                                            type: boolean
                                        required:
                                        - name
                                        type: object
                                      downwardAPI:
                                        properties:
                                          items:
                                            items:
                                              properties:
                                                fieldRef:
                                                  properties:
                                                    apiVersion:
                                                      type: string
                                                    fieldPath:
                                                      type: string
                                                  required:
                                                  - fieldPath
                                                  type: object
                                                mode:
                                                  format: int32
                                                  type: integer
                                                path:
                                                  type: string
                                                resourceFieldRef:
                                                  properties:
                                                    containerName:
                                                      type: string
                                                    divisor:
                                                      x-kubernetes-int-or-string: true
                                                    resource:
                                                      type: string
                                                  required:
                                                  - resource
                                                  type: object
                                                user:
                                                  format: int64
                                                  type: integer
                                              required:
                                              - path
                                              type: object
                                            type: array
                                        type: object
                                      podCertificate:
                                        properties:
                                          certificateChainPath:
                                            type: string
                                          credentialBundlePath:
                                            type: string
                                          keyPath:
                                            type: string
                                          keyType:
                                            type: string
                                          maxExpirationSeconds:
                                            format: int32
                                            type: integer
                                          signerName:
                                            type: string
                                          user:
                                            format: int64
                                            type: integer
                                          userAnnotations:
                                            additionalProperties:
                                              type: string
                                            type: object
                                        required:
                                        - keyType
                                        - signerName
                                        type: object
                                      secret:
                                        properties:
                                          items:
                                            items:
                                              properties:
                                                key:
                                                  type: string
                                                mode:
                                                  format: int32
                                                  type: integer
                                                path:
                                                  type: string
                                                user:
                                                  format: int64
                                                  type: integer
                                              required:
                                              - key
                                              - path
                                              type: object
                                            type: array
                                          name:
                                            type: string
                                          optional:
                                            type: boolean
                                        required:
                                        - name
                                        type: object
                                      serviceAccountToken:
                                        properties:
                                          audience:
                                            type: string
                                          expirationSeconds:
                                            format: int64
                                            type: integer
                                          path:
                                            type: string
                                          user:
                                            format: int64
                                            type: integer
                                        required:
                                        - path
                                        type: object
                                    type: object
                                  type: array
                              type: object
                            quobyte:
                              properties:
                                group:
                                  type: string
                                readOnly:
                                  type: boolean
                                registry:
                                  type: string
                                tenant:
                                  type: string
                                user:
                                  type: string
                                volume:
                                  type: string
                              required:
                              - registry
                              - volume
                              type: object
                            rbd:
                              properties:
                                fsType:
                                  type: string
                                image:
                                  type: string
                                keyring:
                                  type: string
                                monitors:
                                  items:
                                    type: string
                                  type: array
                                pool:
                                  type: string
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                user:
                                  type: string
                              required:
                              - image
                              - monitors
                              type: object
                            scaleIO:
                              properties:
                                fsType:
                                  type: string
                                gateway:
                                  type: string
                                protectionDomain:
                                  type: string
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                sslEnabled:
                                  type: boolean
                                storageMode:
                                  type: string
                                storagePool:
                                  type: string
                                system:
                                  type: string
                                volumeName:
                                  type: string
                              required:
                              - gateway
                              - secretRef
                              - system
                              type: object
                            secret:
                              properties:
                                defaultMode:
                                  format: int32
                                  type: integer
                                defaultUser:
                                  format: int64
                                  type: integer
                                items:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      mode:
                                        format: int32
                                        type: integer
                                      path:
                                        type: string
                                      user:
                                        format: int64
                                        type: integer
                                    required:
                                    - key
                                    - path
                                    type: object
                                  type: array
                                optional:
                                  type: boolean
                                secretName:
                                  type: string
                              type: object
                            storageos:
                              properties:
                                fsType:
                                  type: string
                                readOnly:
                                  type: boolean
                                secretRef:
                                  properties:
                                    name:
                                      type: string
                                  required:
                                  - name
                                  type: object
                                volumeName:
                                  type: string
                                volumeNamespace:
                                  type: string
                              type: object
                            vsphereVolume:
                              properties:
                                fsType:
                                  type: string
                                storagePolicyID:
                                  type: string
                                storagePolicyName:
                                  type: string
                                volumePath:
                                  type: string
                              required:
                              - volumePath
                              type: object
                          required:
                          - name
                          type: object
                        type: array
                    type: object
                  resources:
                    default: {}
                    properties:
                      claims:
                        items:
                          properties:
                            name:
                              type: string
                            request:
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        type: object
                    type: object
                  scheduling:
                    default:
                      nodeSelector: {}
                      priorityClassName: ""
                      tolerations: []
                    properties:
                      affinity:
                        properties:
                          nodeAffinity:
                            properties:
                              preferredDuringSchedulingIgnoredDuringExecution:
                                items:
                                  properties:
                                    preference:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchFields:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                      type: object
                                    weight:
                                      format: int32
                                      type: integer
                                  required:
                                  - preference
                                  - weight
                                  type: object
                                type: array
                              requiredDuringSchedulingIgnoredDuringExecution:
                                properties:
                                  nodeSelectorTerms:
                                    items:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchFields:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                      type: object
                                    type: array
                                required:
                                - nodeSelectorTerms
                                type: object
                            type: object
                          podAffinity:
                            properties:
                              preferredDuringSchedulingIgnoredDuringExecution:
                                items:
                                  properties:
                                    podAffinityTerm:
                                      properties:
                                        labelSelector:
                                          properties:
                                            matchExpressions:
                                              items:
                                                properties:
                                                  key:
                                                    type: string
                                                  operator:
                                                    type: string
                                                  values:
                                                    items:
                                                      type: string
                                                    type: array
                                                required:
                                                - key
                                                - operator
                                                type: object
                                              type: array
                                            matchLabels:
                                              additionalProperties:
                                                type: string
                                              type: object
                                          type: object
                                        matchLabelKeys:
                                          items:
                                            type: string
                                          type: array
                                        mismatchLabelKeys:
                                          items:
                                            type: string
                                          type: array
                                        namespaceSelector:
                                          properties:
                                            matchExpressions:
                                              items:
                                                properties:
                                                  key:
                                                    type: string
                                                  operator:
                                                    type: string
                                                  values:
                                                    items:
                                                      type: string
                                                    type: array
                                                required:
                                                - key
                                                - operator
                                                type: object
                                              type: array
                                            matchLabels:
                                              additionalProperties:
                                                type: string
                                              type: object
                                          type: object
                                        namespaces:
                                          items:
                                            type: string
                                          type: array
                                        topologyKey:
                                          type: string
                                      required:
                                      - topologyKey
                                      type: object
                                    weight:
                                      format: int32
                                      type: integer
                                  required:
                                  - podAffinityTerm
                                  - weight
                                  type: object
                                type: array
                              requiredDuringSchedulingIgnoredDuringExecution:
                                items:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                type: array
                            type: object
                          podAntiAffinity:
                            properties:
                              preferredDuringSchedulingIgnoredDuringExecution:
                                items:
                                  properties:
                                    podAffinityTerm:
                                      properties:
                                        labelSelector:
                                          properties:
                                            matchExpressions:
                                              items:
                                                properties:
                                                  key:
                                                    type: string
                                                  operator:
                                                    type: string
                                                  values:
                                                    items:
                                                      type: string
                                                    type: array
                                                required:
                                                - key
                                                - operator
                                                type: object
                                              type: array
                                            matchLabels:
                                              additionalProperties:
                                                type: string
                                              type: object
                                          type: object
                                        matchLabelKeys:
                                          items:
                                            type: string
                                          type: array
                                        mismatchLabelKeys:
                                          items:
                                            type: string
                                          type: array
                                        namespaceSelector:
                                          properties:
                                            matchExpressions:
                                              items:
                                                properties:
                                                  key:
                                                    type: string
                                                  operator:
                                                    type: string
                                                  values:
                                                    items:
                                                      type: string
                                                    type: array
                                                required:
                                                - key
                                                - operator
                                                type: object
                                              type: array
                                            matchLabels:
                                              additionalProperties:
                                                type: string
                                              type: object
                                          type: object
                                        namespaces:
                                          items:
                                            type: string
                                          type: array
                                        topologyKey:
                                          type: string
                                      required:
                                      - topologyKey
                                      type: object
                                    weight:
                                      format: int32
                                      type: integer
                                  required:
                                  - podAffinityTerm
                                  - weight
                                  type: object
                                type: array
                              requiredDuringSchedulingIgnoredDuringExecution:
                                items:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                type: array
                            type: object
                        type: object
                      nodeSelector:
                        additionalProperties:
                          type: string
                        default: {}
                        type: object
                      priorityClassName:
                        default: ""
                        type: string
                      tolerations:
                        default: []
                        items:
                          properties:
                            effect:
                              type: string
                            key:
                              type: string
                            operator:
                              type: string
                            tolerationSeconds:
                              format: int64
                              type: integer
                            value:
                              type: string
                          type: object
                        type: array
                      topologySpreadConstraints:
                        items:
                          properties:
                            labelSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                            matchLabelKeys:
                              items:
                                type: string
                              type: array
                            maxSkew:
                              format: int32
                              type: integer
                            minDomains:
                              format: int32
                              type: integer
                            nodeAffinityPolicy:
                              type: string
                            nodeTaintsPolicy:
                              type: string
                            topologyKey:
                              type: string
                            whenUnsatisfiable:
                              type: string
                          required:
                          - maxSkew
                          - topologyKey
                          - whenUnsatisfiable
                          type: object
                        type: array
                    type: object
                type: object
              networkPolicy:
                default:
                  enabled: false
                description: The NetworkPolicy of the members.
                properties:
                  enabled:
                    default: false
                    description: >-
                      Limits the peer port to members. The policy opens the client and metrics ports
                      to all sources.
                    type: boolean
                type: object
              paused:
                default: false
                description: Stops all steps that restart, add or remove members.
                type: boolean
              podTemplate:
                default:
                  annotations: {}
                  env: []
                  labels: {}
                description: Additions to the members' pods.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    default: {}
                    description: Additional annotations.
                    type: object
                  automountServiceAccountToken:
                    description: "Mounts the token of the ServiceAccount, which some sidecars need. Default: false."
                    type: boolean
                  containerSecurityContext:
                    description: Overrides fields of the container's security context.
                    properties:
                      allowPrivilegeEscalation:
                        type: boolean
                      appArmorProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      capabilities:
                        properties:
                          add:
                            items:
                              type: string
                            type: array
                          drop:
                            items:
                              type: string
                            type: array
                        type: object
                      privileged:
                        type: boolean
                      procMount:
                        type: string
                      readOnlyRootFilesystem:
                        type: boolean
                      runAsGroup:
                        format: int64
                        type: integer
                      runAsNonRoot:
                        type: boolean
                      runAsUser:
                        format: int64
                        type: integer
                      seLinuxOptions:
                        properties:
                          level:
                            type: string
                          role:
                            type: string
                          type:
                            type: string
                          user:
                            type: string
                        type: object
                      seccompProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      windowsOptions:
                        properties:
                          gmsaCredentialSpec:
                            type: string
                          gmsaCredentialSpecName:
                            type: string
                          hostProcess:
                            type: boolean
                          runAsUserName:
                            type: string
                        type: object
                    type: object
                  env:
                    default: []
                    description: Environment variables of the server.
                    items:
                      description: EnvVar represents an environment variable present in a Container.
                      properties:
                        name:
                          description: >-
                            Name of the environment variable. May consist of any printable ASCII characters
                            except '='.
                          type: string
                        value:
                          description: "Variable references $(VAR_NAME) are expanded using the previously defined environment variables in the container and any service environment variables. If a variable cannot be resolved, the reference in the input string will be unchanged. Double $$ are reduced to a single $, which allows for escaping the $(VAR_NAME) syntax: i.e. \"$$(VAR_NAME)\" will produce the string literal \"$(VAR_NAME)\". Escaped references will never be expanded, regardless of whether the variable exists or not. Defaults to \"\"."
                          type: string
                        valueFrom:
                          description: >-
                            Source for the environment variable's value. Cannot be used if value is not
                            empty.
                          properties:
                            configMapKeyRef:
                              description: Selects a key of a ConfigMap.
                              properties:
                                key:
                                  description: >-
                                    The key to select from the ConfigMap's Data field. Keys in the BinaryData field
                                    are not currently propagated to container env vars.
                                  type: string
                                name:
                                  description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                                  type: string
                                optional:
                                  description: Specify whether the ConfigMap or its key must be defined
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                            fieldRef:
                              description: "Selects a field of the pod: supports metadata.name, metadata.namespace, `metadata.labels['<KEY>']`, `metadata.annotations['<KEY>']`, spec.nodeName, spec.serviceAccountName, status.hostIP, status.podIP, status.podIPs."
                              properties:
                                apiVersion:
                                  description: Version of the schema the FieldPath is written in terms of, defaults to "v1".
                                  type: string
                                fieldPath:
                                  description: Path of the field to select in the specified API version.
                                  type: string
                              required:
                              - fieldPath
                              type: object
                            fileKeyRef:
                              description: >-
                                FileKeyRef selects a key of the env file. Requires the EnvFiles feature gate to
                                be enabled.
                              properties:
                                key:
                                  description: >-
                                    The key within the env file. An invalid key will prevent the pod from starting.
                                    The keys defined within a source may consist of any printable ASCII characters
                                    except '='. During Alpha stage of the EnvFiles feature gate, the key size is
                                    limited to 128 characters.
                                  type: string
                                optional:
                                  description: >-
                                    Specify whether the file or its key must be defined. If the file or key does
                                    not exist, then the env var is not published. If optional is set to true and the
                                    specified key does not exist, the environment variable will not be set in the Pod's
                                    containers.
                                  type: boolean
                                path:
                                  description: >-
                                    The path within the volume from which to select the file. Must be relative and
                                    may not contain the '..' path or start with '..'.
                                  type: string
                                volumeName:
                                  description: The name of the volume mount containing the env file.
                                  type: string
                              required:
                              - key
                              - path
                              - volumeName
                              type: object
                            resourceFieldRef:
                              description: "Selects a resource of the container: only resources limits and requests (limits.cpu, limits.memory, limits.ephemeral-storage, requests.cpu, requests.memory and requests.ephemeral-storage) are currently supported."
                              properties:
                                containerName:
                                  description: "Container name: required for volumes, optional for env vars"
                                  type: string
                                divisor:
                                  description: Specifies the output format of the exposed resources, defaults to "1"
                                  x-kubernetes-int-or-string: true
                                resource:
                                  description: "Required: resource to select"
                                  type: string
                              required:
                              - resource
                              type: object
                            secretKeyRef:
                              description: Selects a key of a secret in the pod's namespace
                              properties:
                                key:
                                  description: The key of the secret to select from.  Must be a valid secret key.
                                  type: string
                                name:
                                  description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                                  type: string
                                optional:
                                  description: Specify whether the Secret or its key must be defined
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                          type: object
                      required:
                      - name
                      type: object
                    type: array
                  fixedUser:
                    description: "Runs as user and group 65532. If false, the platform assigns both, as OpenShift does. Default: as the operator."
                    type: boolean
                  labels:
                    additionalProperties:
                      type: string
                    default: {}
                    description: Additional labels. Keys that start with `quorate.io/` are ignored.
                    type: object
                  securityContext:
                    description: Overrides fields of the pod's security context.
                    properties:
                      appArmorProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      fsGroup:
                        format: int64
                        type: integer
                      fsGroupChangePolicy:
                        type: string
                      runAsGroup:
                        format: int64
                        type: integer
                      runAsNonRoot:
                        type: boolean
                      runAsUser:
                        format: int64
                        type: integer
                      seLinuxChangePolicy:
                        type: string
                      seLinuxOptions:
                        properties:
                          level:
                            type: string
                          role:
                            type: string
                          type:
                            type: string
                          user:
                            type: string
                        type: object
                      seccompProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      supplementalGroups:
                        items:
                          format: int64
                          type: integer
                        type: array
                      supplementalGroupsPolicy:
                        type: string
                      sysctls:
                        items:
                          properties:
                            name:
                              type: string
                            value:
                              type: string
                          required:
                          - name
                          - value
                          type: object
                        type: array
                      windowsOptions:
                        properties:
                          gmsaCredentialSpec:
                            type: string
                          gmsaCredentialSpecName:
                            type: string
                          hostProcess:
                            type: boolean
                          runAsUserName:
                            type: string
                        type: object
                    type: object
                  serviceAccountName:
                    description: An existing ServiceAccount, for example for workload identity.
                    type: string
                  volumeMounts:
                    description: Additional mounts of the container.
                    items:
                      properties:
                        bindMountOptions:
                          items:
                            type: string
                          type: array
                        mountPath:
                          type: string
                        mountPropagation:
                          type: string
                        name:
                          type: string
                        readOnly:
                          type: boolean
                        recursiveReadOnly:
                          type: string
                        subPath:
                          type: string
                        subPathExpr:
                          type: string
                      required:
                      - mountPath
                      - name
                      type: object
                    type: array
                  volumes:
                    description: Additional volumes.
                    items:
                      properties:
                        awsElasticBlockStore:
                          properties:
                            fsType:
                              type: string
                            partition:
                              format: int32
                              type: integer
                            readOnly:
                              type: boolean
                            volumeID:
                              type: string
                          required:
                          - volumeID
                          type: object
                        azureDisk:
                          properties:
                            cachingMode:
                              type: string
                            diskName:
                              type: string
                            diskURI:
                              type: string
                            fsType:
                              type: string
                            kind:
                              type: string
                            readOnly:
                              type: boolean
                          required:
                          - diskName
                          - diskURI
                          type: object
                        azureFile:
                          properties:
                            readOnly:
                              type: boolean
                            secretName:
                              type: string
                            shareName:
                              type: string
                          required:
                          - secretName
                          - shareName
                          type: object
                        cephfs:
                          properties:
                            monitors:
                              items:
                                type: string
                              type: array
                            path:
                              type: string
                            readOnly:
                              type: boolean
                            secretFile:
                              type: string
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            user:
                              type: string
                          required:
                          - monitors
                          type: object
                        cinder:
                          properties:
                            fsType:
                              type: string
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            volumeID:
                              type: string
                          required:
                          - volumeID
                          type: object
                        configMap:
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            defaultUser:
                              format: int64
                              type: integer
                            items:
                              items:
                                properties:
                                  key:
                                    type: string
                                  mode:
                                    format: int32
                                    type: integer
                                  path:
                                    type: string
                                  user:
                                    format: int64
                                    type: integer
                                required:
                                - key
                                - path
                                type: object
                              type: array
                            name:
                              type: string
                            optional:
                              type: boolean
                          required:
                          - name
                          type: object
                        csi:
                          properties:
                            driver:
                              type: string
                            fsType:
                              type: string
                            nodePublishSecretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            readOnly:
                              type: boolean
                            volumeAttributes:
                              additionalProperties:
                                type: string
                              type: object
                          required:
                          - driver
                          type: object
                        downwardAPI:
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            defaultUser:
                              format: int64
                              type: integer
                            items:
                              items:
                                properties:
                                  fieldRef:
                                    properties:
                                      apiVersion:
                                        type: string
                                      fieldPath:
                                        type: string
                                    required:
                                    - fieldPath
                                    type: object
                                  mode:
                                    format: int32
                                    type: integer
                                  path:
                                    type: string
                                  resourceFieldRef:
                                    properties:
                                      containerName:
                                        type: string
                                      divisor:
                                        x-kubernetes-int-or-string: true
                                      resource:
                                        type: string
                                    required:
                                    - resource
                                    type: object
                                  user:
                                    format: int64
                                    type: integer
                                required:
                                - path
                                type: object
                              type: array
                          type: object
                        emptyDir:
                          properties:
                            medium:
                              type: string
                            mode:
                              format: int32
                              type: integer
                            sizeLimit:
                              x-kubernetes-int-or-string: true
                          type: object
                        ephemeral:
                          properties:
                            volumeClaimTemplate:
                              properties:
                                metadata:
                                  properties:
                                    annotations:
                                      additionalProperties:
                                        type: string
                                      type: object
                                    creationTimestamp:
                                      format: date-time
                                      type: string
                                    deletionGracePeriodSeconds:
                                      format: int64
                                      type: integer
                                    deletionTimestamp:
                                      format: date-time
                                      type: string
                                    finalizers:
                                      items:
                                        type: string
                                      type: array
                                    generateName:
                                      type: string
                                    generation:
                                      format: int64
                                      type: integer
                                    labels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                    managedFields:
                                      items:
                                        properties:
                                          apiVersion:
                                            type: string
                                          fieldsType:
                                            type: string
                                          fieldsV1:
                                            type: object
                                          manager:
                                            type: string
                                          operation:
                                            type: string
                                          subresource:
                                            type: string
                                          time:
                                            format: date-time
                                            type: string
                                        type: object
                                      type: array
                                    name:
                                      type: string
                                    namespace:
                                      type: string
                                    ownerReferences:
                                      items:
                                        properties:
                                          apiVersion:
                                            type: string
                                          blockOwnerDeletion:
                                            type: boolean
                                          controller:
                                            type: boolean
                                          kind:
                                            type: string
                                          name:
                                            type: string
                                          uid:
                                            type: string
                                        required:
                                        - apiVersion
                                        - kind
                                        - name
                                        - uid
                                        type: object
                                      type: array
                                    resourceVersion:
                                      type: string
                                    selfLink:
                                      type: string
                                    uid:
                                      type: string
                                  type: object
                                spec:
                                  properties:
                                    accessModes:
                                      items:
                                        type: string
                                      type: array
                                    dataSource:
                                      properties:
                                        apiGroup:
                                          type: string
                                        kind:
                                          type: string
                                        name:
                                          type: string
                                      required:
                                      - kind
                                      - name
                                      type: object
                                    dataSourceRef:
                                      properties:
                                        apiGroup:
                                          type: string
                                        kind:
                                          type: string
                                        name:
                                          type: string
                                        namespace:
                                          type: string
                                      required:
                                      - kind
                                      - name
                                      type: object
                                    resources:
                                      properties:
                                        limits:
                                          additionalProperties:
                                            x-kubernetes-int-or-string: true
                                          type: object
                                        requests:
                                          additionalProperties:
                                            x-kubernetes-int-or-string: true
                                          type: object
                                      type: object
                                    selector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    storageClassName:
                                      type: string
                                    volumeAttributesClassName:
                                      type: string
                                    volumeMode:
                                      type: string
                                    volumeName:
                                      type: string
                                  type: object
                              required:
                              - spec
                              type: object
                          type: object
                        fc:
                          properties:
                            fsType:
                              type: string
                            lun:
                              format: int32
                              type: integer
                            readOnly:
                              type: boolean
                            targetWWNs:
                              items:
                                type: string
                              type: array
                            wwids:
                              items:
                                type: string
                              type: array
                          type: object
                        flexVolume:
                          properties:
                            driver:
                              type: string
                            fsType:
                              type: string
                            options:
                              additionalProperties:
                                type: string
                              type: object
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                          required:
                          - driver
                          type: object
                        flocker:
                          properties:
                            datasetName:
                              type: string
                            datasetUUID:
                              type: string
                          type: object
                        gcePersistentDisk:
                          properties:
                            fsType:
                              type: string
                            partition:
                              format: int32
                              type: integer
                            pdName:
                              type: string
                            readOnly:
                              type: boolean
                          required:
                          - pdName
                          type: object
                        gitRepo:
                          properties:
                            directory:
                              type: string
                            repository:
                              type: string
                            revision:
                              type: string
                          required:
                          - repository
                          type: object
                        glusterfs:
                          properties:
                            endpoints:
                              type: string
                            path:
                              type: string
                            readOnly:
                              type: boolean
                          required:
                          - endpoints
                          - path
                          type: object
                        hostPath:
                          properties:
                            path:
                              type: string
                            type:
                              type: string
                          required:
                          - path
                          type: object
                        image:
                          properties:
                            pullPolicy:
                              type: string
                            reference:
                              type: string
                          type: object
                        iscsi:
                          properties:
                            chapAuthDiscovery:
                              type: boolean
                            chapAuthSession:
                              type: boolean
                            fsType:
                              type: string
                            initiatorName:
                              type: string
                            iqn:
                              type: string
                            iscsiInterface:
                              type: string
                            lun:
                              format: int32
                              type: integer
                            portals:
                              items:
                                type: string
                              type: array
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            targetPortal:
                              type: string
                          required:
                          - iqn
                          - lun
                          - targetPortal
                          type: object
                        name:
                          type: string
                        nfs:
                          properties:
                            path:
                              type: string
                            readOnly:
                              type: boolean
                            server:
                              type: string
                          required:
                          - path
                          - server
                          type: object
                        persistentVolumeClaim:
                          properties:
                            claimName:
                              type: string
                            readOnly:
                              type: boolean
                          required:
                          - claimName
                          type: object
                        photonPersistentDisk:
                          properties:
                            fsType:
                              type: string
                            pdID:
                              type: string
                          required:
                          - pdID
                          type: object
                        portworxVolume:
                          properties:
                            fsType:
                              type: string
                            readOnly:
                              type: boolean
                            volumeID:
                              type: string
                          required:
                          - volumeID
                          type: object
                        projected:
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            defaultUser:
                              format: int64
                              type: integer
                            sources:
                              items:
                                properties:
                                  clusterTrustBundle:
                                    properties:
                                      labelSelector:
                                        properties:
                                          matchExpressions:
                                            items:
                                              properties:
                                                key:
                                                  type: string
                                                operator:
                                                  type: string
                                                values:
                                                  items:
                                                    type: string
                                                  type: array
                                              required:
                                              - key
                                              - operator
                                              type: object
                                            type: array
                                          matchLabels:
                                            additionalProperties:
                                              type: string
                                            type: object
                                        type: object
                                      name:
                                        type: string
                                      optional:
                                        type: boolean
                                      path:
                                        type: string
                                      signerName:
                                        type: string
                                      user:
                                        format: int64
                                        type: integer
                                    required:
                                    - path
                                    type: object
                                  configMap:
                                    properties:
                                      items:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            mode:
                                              format: int32
                                              type: integer
                                            path:
                                              type: string
                                            user:
                                              format: int64
                                              type: integer
                                          required:
                                          - key
                                          - path
                                          type: object
                                        type: array
                                      name:
                                        type: string
                                      optional:
                                        type: boolean
                                    required:
                                    - name
                                    type: object
                                  downwardAPI:
                                    properties:
                                      items:
                                        items:
                                          properties:
                                            fieldRef:
                                              properties:
                                                apiVersion:
                                                  type: string
                                                fieldPath:
                                                  type: string
                                              required:
                                              - fieldPath
                                              type: object
                                            mode:
                                              format: int32
                                              type: integer
                                            path:
                                              type: string
                                            resourceFieldRef:
                                              properties:
                                                containerName:
                                                  type: string
                                                divisor:
                                                  x-kubernetes-int-or-string: true
                                                resource:
                                                  type: string
                                              required:
                                              - resource
                                              type: object
                                            user:
                                              format: int64
                                              type: integer
                                          required:
                                          - path
                                          type: object
                                        type: array
                                    type: object
                                  podCertificate:
                                    properties:
                                      certificateChainPath:
                                        type: string
                                      credentialBundlePath:
                                        type: string
                                      keyPath:
                                        type: string
                                      keyType:
                                        type: string
                                      maxExpirationSeconds:
                                        format: int32
                                        type: integer
                                      signerName:
                                        type: string
                                      user:
                                        format: int64
                                        type: integer
                                      userAnnotations:
                                        additionalProperties:
                                          type: string
                                        type: object
                                    required:
                                    - keyType
                                    - signerName
                                    type: object
                                  secret:
                                    properties:
                                      items:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            mode:
                                              format: int32
                                              type: integer
                                            path:
                                              type: string
                                            user:
                                              format: int64
                                              type: integer
                                          required:
                                          - key
                                          - path
                                          type: object
                                        type: array
                                      name:
                                        type: string
                                      optional:
                                        type: boolean
                                    required:
                                    - name
                                    type: object
                                  serviceAccountToken:
                                    properties:
                                      audience:
                                        type: string
                                      expirationSeconds:
                                        format: int64
                                        type: integer
                                      path:
                                        type: string
                                      user:
                                        format: int64
                                        type: integer
                                    required:
                                    - path
                                    type: object
                                type: object
                              type: array
                          type: object
                        quobyte:
                          properties:
                            group:
                              type: string
                            readOnly:
                              type: boolean
                            registry:
                              type: string
                            tenant:
                              type: string
                            user:
                              type: string
                            volume:
                              type: string
                          required:
                          - registry
                          - volume
                          type: object
                        rbd:
                          properties:
                            fsType:
                              type: string
                            image:
                              type: string
                            keyring:
                              type: string
                            monitors:
                              items:
                                type: string
                              type: array
                            pool:
                              type: string
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            user:
                              type: string
                          required:
                          - image
                          - monitors
                          type: object
                        scaleIO:
                          properties:
                            fsType:
                              type: string
                            gateway:
                              type: string
                            protectionDomain:
                              type: string
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            sslEnabled:
                              type: boolean
                            storageMode:
                              type: string
                            storagePool:
                              type: string
                            system:
                              type: string
                            volumeName:
                              type: string
                          required:
                          - gateway
                          - secretRef
                          - system
                          type: object
                        secret:
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            defaultUser:
                              format: int64
                              type: integer
                            items:
                              items:
                                properties:
                                  key:
                                    type: string
                                  mode:
                                    format: int32
                                    type: integer
                                  path:
                                    type: string
                                  user:
                                    format: int64
                                    type: integer
                                required:
                                - key
                                - path
                                type: object
                              type: array
                            optional:
                              type: boolean
                            secretName:
                              type: string
                          type: object
                        storageos:
                          properties:
                            fsType:
                              type: string
                            readOnly:
                              type: boolean
                            secretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            volumeName:
                              type: string
                            volumeNamespace:
                              type: string
                          type: object
                        vsphereVolume:
                          properties:
                            fsType:
                              type: string
                            storagePolicyID:
                              type: string
                            storagePolicyName:
                              type: string
                            volumePath:
                              type: string
                          required:
                          - volumePath
                          type: object
                      required:
                      - name
                      type: object
                    type: array
                type: object
              repair:
                default:
                  after: 10m
                  enabled: true
                description: Replacement of members whose volume or node is lost.
                properties:
                  after:
                    default: 10m
                    description: Time that a node must be gone before its member is replaced.
                    pattern: ^([0-9]+(ms|s|m|h))+$
                    type: string
                  enabled:
                    default: true
                    description: Replaces such members automatically, which deletes their PVCs.
                    type: boolean
                type: object
              replicas:
                default: 3
                description: >-
                  Number of members, 1 to 9. Three members survive the loss of one, five the loss
                  of two.
                format: int32
                maximum: 9.0
                minimum: 1.0
                type: integer
              resources:
                default: {}
                description: "Requests and limits of each member. Default for a new cluster: requests of 100m CPU and 128Mi memory."
                properties:
                  claims:
                    description: >-
                      Claims lists the names of resources, defined in spec.resourceClaims, that are
                      used by this container.
                    items:
                      description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                      properties:
                        name:
                          description: >-
                            Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                            where this field is used. It makes that resource available inside a container.
                          type: string
                        request:
                          description: >-
                            Request is the name chosen for a request in the referenced claim. If empty,
                            everything from the claim is made available, otherwise only the result of this
                            request.
                          type: string
                      required:
                      - name
                      type: object
                    type: array
                  limits:
                    additionalProperties:
                      description: >-
                        Quantity is a fixed-point representation of a number. It provides convenient
                        marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64()
                        accessors.
                      x-kubernetes-int-or-string: true
                    description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                    type: object
                  requests:
                    additionalProperties:
                      description: >-
                        Quantity is a fixed-point representation of a number. It provides convenient
                        marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64()
                        accessors.
                      x-kubernetes-int-or-string: true
                    description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                    type: object
                type: object
              scheduling:
                default:
                  nodeSelector: {}
                  priorityClassName: ""
                  tolerations: []
                description: >-
                  Nodes that may run members and backup Jobs. By default members spread over
                  nodes and zones.
                properties:
                  affinity:
                    description: >-
                      Affinity of the pods. A `podAntiAffinity` replaces the members' preference for
                      different nodes.
                    properties:
                      nodeAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                preference:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - preference
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            properties:
                              nodeSelectorTerms:
                                items:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                type: array
                            required:
                            - nodeSelectorTerms
                            type: object
                        type: object
                      podAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                podAffinityTerm:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                      podAntiAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                podAffinityTerm:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                    type: object
                  nodeSelector:
                    additionalProperties:
                      type: string
                    default: {}
                    description: Labels that a node must have.
                    type: object
                  priorityClassName:
                    default: ""
                    description: PriorityClass of the pods.
                    type: string
                  tolerations:
                    default: []
                    description: Taints that the pods tolerate.
                    items:
                      description: >-
                        The pod this Toleration is attached to tolerates any taint that matches the
                        triple <key,value,effect> using the matching operator <operator>.
                      properties:
                        effect:
                          description: >-
                            Effect indicates the taint effect to match. Empty means match all taint
                            effects. When specified, allowed values are NoSchedule, PreferNoSchedule and NoExecute.
                          type: string
                        key:
                          description: >-
                            Key is the taint key that the toleration applies to. Empty means match all
                            taint keys. If the key is empty, operator must be Exists; this combination means to
                            match all values and all keys.
                          type: string
                        operator:
                          description: >-
                            Operator represents a key's relationship to the value. Valid operators are
                            Exists, Equal, Lt, and Gt. Defaults to Equal. Exists is equivalent to wildcard for
                            value, so that a pod can tolerate all taints of a particular category. Lt and Gt
                            perform numeric comparisons (requires feature gate
                            TaintTolerationComparisonOperators).
                          type: string
                        tolerationSeconds:
                          description: >-
                            TolerationSeconds represents the period of time the toleration (which must be
                            of effect NoExecute, otherwise this field is ignored) tolerates the taint. By
                            default, it is not set, which means tolerate the taint forever (do not evict). Zero
                            and negative values will be treated as 0 (evict immediately) by the system.
                          format: int64
                          type: integer
                        value:
                          description: >-
                            Value is the taint value the toleration matches to. If the operator is Exists,
                            the value should be empty, otherwise just a regular string.
                          type: string
                      type: object
                    type: array
                  topologySpreadConstraints:
                    description: >-
                      Replaces the members' soft spread over nodes and zones. A missing
                      `labelSelector` selects the members.
                    items:
                      properties:
                        labelSelector:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                        matchLabelKeys:
                          items:
                            type: string
                          type: array
                        maxSkew:
                          format: int32
                          type: integer
                        minDomains:
                          format: int32
                          type: integer
                        nodeAffinityPolicy:
                          type: string
                        nodeTaintsPolicy:
                          type: string
                        topologyKey:
                          type: string
                        whenUnsatisfiable:
                          type: string
                      required:
                      - maxSkew
                      - topologyKey
                      - whenUnsatisfiable
                      type: object
                    type: array
                type: object
              service:
                default:
                  annotations: {}
                  type: ClusterIP
                description: The Service for clients. It has the cluster's name and port 2379.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    default: {}
                    description: Annotations of the Service, for example for a load balancer.
                    type: object
                  drainSeconds:
                    description: "Seconds for which a member keeps serving after it has left the Service, before it stops or is removed. Default: 3. The pods' grace period is 27 s longer. A change restarts the members, one at a time."
                    format: int64
                    maximum: 120.0
                    minimum: 1.0
                    type: integer
                  ipFamilyPolicy:
                    description: Gives the Service both an IPv4 and an IPv6 address.
                    enum:
                    - SingleStack
                    - PreferDualStack
                    - RequireDualStack
                    - null
                    type: string
                  loadBalancerSourceRanges:
                    description: "The CIDRs, such as `10.0.0.0/8`, from which the load balancer accepts clients. Default: all sources."
                    items:
                      format: cidr
                      pattern: ^(((0|[1-9][0-9]*)[.]){3}(0|[1-9][0-9]*)|[0-9a-fA-F:]+)/(0|[1-9][0-9]*)$
                      type: string
                    type: array
                  trafficDistribution:
                    description: "`PreferClose` sends each client to a member in its own zone, if that zone has one. Needs Kubernetes 1.31; later versions accept further values. A change restarts no member."
                    maxLength: 63
                    pattern: ^Prefer[A-Za-z]+$
                    type: string
                  type:
                    default: ClusterIP
                    description: Type of the Service.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "loadBalancerSourceRanges needs `type: LoadBalancer`, and limits no other type of Service"
                  rule: "!has(self.loadBalancerSourceRanges) || size(self.loadBalancerSourceRanges) == 0 || self.type == 'LoadBalancer'"
              storage:
                description: The PVC of each member.
                properties:
                  maxSize:
                    description: "Lets the PVCs grow up to this size, and makes `size` a minimum. They double whenever the live data has reached half of their quota. Needs a StorageClass that expands volumes. Default: no growth."
                    x-kubernetes-int-or-string: true
                  onDelete:
                    default: Retain
                    description: Whether the PVCs are deleted with the cluster.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  size:
                    description: >-
                      Size of each member's PVC. It may grow, never shrink. The quota follows it,
                      unless `config.quotaBytes` is set.
                    x-kubernetes-int-or-string: true
                  storageClassName:
                    description: "StorageClass of the PVCs. Default: the default class of the Kubernetes cluster. A change applies to new PVCs only."
                    type: string
                required:
                - size
                type: object
              tls:
                default:
                  allowPlaintext: false
                  clientAuth: Required
                  extraNames: []
                  mode: Operator
                  secrets: {}
                description: Encryption between clients and members, and between members.
                properties:
                  allowPlaintext:
                    default: false
                    description: >-
                      Keeps accepting plaintext on the client port, while applications move to or
                      from TLS.
                    type: boolean
                  caOverlap:
                    description: "Time that applications get to load their Secret again, in each of two stages of a CA rotation. Default: `720h`."
                    pattern: ^([0-9]+(ms|s|m|h))+$
                    type: string
                  certManager:
                    description: Settings of the mode `CertManager`.
                    properties:
                      issuerRef:
                        description: The issuer of the server certificate. It must publish its CA as `ca.crt`.
                        properties:
                          group:
                            description: "API group of the issuer. Default: `cert-manager.io`."
                            type: string
                          kind:
                            description: "Kind of the issuer, such as `ClusterIssuer`. Default: `Issuer`."
                            type: string
                          name:
                            description: Name of the issuer.
                            type: string
                        required:
                        - name
                        type: object
                      privateKey:
                        description: "The key of the server certificate. Default: ECDSA with 256 bits. A default Vault role needs RSA."
                        properties:
                          algorithm:
                            default: ECDSA
                            description: Type of the key.
                            enum:
                            - ECDSA
                            - RSA
                            type: string
                          size:
                            description: "Bits of the key. Default: 256 for ECDSA, 2048 for RSA."
                            format: int64
                            type: integer
                        type: object
                        x-kubernetes-validations:
                        - message: size is 2048, 3072 or 4096 for RSA, and 256 or 384 for ECDSA
                          rule: "!has(self.size) || self.size in (self.algorithm == 'RSA' ? [2048, 3072, 4096] : [256, 384])"
                    required:
                    - issuerRef
                    type: object
                  clientAuth:
                    default: Required
                    description: >-
                      Whether TLS clients need a certificate. `Optional` admits clients that only
                      have a password.
                    enum:
                    - Required
                    - Optional
                    type: string
                  clusterDomain:
                    description: "A DNS domain of the Kubernetes cluster that the server certificate covers besides `cluster.local`. Default for a new cluster: the operator's domain."
                    maxLength: 120
                    pattern: ^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.)*[a-z]([-a-z0-9]{0,61}[a-z0-9])?$
                    type: string
                  extraNames:
                    default: []
                    description: >-
                      Further DNS names and IP addresses for the server certificate, such as a load
                      balancer's.
                    items:
                      type: string
                    type: array
                  mode:
                    default: Operator
                    description: >-
                      Source of the server certificate. `Disabled` means plaintext, so that every pod
                      has full access. Once a cluster has served, it enters or leaves `Disabled`
                      through `allowPlaintext`.
                    enum:
                    - Operator
                    - CertManager
                    - Secrets
                    - Disabled
                    type: string
                  peers:
                    description: >-
                      Mutual TLS between members, which only the mode `Disabled` can do without. If
                      unset, a new cluster gets it, and an existing cluster stays as it is.
                    enum:
                    - Required
                    - Disabled
                    - null
                    type: string
                  secrets:
                    default: {}
                    description: Your own certificates, as names of Secrets in the cluster's namespace.
                    properties:
                      clientCA:
                        description: >-
                          Further CAs for client certificates, in `ca.crt`. Such a CA can issue a
                          certificate for `root`.
                        type: string
                      peer:
                        description: "The peer certificate, with `tls.crt`, `tls.key` and `ca.crt`. Default: the operator issues it."
                        type: string
                      server:
                        description: >-
                          The server certificate of the mode `Secrets`, with `tls.crt`, `tls.key` and
                          `ca.crt`.
                        type: string
                    type: object
                type: object
            required:
            - storage
            type: object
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
              backups:
                description: "The state of the cluster's backups in one word: `None`, `Unscheduled`, `Suspended`, `Failing`, `NoneYet` or `Scheduled`."
                type: string
              bootstrap:
                description: The progress of `bootstrap.fromNewest`. Its result stays as long as the cluster.
                properties:
                  candidates:
                    description: The IDs of backups that the annotation `quorate.io/start-from` can choose.
                    items:
                      type: string
                    type: array
                  dataTime:
                    description: The time of the restored state. Later writes of the lost cluster are missing.
                    format: date-time
                    type: string
                  message:
                    default: ""
                    description: The result in words, or the reason to wait.
                    type: string
                  originalSeen:
                    description: >-
                      True once a Job has seen the backups grow. From then on, only
                      `quorate.io/start-from` starts this cluster.
                    type: boolean
                  phase:
                    default: Running
                    description: "`Running`, `InDoubt`, `Failed`, and finally `Complete`. The operator repeats an attempt that has not succeeded."
                    enum:
                    - Running
                    - InDoubt
                    - Failed
                    - Complete
                    type: string
                  revision:
                    description: The first revision of the cluster.
                    format: int64
                    type: integer
                  source:
                    description: The ID of the restored backup. Absent after an empty start.
                    type: string
                  target:
                    default: ""
                    description: The place that was searched.
                    type: string
                type: object
              clusterID:
                description: ID of the cluster, as `etcdctl` prints it.
                type: string
              conditions:
                default: []
                description: "`Ready`, `Available`, `Progressing`, `Degraded`, `Secure` and `RotatingCA`. `Colocated`, `Copied`, `NewerBackup`, `OldStorageClass`, `OutOfMemory`, `SlowDisk`, `SmallStorage`, `Stalled`, `StorageLimited` and `TemplateEdited` appear while they are true. `Hibernated` replaces `Ready` once all pods are gone. `bootstrap.fromNewest` adds `Recoverable`. A new cluster is `Withheld` while its backups may have newer data. `OldRelease` is true while the members or the backup Jobs have an image that the operator no longer supports."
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
              forecast:
                description: >-
                  The state that `bootstrap.fromNewest` would restore if everything were lost.
                  The condition `Recoverable` rates it.
                properties:
                  backups:
                    default: ""
                    description: A hash of the latest backups before the check.
                    type: string
                  checked:
                    description: The start of the Job that has read the state.
                    format: date-time
                    type: string
                  dataTime:
                    description: The time of the state. It follows an archive with each new revision.
                    format: date-time
                    type: string
                  message:
                    default: ""
                    description: The state or the obstacle in words.
                    type: string
                  otherClusters:
                    description: The other cluster IDs of this name with backups in the target.
                    items:
                      properties:
                        archives:
                          default: []
                          description: The directories of its archives.
                          items:
                            type: string
                          type: array
                        id:
                          default: ""
                          description: The cluster ID.
                          type: string
                        newest:
                          description: The file of the newest snapshot.
                          type: string
                        snapshots:
                          default: 0
                          description: Number of snapshots.
                          format: int32
                          type: integer
                      type: object
                    type: array
                  reason:
                    default: NotChecked
                    description: "`NewestState`, or the kind of the obstacle."
                    type: string
                  revision:
                    description: The revision of the state.
                    format: int64
                    type: integer
                  settings:
                    default: ""
                    description: A hash of the settings that were checked.
                    type: string
                  source:
                    description: The ID of the backup.
                    type: string
                type: object
              formerClusters:
                description: >-
                  The IDs of the clusters that restores have replaced, and whose PVCs still
                  exist. The oldest comes first.
                items:
                  type: string
                type: array
              lastBackup:
                description: The backup that was completed last.
                properties:
                  name:
                    description: Name of the QuorateBackup.
                    type: string
                  time:
                    description: The time at which the operator saw that it is complete.
                    format: date-time
                    type: string
                required:
                - name
                - time
                type: object
              leader:
                description: Name of the leader.
                type: string
              members:
                default: []
                description: The member list.
                items:
                  properties:
                    dbSize:
                      description: Bytes of data on disk.
                      format: int64
                      type: integer
                    healthy:
                      description: >-
                        Whether the member has a leader, is caught up and, unless it is a learner, is
                        ready.
                      type: boolean
                    id:
                      description: ID as `etcdctl member list` prints it.
                      type: string
                    lag:
                      description: Raft log entries that the leader has and this member has not applied.
                      format: int64
                      type: integer
                    name:
                      description: Name of the member and its pod.
                      type: string
                    node:
                      description: The node that runs the pod.
                      type: string
                    role:
                      description: "`Leader`, `Follower`, `Learner` or `Unreachable`."
                      type: string
                    version:
                      description: Image tag of the pod.
                      type: string
                  required:
                  - healthy
                  - id
                  - name
                  - role
                  type: object
                type: array
              observedGeneration:
                description: The `metadata.generation` that this status describes.
                format: int64
                type: integer
              operation:
                description: The latest step that could affect the quorum.
                properties:
                  by:
                    description: The operator process that took the step.
                    type: string
                  error:
                    description: The reason why the last attempt failed.
                    type: string
                  member:
                    description: The member that the step affects.
                    type: string
                  since:
                    description: The start of the step.
                    format: date-time
                    type: string
                  what:
                    description: The step in words.
                    type: string
                required:
                - by
                - since
                - what
                type: object
              phase:
                description: A summary in one word. Automation should use the conditions.
                type: string
              quotaBytes:
                description: >-
                  The quota that the members last reported. Until the first member runs, the
                  quota with which it will start.
                x-kubernetes-int-or-string: true
              readyMembers:
                default: 0
                description: Members that vote and serve clients.
                format: int32
                type: integer
              refusedSince:
                description: The time since which each attempt at `operation` has been refused.
                format: date-time
                type: string
              replicas:
                default: 0
                description: Members in the member list.
                format: int32
                type: integer
              requests:
                description: >-
                  The requests in the cluster's annotations. A script can wait for its request to
                  appear in `completed`.
                properties:
                  completed:
                    additionalProperties:
                      type: string
                    description: >-
                      The values of the latest requests after which the cluster has become ready, by
                      the same names.
                    type: object
                  pending:
                    additionalProperties:
                      type: string
                    description: >-
                      The values of the requests that wait or run, by the annotation's name without
                      `quorate.io/`.
                    type: object
                type: object
              restore:
                description: The progress of the annotation `quorate.io/restore`.
                properties:
                  deadline:
                    description: >-
                      The time at which the request fails, if the backup that it names is still
                      missing, incomplete or too large.
                    format: date-time
                    type: string
                  message:
                    description: The current work, or the cause of a failure.
                    type: string
                  phase:
                    description: "`Pending`, `Restoring`, `Stopping`, `Starting`, and finally `Complete`, `Failed` or `Ignored`."
                    enum:
                    - Pending
                    - Restoring
                    - Stopping
                    - Starting
                    - Complete
                    - Failed
                    - Ignored
                    type: string
                  request:
                    description: The text of the request that this status describes.
                    type: string
                required:
                - message
                - phase
                - request
                type: object
              revisionBound:
                description: >-
                  A bound above all revisions that members have reported. A restore under the
                  same name exceeds it.
                format: int64
                type: integer
              security:
                default: {}
                description: The state of TLS and auth.
                properties:
                  access:
                    description: >-
                      The credentials that the most open member demands. `Plaintext` and
                      `AnonymousTLS` admit everybody, `MutualTLS` needs a certificate, and `TLS+Auth` a user.
                    type: string
                  auth:
                    description: The state of auth. Absent without client TLS.
                    properties:
                      enabled:
                        default: false
                        description: Whether the members check permissions.
                        type: boolean
                      message:
                        description: The reason why users or roles differ from the spec.
                        type: string
                      requested:
                        default: false
                        description: >-
                          Whether the spec asked for auth. The operator never disables auth that it was
                          not asked for.
                        type: boolean
                      rootSecretVersion:
                        description: UID and resource version of the Secret that last set the password of `root`.
                        type: string
                    type: object
                  clientCA:
                    description: SHA-256 fingerprint of the operator's newest client CA.
                    type: string
                  endpoint:
                    description: The URL for clients with TLS. Absent until all members accept TLS.
                    type: string
                  keepsPlaintext:
                    description: >-
                      Whether members accept plaintext only because the cluster has adopted the PVCs
                      of a plaintext cluster.
                    type: boolean
                  level:
                    description: >-
                      The highest level that a member has reported. The first user or role raises it
                      to 2, which limits downgrades.
                    format: int64
                    type: integer
                  notAfter:
                    description: >-
                      The earliest expiry of a certificate in the cluster's Secrets or in use by a
                      member.
                    format: date-time
                    type: string
                  peerCA:
                    description: SHA-256 fingerprint of the operator's newest peer CA.
                    type: string
                  rotation:
                    description: The stage of a running CA rotation, and what it waits for.
                    type: string
                type: object
              selector:
                description: Selects the members' pods.
                type: string
              storage:
                description: The size of the members' PVCs.
                properties:
                  expandingSince:
                    description: >-
                      The time since which a volume has been smaller than `size`, or a member has
                      lacked the quota of that size.
                    format: date-time
                    type: string
                  grownTo:
                    description: The size that the live data has last called for.
                    x-kubernetes-int-or-string: true
                  restoreSize:
                    description: >-
                      The size of the PVC that a running restore fills, if its backup did not fit
                      `size`.
                    x-kubernetes-int-or-string: true
                  size:
                    default: ""
                    description: >-
                      The size that the operator requests for each PVC. It exceeds `storage.size`
                      after a growth.
                    x-kubernetes-int-or-string: true
                type: object
              template:
                description: The record by which the operator finds edits of the StatefulSet's pod template.
                properties:
                  editedRevisions:
                    description: The revisions with an edit, while a pod may have them.
                    items:
                      type: string
                    type: array
                  edits:
                    description: >-
                      The edits that the operator has undone. They are forgotten five minutes after
                      the last one.
                    properties:
                      fields:
                        description: The edited fields.
                        items:
                          type: string
                        type: array
                      returns:
                        description: How often an edit of these fields has returned.
                        format: int32
                        type: integer
                      undoneAt:
                        description: The time of the last undo.
                        format: date-time
                        type: string
                    required:
                    - fields
                    - returns
                    - undoneAt
                    type: object
                  returned:
                    default: ""
                    description: >-
                      Hash of the template that the API server has returned for it, with defaults and
                      the changes of webhooks.
                    type: string
                  revisions:
                    description: The StatefulSet's revisions that were in use when the template last had no edit.
                    items:
                      type: string
                    type: array
                  sent:
                    default: ""
                    description: Hash of the template that the operator has last written.
                    type: string
                type: object
              version:
                description: Lowest version of the members.
                type: string
            type: object
        required:
        - spec
        title: QuorateCluster
        type: object
        x-kubernetes-validations:
        - message: "the name is also the name of a Service: at most 40 letters, digits and '-', beginning with a letter"
          rule: >-
            size(self.metadata.name) <= 40 &&
            self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: >-
            bootstrap.fromBackup.archive can change only while the cluster reports
            RestoreFailed or WaitingForBackup; to go back in time, run `kubectl quorate restore`
          rule: "!has(self.spec.bootstrap) || !has(self.spec.bootstrap.fromBackup) || !has(self.spec.bootstrap.fromBackup.archive) || self.spec.bootstrap == oldSelf.spec.bootstrap || has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Ready' && (c.reason == 'RestoreFailed' || c.reason == 'WaitingForBackup'))"
        - message: "this would lock out the cluster's plaintext clients, because tls.mode is not Disabled (the default is Operator); to keep plaintext, write `tls.mode: Disabled`; to move to TLS, set `tls.allowPlaintext: true` until the clients have moved"
          rule: >-
            oldSelf.spec.tls.mode != 'Disabled' || self.spec.tls.mode == 'Disabled' ||
            self.spec.tls.allowPlaintext || has(self.spec.auth.enabled) && self.spec.auth.enabled
            || !has(oldSelf.status) || !has(oldSelf.status.clusterID) ||
            has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Withheld' &&
            c.status == 'True')
        - message: "tls.mode Disabled would open the cluster to every pod, and lock out its TLS clients; first set `tls.allowPlaintext: true` with the present mode, and move the clients to plaintext"
          rule: >-
            oldSelf.spec.tls.mode == 'Disabled' || self.spec.tls.mode != 'Disabled' ||
            oldSelf.spec.tls.allowPlaintext || !has(oldSelf.status) ||
            !has(oldSelf.status.clusterID) || has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c,
            c.type == 'Withheld' && c.status == 'True') || has(oldSelf.status.security) &&
            has(oldSelf.status.security.keepsPlaintext) && oldSelf.status.security.keepsPlaintext
        - message: "auth.enabled is true, and this change omits it; with Helm, pass your values file; to turn users off, write `auth.enabled: false`"
          rule: "!has(oldSelf.spec.auth.enabled) || !oldSelf.spec.auth.enabled || has(self.spec.auth.enabled)"
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
