# One zone, in the spare memory and on the local drives of three or more GPU hosts.
# Put your own values file after this one; see docs/reference/kubernetes.md#cache-pods-on-gpu-hosts.
# For a new installation, prefer values-host-nodes.yaml, whose GPU hosts can come and go.

# Names for the three members of a shard, which `antiAffinity` keeps on different hosts.
# If the hosts have a rack label, set `zoneLabel` to it and `zones` to three racks.
zones: [a, b, c]
zoneLabel: ""

# Set `shards` to a third of the hosts, rounded down. Leave the autoscaler off: it cannot add hosts.
maxShards: 128

tolerations:
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}

lowPriority:
  enabled: true

# With a budget, one missing cache pod would block `kubectl drain` on all other hosts, and the
# scheduler would rather preempt an engine of low priority than a second cache pod.
podDisruptionBudget:
  enabled: false

node:
  antiAffinity: required
  # A host without engines still has a Raft log on its drives, so no autoscaler may remove it.
  podAnnotations:
    cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    karpenter.sh/do-not-disrupt: "true"
  resources:
    requests:
      cpu: 4
    limits:
      # Set it to what the engines' requests leave free on a host.
      memory: 128Gi
  settings:
    # One copy of each block of KV, which every engine reads.
    auto_replicas: 1
  # The class must have volumes on the hosts' own drives, and WaitForFirstConsumer.
  # If each volume is a whole drive, set `coldTier.holdsState` at the first install.
  persistence:
    storageClass: local-nvme
  coldTier:
    enabled: true
    size: 1Ti
    storageClass: local-nvme
