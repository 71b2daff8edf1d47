# Three zones on one machine without zone labels, such as a kind cluster.
image:
  repository: kvorum
  tag: dev
zones: [a, b, c]
zoneLabel: ""
maxShards: 8
node:
  resources:
    requests:
      cpu: 100m
    limits:
      memory: 640Mi
  persistence:
    size: 1Gi
edge:
  replicas: 1
  resources:
    requests:
      cpu: 100m
    limits:
      memory: 640Mi
