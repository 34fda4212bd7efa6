# docs/kubernetes.md describes all values, and the procedures that change them.

# The number of nodes. Change it with `helm upgrade`, never with `kubectl scale`.
replicas: 3
# The upper limit of `replicas`. Changing it restarts the pods, because each mounts this many TLS secrets.
replicasMax: 12

image:
  repository: kvnode
  tag: "" # The default is the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: []

# These values cannot change after the installation.
cluster:
  id: "" # The default is NAMESPACE.RELEASE.
  shards: 0 # 0 means one shard, or two per node if `replicas` exceeds `replicationFactor`.
  replicationFactor: 3
  domain: cluster.local

# Further settings of the nodes by section, such as {log: {level: debug}}. They must not contain credentials.
config: {}

# The chart creates and updates these, but never deletes one.
keyspaces: {}
#   shop:
#     port: 2379
#     options: {history-age: 1h} # Options of `kvctl etcd set`.
#     create: true # Set it to false if a migration from etcd creates the keyspace.
#     tlsSecret: shop-tls # The port's own tls.crt and tls.key.
#     clientCaSecret: shop-ca # The ca.crt of its clients.
#     access: users # users, any-certificate or anyone
roles: {}
#   shop: {read: [catalog/], write: [shop/], lock: [shop/], operator: false}
users: {}
#   checkout: {roles: [shop]}
#   shop/app: {roles: [shop/all], passwordSecret: app-password}

# Additions to the nodes' pods.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
extraInitContainers: []
extraContainers: []

tls:
  mode: secrets # secrets, cert-manager or none. It cannot change after the installation.
  certManager:
    issuerRef: {} # The default is a new CA for this release.
    duration: 2160h

persistence:
  size: 10Gi
  storageClass: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi

antiAffinity:
  mode: required # required, preferred or none
  topologyKey: kubernetes.io/hostname
# Give each node the zone of its Kubernetes node. This creates a ClusterRole that can read those nodes.
zones:
  enabled: false
  label: topology.kubernetes.io/zone
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
minReadySeconds: 10

podDisruptionBudget:
  enabled: true

# A pod with kvctl and the admin's credentials, for `kubectl exec`.
admin:
  enabled: true

jobs:
  # Refuse an upgrade if a node could not start with the new settings, or if a job's secret is missing.
  checkSettings: true
  # Refuse an upgrade while the cluster is unhealthy, because its rolling update would stop another node.
  requireHealthy: true
  healthTimeoutSeconds: 60
  membersTimeoutSeconds: 3600
  resources:
    requests:
      cpu: 100m
      memory: 128Mi

backup:
  enabled: false
  schedule: "0 */6 * * *"
  keep: 28 # With 0, no backup is deleted.
  continuous: false # Take a continuous backup instead of following `schedule`.
  keepFor: 7d # The retention of a continuous backup. With "", nothing is deleted.
  timeoutSeconds: 18000
  credentialsSecret: "" # The default is the admin's secret.
  url: "" # Such as s3://BUCKET/PREFIX/.
  storeSecret: "" # The environment variables for the object store. A restore uses them too.
  caSecret: "" # Its key `ca.crt` holds the object store's private CA. A restore uses it too.
  serviceAccountName: "" # For a store that accepts the pod's identity. A restore uses it too.
  encryptTo: [] # Public age keys.
  # Without `url`, the backups are written to a volume.
  existingClaim: ""
  size: 50Gi
  storageClass: ""

# `helm install` restores this backup into the new cluster. Upgrades ignore these values.
restore:
  url: ""
  at: "" # A time such as 2026-03-01T14:30:00Z. The default is the newest cut.
  identitySecret: "" # Its key `identity` holds the private age key.
  claim: ""
  file: ""

serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Alerts for a backup that is too old, the memory of deletions and quarantined writes.
prometheusRule:
  enabled: false
  backupAgeHoursMax: 13
  labels: {}
