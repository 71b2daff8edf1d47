# A host node on every GPU host, and three small members on other machines.
# Put your own values file after this one; see docs/guides/kubernetes.md#install.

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
      # Members hold the directory, and keep 4.6 GiB of the pinned prefixes in memory. The room for
      # pins is 40 % of `persistence.size`; see `kvorum plan --pinned-tokens`.
      # Your own limit or request replaces it.
      memory: 12Gi
  # Every engine and every host connects to the members.
  reservedMemory: 2560Mi
  settings:
    # Hosts serve new namespaces for this long without the members, and so may miss a delete or a
    # revoked token for as long; see docs/guides/hosts.md#while-the-members-are-down.
    auto_host_lease_s: 1h

# Also set `nodeSelector`, `resources.limits.memory` and `drives`.
host:
  enabled: true
  excludeMembers: true
  lowPriority: true
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
    - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
