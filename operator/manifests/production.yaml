# A cluster for production, with one application and encrypted continuous backups. It needs three nodes.
# Set your bucket in both targets, and create two Secrets first:
#
#   kubectl create secret generic backup-s3 --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl create secret generic backup-key --from-file=key=backup.key    # from `age-keygen -o backup.key`
#
# Keep a copy of backup.key outside Kubernetes. Without that key, no backup can be restored.
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata:
  name: store
spec:
  replicas: 3
  storage:
    size: 10Gi                       # the quota is a fifth of this
    maxSize: 100Gi                   # the volumes double with the data, up to this size
    # storageClassName: ssd          # cannot change later
  tls: {mode: Operator}
  auth: {enabled: true}
  networkPolicy: {enabled: true}
  resources:
    requests: {cpu: 500m, memory: 2Gi}
    limits: {memory: 2Gi}
  scheduling:
    topologySpreadConstraints:
      - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
      - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
    affinity:
      podAntiAffinity:               # never two members on one node
        requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {quorate.io/cluster: store}
  commonMetadata:
    labels: {environment: production}
  bootstrap:
    fromNewest:                      # after a total loss, applying this file again restores the newest state
      encryption: {secretRef: {name: backup-key}}
      target:
        s3:
          bucket: my-backups
          prefix: store
          region: eu-central-1
          credentialsSecretRef: {name: backup-s3}
---
apiVersion: quorate.io/v1alpha1
kind: QuorateBackupSchedule
metadata:
  name: store
spec:
  clusterRef: {name: store}
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  immediate: true
  retention: {keepLast: 14}
  verify: {schedule: "0 5 * * 0"}
  continuous: {}
  encryption: {secretRef: {name: backup-key}}
  target:
    s3:
      bucket: my-backups
      prefix: store
      region: eu-central-1
      credentialsSecretRef: {name: backup-s3}
---
apiVersion: quorate.io/v1alpha1
kind: QuorateUser
metadata:
  name: app
spec:
  clusterRef: {name: store}
  secretName: app-quorate            # the application mounts endpoint, ca.crt, tls.crt and tls.key
  permissions:
    - {prefix: app/, access: ReadWrite}
---
apiVersion: quorate.io/v1alpha1
kind: QuorateQuota
metadata:
  name: app
spec:
  clusterRef: {name: store}
  prefix: app/
  limits: {keys: 1000000, bytes: 1Gi}
