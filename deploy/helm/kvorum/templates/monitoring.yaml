{{- $name := include "kvorum.name" . -}}
{{- $object := dict "root" . "component" "monitoring" -}}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "kvorum.metadata" (merge (dict "labels" .labels) $object) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "kvorum.selector" (dict "root" $ "component" "node") | nindent 6 }}
  {{- /* Prometheus connects by IP address, so each component needs a name in its certificate. */}}
  {{- $servers := list (list "node" (include "kvorum.endpoints" $ | splitList ":" | first)) }}
  {{- if include "kvorum.hasHosts" $ }}
  {{- $servers = append $servers (list "host" (printf "host.%s" (include "kvorum.podDomain" $))) }}
  {{- end }}
  {{- if $.Values.edge.enabled }}
  {{- $servers = append $servers (list "edge" (printf "%s-edge-0.%s" $name (include "kvorum.domain" $))) }}
  {{- end }}
  endpoints:
    {{- range $servers }}
    - port: http
      scheme: https
      relabelings:
        - action: keep
          sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: {{ first . }}
      {{- with $.Values.monitoring.serviceMonitor.interval }}
      interval: {{ . }}
      {{- end }}
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      tlsConfig:
        ca:
          secret: {name: {{ include "kvorum.clientSecret" $ | quote }}, key: ca.crt}
        serverName: {{ last . }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
{{- $text := $.Files.Get "files/alerts.yml" }}
{{- if not (contains "kvorum" $name) }}
{{- $text = replace ".*kvorum.*-backup" (printf "%s-backup" $name) $text }}
{{- $text = replace ".*kvorum.*-host" (printf "%s-host" $name) $text }}
{{- end }}
{{- $rules := fromYaml $text }}
{{- $url := .runbookUrl }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $_ := set .annotations "runbook_url" (printf "%s#%s" $url (splitList "#" .annotations.runbook_url | last)) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "kvorum.metadata" (merge (dict "labels" .labels) $object) | nindent 2 }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
{{- with $dashboards := .Values.monitoring.dashboards }}
{{- if .enabled }}
{{- range $path, $content := $.Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvorum.metadata" (merge (dict "labels" $dashboards.labels "suffix" (printf "dashboard-%s" (base $path | trimSuffix ".json"))) $object) | nindent 2 }}
  {{- with $dashboards.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  kvorum-{{ base $path }}: |
    {{- toString $content | trim | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
