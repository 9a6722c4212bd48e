# A new cluster with the state of a given second, from the archive of a continuous backup.
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata:
  name: demo-rewound
spec:
  replicas: 3
  storage:
    size: 10Gi                       # gives a quota of 2Gi
  bootstrap:
    fromBackup:
      archive:
        scheduleRef: {name: nightly}
        toTime: "2026-03-01T14:29:59Z"
