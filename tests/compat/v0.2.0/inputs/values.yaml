# A production install sets `image` and `zones`. The guide is docs/guides/kubernetes.md.

image:
  # Required. Build it from deploy/docker/Dockerfile and push it to your registry.
  repository: ""
  # Empty for the chart's appVersion.
  tag: ""
  # sha256:...; takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# [{name: SECRET}]
imagePullSecrets: []

# Required: three or more values of `zoneLabel`, such as [us-east-1a, us-east-1b, us-east-1c].
# They cannot change after the first install.
zones: []
# The label of Kubernetes nodes that holds their zone. Empty lets any pod run on any node.
zoneLabel: topology.kubernetes.io/zone

# Cache pods per zone. It is applied only when it changes, so an upgrade never undoes
# `kubectl scale` or an autoscaler. Unset, a new cluster has one.
shards: null
# The most shards. The node certificate names this many members per zone.
maxShards: 32
# Pods of one zone that a rollout restarts at once.
maxUnavailable: 8

# Replaces the release name as the prefix of all names. It cannot change after the first install.
fullnameOverride: ""
clusterDomain: cluster.local
# The address on which pods listen; "[::]" in an IPv6 cluster.
listenHost: 0.0.0.0
# Added to the metadata of every object, but not to pods.
commonLabels: {}

# Cache pods.
node:
  resources:
    requests:
      cpu: 2
    limits:
      # Also the request. The arena gets what the processes and the index leave.
      memory: 8Gi
  # Node settings by their names in docs/reference/configuration.md, such as {eviction: prefix-lru}.
  settings: {}
  logLevel: info
  # Raft logs and the strong tier. The file system must support hole punching, as ext4 and XFS do.
  # Kubernetes does not allow changing this, or `coldTier`, after the first install.
  persistence:
    size: 20Gi
    # Empty for the default class.
    storageClass: ""
  # A second volume, for blocks that the arena evicts.
  coldTier:
    enabled: false
    size: 100Gi
    storageClass: ""
  # Whether cache pods avoid sharing a host: preferred, required or none.
  antiAffinity: preferred
  # Also used by the edges. Annotate it to give `settings.cold_store` a cloud identity.
  serviceAccountAnnotations: {}
  # `edge`, `controller`, `autoscaler`, `test` and `chaos` accept the following keys too.
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# Serves Redis clients on port 6379 of the Service NAME-resp; see docs/guides/redis.md.
resp:
  enabled: false

# Read-through caches in front of the cache pods; see docs/design/edge.md.
edge:
  enabled: false
  # Ignored if the autoscaler is enabled.
  replicas: 2
  resources:
    requests:
      cpu: 1
    limits:
      memory: 4Gi
  settings: {}
  logLevel: info
  antiAffinity: preferred

controller:
  resources:
    requests:
      cpu: 50m
      memory: 256Mi
    limits:
      memory: 256Mi

# Sets the number of shards and edges from the load; see docs/guides/autoscaling.md.
autoscaler:
  enabled: false
  # One is active, and the others stand by.
  replicas: 1
  # As in the autoscaler's settings file, such as {control: {shards_min: 2}}.
  settings: {}
  resources:
    requests:
      cpu: 100m
      memory: 512Mi
    limits:
      memory: 512Mi

tls:
  # generated: the controller creates a CA and renews the certificates.
  # certManager: cert-manager issues them.
  # existing: you supply two Secrets with ca.crt, tls.crt and tls.key.
  mode: generated
  certManager:
    # {name: ..., kind: ClusterIssuer}. It must fill ca.crt. Empty creates a CA for this release.
    issuerRef: {}
    duration: 2160h
  existing:
    nodeSecret: ""
    clientSecret: ""

# Refuses lowering the replicas of a zone's StatefulSet by hand. The policy is cluster-scoped.
admissionPolicy:
  enabled: true

# Allows evicting one cache pod at a time, and so never pods of two zones.
podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may reach the data ports. The default is every pod of the namespace.
  clients:
    - podSelector: {}
  # Peers that may reach the HTTP port, where all but the probes needs a token.
  monitoring:
    - namespaceSelector: {}

monitoring:
  # This and `prometheusRule` need the CRDs of the Prometheus operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # Where your copy of docs/guides/runbooks.md is served. Each alert links to a section of it.
    runbookUrl: docs/guides/runbooks.md
  # ConfigMaps for Grafana's dashboard sidecar.
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"
    annotations: {}

# The pod of `helm test`.
test:
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 256Mi

# A suspended CronJob that kills a zone, and its permission to delete pods; see docs/guides/chaos.md.
chaos:
  enabled: false
  # Further flags of `kvorum chaos run`, such as [--duration, 5m].
  extraArgs: []
  resources:
    requests:
      cpu: 500m
      memory: 1Gi
    limits:
      memory: 1Gi

# These meet the restricted Pod Security Standard. On OpenShift, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
