{{/* Takes root and args. */}}
{{- define "kvorum.backupContainer" -}}
args:
  {{- concat .args (list "--cluster" "/etc/kvorum/cluster/cluster.toml" "--timeout" "60s") | toYaml | nindent 2 }}
envFrom:
  - configMapRef:
      name: {{ include "kvorum.name" .root }}-client
{{- end -}}

{{- $backup := .Values.backup | default dict -}}
{{- if $backup.enabled }}
{{- if eq (empty $backup.location) (empty $backup.volumeClaim) }}
{{- fail "backup.enabled needs exactly one of backup.location and backup.volumeClaim" }}
{{- end }}
{{- $location := $backup.location | default "/backups/kvorum" | trimSuffix "/" -}}
{{- $jobs := dict
  "backup" (concat (list "backup" $location "--keep" (include "kvorum.text" $backup.keep)) ($backup.extraArgs | default list))
  "restore" (list "restore" (list $location $backup.restoreFrom | compact | join "/") "--replace-tenants") -}}
{{- range $job, $args := $jobs }}
{{- $pod := dict "root" $ "component" "backup"
  "container" (include "kvorum.backupContainer" (dict "root" $ "args" $args))
  "secrets" (dict "client" (include "kvorum.clientSecret" $) "cluster" (printf "%s-cluster" (include "kvorum.name" $))) -}}
{{- with $backup.volumeClaim }}
{{- $_ := set $pod "volumes" (list (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" .))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "backups" "mountPath" "/backups")) }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" $job) $pod) | nindent 2 }}
spec:
  {{- if eq $job "backup" }}
  suspend: {{ $backup.suspend | default false }}
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  {{- else }}
  # Only a template for `kubectl create job --from`: it is suspended, and its date does not exist.
  suspend: true
  schedule: "0 0 31 2 *"
  {{- end }}
  jobTemplate:
    spec:
      backoffLimit: 2
      # A pod that cannot pull its image or mount its claim never fails by itself.
      activeDeadlineSeconds: {{ $backup.activeDeadlineSeconds | default 21600 | mul (eq $job "restore" | ternary 4 1) }}
      template:
        metadata:
          {{- include "kvorum.podMetadata" $pod | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "kvorum.podSpec" $pod | nindent 10 }}
{{- end }}
{{- end }}
