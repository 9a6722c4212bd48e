# Nightly backups of the cluster demo to S3, and an archive for a restore to any second between them.
# First create the Secret backup-s3, with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
apiVersion: quorate.io/v1alpha1
kind: QuorateBackupSchedule
metadata:
  name: nightly
spec:
  clusterRef: {name: demo}
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  immediate: true                    # saves the first backup now
  retention: {keepLast: 14}
  verify: {schedule: "0 5 * * 0"}
  continuous: {}                     # without it, only the nightly states can be restored
  target:
    s3:
      bucket: my-backups
      prefix: demo
      region: eu-central-1
      credentialsSecretRef: {name: backup-s3}
