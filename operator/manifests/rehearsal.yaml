# A second cluster with the keys of the backup `rehearsal`, to prove that this backup can be restored.
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata:
  name: restored
spec:
  replicas: 3
  storage:
    size: 10Gi                       # the size of the original's volumes
  auth: {enabled: true}              # needed if authentication was on when the backup was saved
  bootstrap:
    fromBackup:
      backupRef: {name: rehearsal}
