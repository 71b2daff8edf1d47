{{- define "kvorum.controllerRules" -}}
{{- $name := include "kvorum.name" . -}}
- apiGroups: [kvorum.io]
  resources: [kvorumclusters]
  resourceNames: [{{ quote $name }}]
  verbs: [get, patch]
- apiGroups: [kvorum.io]
  resources: [kvorumclusters/status]
  resourceNames: [{{ quote $name }}]
  verbs: [update]
- apiGroups: [apps]
  resources: [statefulsets]
  resourceNames: {{ include "kvorum.statefulSets" . }}
  verbs: [get]
- apiGroups: [apps]
  resources: [statefulsets/scale]
  resourceNames: {{ include "kvorum.statefulSets" . }}
  verbs: [patch]
- apiGroups: [""]
  resources: [pods]
  verbs: [list, delete]
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [events, secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ $name }}-cluster, {{ $name }}-metrics]
  verbs: [get]
# It adds the first tenant's token.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ include "kvorum.clientSecret" . | quote }}]
  verbs: [get, patch]
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ $name }}-host]
  verbs: [get, update]
{{- if eq .Values.tls.mode "generated" }}
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ $name }}-ca, {{ $name }}-node-tls, {{ $name }}-host-tls]
  verbs: [get]
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ $name }}-node-tls, {{ $name }}-host-tls, {{ $name }}-client]
  verbs: [update]
{{- end }}
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $name }}-controller]
  verbs: [get, update]
{{- end -}}

{{- define "kvorum.controllerContainer" -}}
args: [controller, {{ include "kvorum.name" . | quote }}, --http-listen, {{ printf "%s:9411" .Values.listenHost | quote }}]
ports:
  - {name: probes, containerPort: 9411, protocol: TCP}
startupProbe:
  httpGet: {path: /livez, port: probes}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 150
livenessProbe:
  httpGet: {path: /livez, port: probes}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: probes}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end -}}

{{- $pod := dict "root" . "component" "controller" "usesApi" true -}}
{{- $container := include "kvorum.controllerContainer" . -}}
{{ include "kvorum.access" (merge (dict "rules" (include "kvorum.controllerRules" .)) $pod) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" "controller") $pod) | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "kvorum.selector" $pod | nindent 6 }}
  template:
    metadata:
      {{- include "kvorum.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "kvorum.podSpec" (merge (dict "container" $container) $pod) | nindent 6 }}
