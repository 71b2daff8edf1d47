{{- if include "kvorum.priorityClass" . }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "cluster" "clusterScoped" true) | nindent 2 }}
description: Kvorum's pods yield to other pods, and preempt none.
# Pods without a class have 0. Below -10, the Cluster Autoscaler adds no host for a pending pod.
value: -100
preemptionPolicy: Never
{{- end }}
