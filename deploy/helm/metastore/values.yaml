# The name of the release is that of the pods and the services. docs/kubernetes.md is the manual.

# Push the image of a release to a registry of yours, and name it here.
image: metastore:0.1.0
imagePullSecrets: []

# Number of members. Those beyond the first three add themselves.
replicas: 3

# Size of each member's volume. It holds the data, the raft log, up to 4 GiB for compaction, and the
# data that a member has set aside.
storage: 20Gi
# Empty for the cluster's default class.
storageClassName: ""

# A member sizes its caches by this limit.
memory: 2Gi
cpu: 500m

# Two members on one node would fail together. Turn this off only for tests with fewer nodes.
oneMemberPerNode: true

# Variables of all members; docs/configuration.md lists them.
options:
  METASTORE_QUOTA_BACKEND_BYTES: 8GiB
  METASTORE_AUTO_COMPACTION_RETENTION: 1h
  # A continuous back-up (docs/backup.md). The secret <release>-backup-store has the store's variables.
  # METASTORE_BACKUP_URL: s3://bucket/prefix
  # METASTORE_BACKUP_KEEP: 14d
  # METASTORE_BACKUP_RECIPIENT: age1...

tls:
  # Secret with tls.crt, tls.key and ca.crt. With it, both ports speak TLS and need a certificate.
  secretName: ""

backup:
  enabled: true
  schedule: "17 3 * * *"
  keep: 14
  storage: 50Gi
  # Secret with METASTORE_USER and METASTORE_PASSWORD, which the job needs once users are turned on.
  secretName: metastore-backup-user

restore:
  # Renders the job that restores a back-up. It is applied by hand, and is no part of a release.
  enabled: false
  # Name of a file on the volume of the back-ups; empty for the newest.
  file: ""
