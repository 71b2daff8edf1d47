{{- if include "kvorum.hasHosts" . }}
{{- $pod := dict "root" . "component" "host" -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" "host") $pod) | nindent 2 }}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # Two pods of one host would share its name and its drives.
      maxSurge: 0
      maxUnavailable: {{ .Values.host.maxUnavailable }}
  # Engines return to their own host node before the one that they used meanwhile stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "kvorum.selector" $pod | nindent 6 }}
  template:
    {{- include "kvorum.nodePod" $pod | nindent 4 }}
---
# Only for scraping. It is separate so that the members' DNS records do not change with every host.
apiVersion: v1
kind: Service
metadata:
  {{- /* The ServiceMonitor selects the Services of the component "node". */}}
  {{- include "kvorum.metadata" (dict "root" . "component" "node" "suffix" "hosts") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvorum.selector" $pod | nindent 4 }}
  ports:
    - {name: http, port: 9411, targetPort: http, protocol: TCP, appProtocol: tcp}
{{- end }}
