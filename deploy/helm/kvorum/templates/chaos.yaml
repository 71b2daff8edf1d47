{{- define "kvorum.chaosContainer" -}}
args:
  {{- concat (list "chaos" "run" "zone-kill" "--release" (include "kvorum.name" .) "--kube-namespace" .Release.Namespace "--cluster" "/etc/kvorum/cluster/cluster.toml" "--permit-faults") (.Values.chaos.extraArgs | default list) | toYaml | nindent 2 }}
envFrom:
  - configMapRef:
      name: {{ include "kvorum.name" . }}-client
{{- end -}}

{{- if .Values.chaos.enabled }}
{{- $pod := dict "root" . "component" "chaos" "usesApi" true
  "container" (include "kvorum.chaosContainer" .)
  "secrets" (dict "client" (include "kvorum.clientSecret" .) "cluster" (printf "%s-cluster" (include "kvorum.name" .))) -}}
{{ include "kvorum.access" (merge (dict "rules" `- {apiGroups: [""], resources: [pods], verbs: [list, delete]}`) $pod) }}
---
# Only a template for `kubectl create job --from`: it is suspended, and its date does not exist.
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" "chaos") $pod) | nindent 2 }}
spec:
  suspend: true
  schedule: "0 0 31 2 *"
  jobTemplate:
    spec:
      backoffLimit: 0
      # Longer than the longest run. A pod that starts days late must not kill a zone.
      activeDeadlineSeconds: 10800
      template:
        metadata:
          {{- include "kvorum.podMetadata" $pod | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "kvorum.podSpec" $pod | nindent 10 }}
{{- end }}
