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
  endpoints:
    - port: http
      scheme: https
      {{- with .interval }}
      interval: {{ . }}
      {{- end }}
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      tlsConfig:
        ca:
          secret: {name: {{ include "kvorum.clientSecret" $ | quote }}, key: ca.crt}
        # Prometheus connects by IP address. All pods share the certificate that has this name.
        serverName: {{ include "kvorum.endpoints" $ | splitList ":" | first }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
{{- $text := $.Files.Get "files/alerts.yml" }}
{{- if not (contains "kvorum" $name) }}
{{- $text = replace ".*kvorum.*-backup" (printf "%s-backup" $name) $text }}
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
