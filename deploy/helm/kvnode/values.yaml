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
  shards: 8
  replicationFactor: 3
  domain: cluster.local

# Further settings of the nodes by section, such as {log: {level: debug}}.
config: {}
# Further environment variables of the nodes, for settings that come from secrets.
extraEnv: []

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
  keep: 28
  timeoutSeconds: 18000
  credentialsSecret: "" # The default is the admin's secret.
  existingClaim: ""
  size: 50Gi
  storageClass: ""

# `helm install` restores this backup into the new cluster. Upgrades ignore these values.
restore:
  claim: ""
  file: ""

serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
