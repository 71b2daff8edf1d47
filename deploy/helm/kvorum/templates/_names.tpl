{{/* Names and labels. */}}

{{- define "kvorum.name" -}}
{{- $default := ternary .Release.Name (printf "%s-kvorum" .Release.Name) (contains "kvorum" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end -}}

{{/* The DNS domain of the cache and edge pods. */}}
{{- define "kvorum.domain" -}}
{{ include "kvorum.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The addresses of shard 0, which is never removed. */}}
{{- define "kvorum.endpoints" -}}
{{- range $index, $zone := sortAlpha .Values.zones -}}
{{ if $index }},{{ end }}{{ include "kvorum.name" $ }}-{{ $zone }}-0.{{ include "kvorum.domain" $ }}:7411
{{- end -}}
{{- end -}}

{{/* The zones' StatefulSets, as a JSON list. */}}
{{- define "kvorum.statefulSets" -}}
{{- $names := list -}}
{{- range sortAlpha .Values.zones -}}
{{- $names = append $names (printf "%s-%s" (include "kvorum.name" $) .) -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}

{{/* The name of a cluster-scoped object. Neither part can contain a dot, so it is unique across namespaces. */}}
{{- define "kvorum.clusterScopedName" -}}
{{ include "kvorum.name" . }}.{{ .Release.Namespace }}.kvorum.io
{{- end -}}

{{/*
The release's PriorityClass for a component; empty for none. Takes root and component.
`lowPriority` may be null.
*/}}
{{- define "kvorum.priorityClass" -}}
{{- $isLowHost := and (eq .component "host") (include "kvorum.hasHosts" .root) .root.Values.host.lowPriority -}}
{{- if or (.root.Values.lowPriority | default dict).enabled $isLowHost -}}
{{ if eq .component "node" }}members.{{ end }}{{ include "kvorum.clusterScopedName" .root }}
{{- end -}}
{{- end -}}

{{- define "kvorum.nodeSecret" -}}
{{- ternary .Values.tls.existing.nodeSecret (printf "%s-node-tls" (include "kvorum.name" .)) (eq .Values.tls.mode "existing") -}}
{{- end -}}

{{/* The certificate of host nodes and edges. `hostSecret` is optional. */}}
{{- define "kvorum.hostSecret" -}}
{{- $existing := .Values.tls.existing.hostSecret | default .Values.tls.existing.nodeSecret -}}
{{- ternary $existing (printf "%s-host-tls" (include "kvorum.name" .)) (eq .Values.tls.mode "existing") -}}
{{- end -}}

{{- define "kvorum.clientSecret" -}}
{{- ternary .Values.tls.existing.clientSecret (printf "%s-client" (include "kvorum.name" .)) (eq .Values.tls.mode "existing") -}}
{{- end -}}

{{/*
Labels for selectors, pods and volume claims. They have no version: selectors and claim templates
are immutable, and a changed pod label restarts the cache. Takes root, component and optionally zone.
*/}}
{{- define "kvorum.selector" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ quote .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
kvorum.io/cluster: {{ include "kvorum.name" .root | quote }}
{{- with .zone }}
kvorum.io/zone: {{ quote . }}
{{- end }}
{{- end -}}

{{/*
An object's name, namespace and labels. Takes the arguments of kvorum.selector, and optionally
labels, and either suffix (of the name) or clusterScoped.
*/}}
{{- define "kvorum.metadata" -}}
{{- $root := .root -}}
{{- $name := list (include "kvorum.name" $root) .suffix | compact | join "-" -}}
{{- $versions := dict
  "app.kubernetes.io/managed-by" $root.Release.Service
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
{{- if .clusterScoped -}}
name: {{ include "kvorum.clusterScopedName" $root }}
{{- else -}}
name: {{ quote $name }}
namespace: {{ quote $root.Release.Namespace }}
{{- end }}
labels:
  {{- merge (include "kvorum.selector" . | fromYaml) $versions (.labels | default dict) $root.Values.commonLabels | toYaml | nindent 2 }}
{{- end -}}
