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
# They cannot change after the first install. For a single zone, see values-host-nodes.yaml.
zones: []
# The label of Kubernetes nodes that holds their zone or rack. Empty lets any pod run on any node.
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
# Tolerations of every pod, in addition to those of its component.
tolerations: []
# Gives every pod without a `priorityClassName` the priority -100, or -10 for cache pods: it preempts
# no pod, and pods of the default priority preempt it. The PriorityClasses are cluster-scoped.
# Out of memory, the kernel then kills cache pods and edges first, as it always does host nodes.
lowPriority:
  enabled: false

# Cache pods.
node:
  resources:
    requests:
      cpu: 2
    limits:
      # Also the request. The arena gets what the other uses leave; see docs/reference/kubernetes.md#size.
      memory: 8Gi
  # Node settings by their names in docs/reference/configuration.md, such as {eviction: prefix-lru}.
  # If your cloud charges for traffic between zones, set {cross_zone_price: 0.02}; see docs/guides/sizing.md.
  settings: {}
  logLevel: info
  # Raft logs and the strong tier. Without `coldTier`, also pinned prefixes, on up to 40 % of it.
  # The file system must support hole punching, as ext4 and XFS do.
  # Kubernetes does not allow changing this, or the volumes of `coldTier`, after the first install.
  persistence:
    size: 20Gi
    # Empty for the default class.
    storageClass: ""
  # Further volumes, which hold the blocks beyond the arena and across restarts. Enabled after the first
  # install, it takes up to half of `persistence`; see docs/reference/kubernetes.md#add-a-cold-tier.
  coldTier:
    enabled: false
    # One per local drive. Each has this size.
    volumes: 1
    size: 100Gi
    storageClass: ""
    # Takes `persistence.size` from the first of these volumes instead of claiming another. Set it if
    # every volume is a whole drive.
    holdsState: false
  # The least memory that the default arena leaves for the processes, buffers, clients and strong
  # state, unless the arena would fall below 512Mi.
  # reservedMemory: 2560Mi
  # Whether cache pods avoid sharing a host: preferred, required or none.
  antiAffinity: preferred
  # Also used by host nodes and edges. Annotate it to give `settings.cold_store` a cloud identity.
  serviceAccountAnnotations: {}
  # `host`, `edge`, `controller`, `autoscaler`, `test` and `chaos` accept the following keys too.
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

# A DaemonSet of host nodes, which hold the KV of their hosts' engines; see values-host-nodes.yaml.
# It has hostPath volumes, so the namespace needs the Pod Security level `privileged`.
host:
  enabled: false
  # Required: labels of the GPU hosts, such as {nvidia.com/gpu.present: "true"}.
  nodeSelector: {}
  # Keeps the cache pods, and so the Raft logs, off those hosts.
  excludeMembers: false
  # As `lowPriority.enabled`, for these pods only.
  lowPriority: false
  resources:
    requests:
      cpu: 4
    limits:
      # Also the request. Set it to what the engines' requests leave free on a host.
      memory: 128Gi
  settings: {}
  logLevel: info
  # A directory of the host that outlasts a reboot. Without its content, the drives start empty.
  statePath: /var/lib/kvorum
  drives:
    # Where every host mounts its drives, such as [/mnt/nvme0, /mnt/nvme1]. Empty for memory only.
    paths: []
    # Of each drive. The node uses 90 % of it.
    size: 1Ti
    # Refuses a path that is not the root of a file system, so that the blocks of a drive that is not
    # mounted do not fill the system disk.
    requireMountPoints: true
  # On hosts with SELinux, as on OpenShift, set {type: spc_t}: a confined container cannot write to
  # these directories. See docs/reference/kubernetes.md#openshift-and-selinux.
  seLinuxOptions: {}
  # Pods that a rollout restarts at once: a number or a percentage.
  maxUnavailable: 10%

# Serves Redis clients on port 6379 of the Service NAME-resp; see docs/guides/redis.md.
resp:
  enabled: false

# Read-through caches in front of the cache pods; see docs/guides/edge.md.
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
  # existing: you supply Secrets with ca.crt, tls.crt and tls.key.
  mode: generated
  certManager:
    # {name: ..., kind: ClusterIssuer}. It must fill ca.crt. Empty creates a CA for this release.
    issuerRef: {}
    duration: 2160h
  existing:
    nodeSecret: ""
    clientSecret: ""
    # For host nodes and edges. Without it they get nodeSecret, and could act as members.
    hostSecret: ""

# Refuses lowering the replicas of a zone's StatefulSet by hand. The policy is cluster-scoped.
admissionPolicy:
  enabled: true

# Allows evicting one cache pod at a time, and so never pods of two zones.
podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may reach the data ports. The default is every pod of the namespace.
  # It does not match pods with `hostNetwork`: add an ipBlock with the addresses of their hosts.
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

# A CronJob that backs up the strong tier, and a suspended one that restores; see docs/guides/backup.md.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # Set it until a restore is done, so that no backup of the empty cluster becomes the newest.
  suspend: false
  # Either a URL such as s3://bucket/prefix, or the name of an existing PersistentVolumeClaim.
  location: ""
  volumeClaim: ""
  keep: 7
  # A backup fails after this time, so that the next one can start. A restore gets four times as long.
  activeDeadlineSeconds: 21600
  # The backup to restore, such as 20260131T030000Z. The default is the newest.
  restoreFrom: ""
  # Further flags of `kvorum backup`, such as [--throttle, 1GiB].
  extraArgs: []
  resources:
    requests:
      cpu: 250m
      memory: 1Gi
    limits:
      memory: 1Gi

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
# Host nodes then keep them, and also need `host.seLinuxOptions`.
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
