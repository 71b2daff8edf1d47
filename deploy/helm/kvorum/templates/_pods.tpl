{{/* What all pods share. Each template takes root and component, which is a key of the values. */}}

{{/* Also takes zone, labels and annotations. */}}
{{- define "kvorum.podMetadata" -}}
{{- $values := get .root.Values .component -}}
labels:
  {{- merge (include "kvorum.selector" . | fromYaml) (.labels | default dict) ($values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) ($values.podAnnotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/*
A pod's spec, with one container. Also takes:
  container    YAML of the container's own fields
  init         the same for an init container
  security     the pod's security context, in place of podSecurityContext
  secrets      Secret names by the directory in /etc/kvorum at which they are mounted
  configMaps   the same for ConfigMaps
  volumes      further volumes
  mounts       further volume mounts
  usesApi      whether the pod gets the token of the component's service account
  zone         the zone in which the pod must run
*/}}
{{- define "kvorum.podSpec" -}}
{{- $all := .root.Values -}}
{{- $values := get $all .component -}}
{{- $container := fromYaml .container -}}
{{- with $container.Error }}{{ fail . }}{{ end -}}
{{- $volumes := list (dict "name" "tmp" "emptyDir" (dict "medium" "Memory")) -}}
{{- $mounts := concat (list (dict "name" "tmp" "mountPath" "/tmp")) (.mounts | default list) -}}
{{- range $directory, $name := .secrets -}}
{{- $volumes = append $volumes (dict "name" $directory "secret" (dict "secretName" $name "defaultMode" 0440)) -}}
{{- end -}}
{{- range $directory, $name := .configMaps -}}
{{- $volumes = append $volumes (dict "name" $directory "configMap" (dict "name" $name)) -}}
{{- end -}}
{{- range $volume := rest $volumes -}}
{{- $path := printf "/etc/kvorum/%s" $volume.name -}}
{{- /* An extra volume may have the name of one of the chart's. */ -}}
{{- range $values.extraVolumes -}}
{{- if eq .name $volume.name }}{{ $_ := set $volume "name" (printf "kvorum-%s" .name) }}{{ end -}}
{{- end -}}
{{- $mounts = append $mounts (dict "name" $volume.name "mountPath" $path "readOnly" true) -}}
{{- end -}}
{{- $nodeSelector := deepCopy ($values.nodeSelector | default dict) -}}
{{- if and .zone $all.zoneLabel -}}
{{- $_ := set $nodeSelector $all.zoneLabel .zone -}}
{{- end -}}
{{- $affinity := deepCopy ($values.affinity | default dict) -}}
{{- if and (eq .component "node") (include "kvorum.hasHosts" .root) $all.host.excludeMembers -}}
{{- $affinity = merge $affinity (dict "nodeAffinity" (include "kvorum.offHosts" .root | fromJson)) -}}
{{- end -}}
{{- if not $affinity.podAntiAffinity -}}
{{- $peers := include "kvorum.selector" (omit . "zone") | fromYaml -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $peers) -}}
{{- if eq ($values.antiAffinity | default "") "required" -}}
{{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)) -}}
{{- else if eq ($values.antiAffinity | default "") "preferred" -}}
{{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term))) -}}
{{- end -}}
{{- end -}}
{{- $image := printf "%s:%s" $all.image.repository (include "kvorum.text" ($all.image.tag | default .root.Chart.AppVersion)) -}}
{{- with $all.image.digest }}{{ $image = printf "%s@%s" $all.image.repository . }}{{ end -}}
{{- range $extra := $values.extraEnv -}}
{{- range $container.env -}}
{{- if eq .name $extra.name }}{{ fail (printf "%s.extraEnv contains %s, which the chart sets" $.component .name) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- with concat ($container.env | default list) ($values.extraEnv | default list) -}}
{{- $_ := set $container "env" . -}}
{{- end -}}
serviceAccountName: {{ include "kvorum.name" .root }}-{{ if .usesApi }}{{ .component }}{{ else }}node{{ end }}
automountServiceAccountToken: {{ .usesApi | default false }}
enableServiceLinks: false
{{- range $key, $value := dict
  "affinity" $affinity
  "imagePullSecrets" $all.imagePullSecrets
  "nodeSelector" $nodeSelector
  "priorityClassName" ($values.priorityClassName | default (include "kvorum.priorityClass" .))
  "securityContext" (.security | default $all.podSecurityContext)
  "tolerations" (concat ($all.tolerations | default list) ($values.tolerations | default list))
  "topologySpreadConstraints" $values.topologySpreadConstraints
  "volumes" (concat $volumes (.volumes | default list) ($values.extraVolumes | default list)) }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- with .init }}
initContainers:
  - image: {{ quote $image }}
    imagePullPolicy: {{ $all.image.pullPolicy }}
    terminationMessagePolicy: FallbackToLogsOnError
    {{- . | nindent 4 }}
{{- end }}
containers:
  - name: {{ .component }}
    image: {{ quote $image }}
    imagePullPolicy: {{ $all.image.pullPolicy }}
    terminationMessagePolicy: FallbackToLogsOnError
    {{- merge $container (dict
      "resources" $values.resources
      "securityContext" $all.securityContext
      "volumeMounts" (concat $mounts ($values.extraVolumeMounts | default list))) | toYaml | nindent 4 }}
{{- end -}}

{{/* A component's service account, and its Role. Also takes rules, as YAML. */}}
{{- define "kvorum.access" -}}
{{- $name := printf "%s-%s" (include "kvorum.name" .root) .component -}}
{{- $metadata := include "kvorum.metadata" (dict "root" .root "component" .component "suffix" .component) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  {{- .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ quote .root.Release.Namespace }}
{{- end -}}
