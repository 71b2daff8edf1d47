{{- /*
Pods without a class have 0. The Cluster Autoscaler ignores those below -10: it adds no host for
them, and deletes their hosts as if they were empty. Members have Raft logs, so they get -10.
The class of host nodes is also that of all other pods.
*/}}
{{- range $component, $value := dict "host" -100 "node" -10 }}
{{- with include "kvorum.priorityClass" (dict "root" $ "component" $component) }}
{{- $metadata := include "kvorum.metadata" (dict "root" $ "component" "cluster" "clusterScoped" true) | fromYaml }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  {{- set $metadata "name" . | toYaml | nindent 2 }}
description: Kvorum's pods yield to other pods, and preempt none.
value: {{ $value }}
preemptionPolicy: Never
{{- end }}
{{- end }}
