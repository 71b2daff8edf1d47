{{/* What the pods of host nodes add to _node.tpl. Each template takes the root context. */}}

{{/* "true" if the release has host nodes. `host` may be null. */}}
{{- define "kvorum.hasHosts" -}}
{{- if (.Values.host | default dict).enabled }}true{{ end -}}
{{- end -}}

{{/* The domain of the host nodes' names. Peers take the IP address from a name, without DNS. */}}
{{- define "kvorum.podDomain" -}}
{{ .Release.Namespace }}.pod.{{ .Values.clusterDomain }}
{{- end -}}

{{/*
The hostPath volumes and their mounts, as JSON. `state`, `socket` and `drives` are the release's own
directories in them, so that two releases can share a host.
*/}}
{{- define "kvorum.hostStorage" -}}
{{- $own := printf "%s.%s" (include "kvorum.name" .) .Release.Namespace -}}
{{- $volumes := list
  (dict "name" "data" "hostPath" (dict "path" .Values.host.statePath "type" "DirectoryOrCreate"))
  (dict "name" "socket" "hostPath" (dict "path" "/run/kvorum" "type" "DirectoryOrCreate")) -}}
{{- $mounts := list (dict "name" "data" "mountPath" "/var/lib/kvorum/data") (dict "name" "socket" "mountPath" "/run/kvorum") -}}
{{- $drives := list -}}
{{- range $index, $path := .Values.host.drives.paths -}}
{{- $name := printf "drive-%d" $index -}}
{{- $volumes = append $volumes (dict "name" $name "hostPath" (dict "path" $path "type" "Directory")) -}}
{{- $mounts = append $mounts (dict "name" $name "mountPath" (printf "/var/lib/kvorum/%s" $name)) -}}
{{- $drives = append $drives (printf "/var/lib/kvorum/%s/%s" $name $own) -}}
{{- end -}}
{{- /* A hash, because a socket's path is limited to 107 bytes. */ -}}
{{- $socket := printf "/run/kvorum/%s" (sha256sum $own | trunc 12) -}}
{{- dict "volumes" $volumes "mounts" $mounts "drives" $drives "socket" $socket "state" (printf "/var/lib/kvorum/data/%s" $own) | toJson -}}
{{- end -}}

{{/*
The pod's security context, as JSON. Without a user it takes the image's ids: OpenShift assigns none
to a pod with hostPath volumes, but the directories need an owner and the Secrets a group.
*/}}
{{- define "kvorum.hostSecurityContext" -}}
{{- $context := deepCopy (.Values.podSecurityContext | default dict) -}}
{{- if and (kindIs "invalid" $context.runAsUser) (not (.Values.securityContext | default dict).runAsUser) -}}
{{- range list "runAsUser" "runAsGroup" "fsGroup" -}}
{{- if kindIs "invalid" (index $context .) }}{{ $_ := set $context . 10001 }}{{ end -}}
{{- end -}}
{{- end -}}
{{- with .Values.host.seLinuxOptions }}{{ $_ := set $context "seLinuxOptions" . }}{{ end -}}
{{- toJson $context -}}
{{- end -}}

{{/* The init container. Kubernetes applies no fsGroup to a hostPath, so root creates the directories. */}}
{{- define "kvorum.hostInit" -}}
{{- $storage := include "kvorum.hostStorage" . | fromJson -}}
{{- $user := (.Values.securityContext | default dict).runAsUser | default (include "kvorum.hostSecurityContext" . | fromJson).runAsUser -}}
{{- if not $user }}{{ fail "podSecurityContext.runAsUser must not be 0 with host.enabled: that user gets the directories on the hosts" }}{{ end -}}
name: directories
command:
  - sh
  - -ec
  - |
    {{- if .Values.host.drives.requireMountPoints }}
    {{- range $index, $path := .Values.host.drives.paths }}
    {{- /* The field before a mount point is the mounted directory's path within its file system. */}}
    if ! grep -qF ' / {{ index $storage.drives $index | dir }} ' /proc/self/mountinfo; then
      echo 'no drive is mounted at {{ $path }}: mount it, or set host.drives.requireMountPoints to false' >&2
      exit 1
    fi
    {{- end }}
    {{- end }}
    umask 022
    for directory in {{ concat (list $storage.state $storage.socket) $storage.drives | join " " }}; do
      mkdir -p "$directory"
      stat -c %u "$directory" | grep -qx {{ int64 $user }} || chown -hR {{ int64 $user }} "$directory"
    done
resources:
  {{- /* A pod reserves the larger of its init container's and its container's, so these are free. */}}
  {{- toYaml .Values.host.resources | nindent 2 }}
securityContext:
  runAsUser: 0
  runAsNonRoot: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE]}
volumeMounts: {{ toJson $storage.mounts }}
{{- end -}}

{{/* The script that starts a host node under its pod's name. Kubernetes turns $$ into $. */}}
{{- define "kvorum.hostScript" -}}
name=$$(echo "$POD_IP" | sed 's/:$/:0/; y/.:/--/').{{ include "kvorum.podDomain" . }}
{{ include "kvorum.oomScript" . }}
exec kvorum "$@" --address "$name:7411"
{{- end -}}

{{/* The node affinity for machines that `host.nodeSelector` does not match, as JSON. */}}
{{- define "kvorum.offHosts" -}}
{{- $terms := list -}}
{{- range $key, $value := .Values.host.nodeSelector -}}
{{- $terms = append $terms (dict "matchExpressions" (list (dict "key" $key "operator" "NotIn" "values" (list $value)))) -}}
{{- end -}}
{{- dict "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) | toJson -}}
{{- end -}}
