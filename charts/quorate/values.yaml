# The name of the cluster. Default: the name of the release.
fullnameOverride: ""

# The other values, besides `backup`, are the fields of a QuorateCluster: `kubectl explain qc.spec` describes each.
replicas: 3
storage:
  # This size gives a quota of 2Gi, which can need 10Gi. Set at least that size in production; the quota is then a fifth of it.
  size: 8Gi
  # Lets the operator double the volumes with the data, up to this size. The StorageClass must allow expansions.
  # maxSize: 100Gi

# For all objects that the operator makes for this cluster, PVCs included.
# commonMetadata: {labels: {team: shop}, annotations: {}}

# By default, clients need the certificate in the Secret NAME-client, which has full access. This opens the cluster to every pod:
# tls: {mode: Disabled}

# These limit each application to the keys of its QuorateUser, and the peer port to members.
# auth: {enabled: true}
# networkPolicy: {enabled: true}

# The spec of a QuorateBackupSchedule for this cluster, without `clusterRef`. Empty: no backups.
# To end the backups of an installed release, write `backup: false`. An upgrade that merely omits `backup` is refused.
backup: {}
#  schedule: "0 3 * * *"
#  retention: {keepLast: 14}
#  continuous: {}
#  encryption: {secretRef: {name: backup-key}}
#  target:
#    s3: {bucket: backups, prefix: demo, region: eu-central-1, credentialsSecretRef: {name: backup-s3}}

# With `backup`, a new cluster starts from its newest backup in that target, and empty only if there is none.
# To choose by hand if the target has backups:
# bootstrap: {fromNewest: false}
# To start from any snapshot in that target, by its file name without `.db`, use the line below.
# Remove this after the start, because `backup.target` cannot change while it stays.
# bootstrap: {fromBackup: {snapshot: {name: rehearsal-1f0c9a3e}}}

# Default: the image of the operator when the cluster is made.
image: {}
#  repository: quorate
#  tag: "0.9.0"
#  pullPolicy: IfNotPresent
