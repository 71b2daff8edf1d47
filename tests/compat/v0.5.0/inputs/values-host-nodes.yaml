# A host node on every GPU host, and three small members on other machines.
# Put your own values file after this one; see docs/guides/kubernetes.md#host-nodes.

# Names for the three members, which `antiAffinity` keeps on different machines.
# With three zones, list them here and set `zoneLabel` to topology.kubernetes.io/zone.
zones: [a, b, c]
zoneLabel: ""

node:
  antiAffinity: required
  resources:
    requests:
      cpu: 1
    limits:
      memory: 4Gi
  settings:
    # Members hold no KV. A small arena leaves room for the directory, the clients and all buffers.
    memory: 512MiB

# Also set `nodeSelector`, `resources.limits.memory` and `drives`.
host:
  enabled: true
  excludeMembers: true
  lowPriority: true
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
    - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
