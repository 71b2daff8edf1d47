{{/* The pods of cache nodes, host nodes and edges. Each template takes root and component. */}}

{{/* "true" if the pods serve Redis clients. `resp` may be null. */}}
{{- define "kvorum.resp" -}}
{{- if and (eq .component "node") (.root.Values.resp | default dict).enabled }}true{{ end -}}
{{- end -}}

{{/* The names of a pod's cold volumes, as JSON. `volumes` may be null. */}}
{{- define "kvorum.coldVolumes" -}}
{{- $names := list -}}
{{- if and (eq .component "node") .root.Values.node.coldTier.enabled -}}
{{- $first := ternary "data" "cold" (.root.Values.node.coldTier.holdsState | default false) -}}
{{- range until (.root.Values.node.coldTier.volumes | default 1 | int) -}}
{{- $names = append $names (ternary $first (printf "cold-%d" .) (eq . 0)) -}}
{{- end -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}

{{/* The bytes of the cold tier on all its volumes; 0 without one. The file systems need the rest. */}}
{{- define "kvorum.coldBytes" -}}
{{- $volumes := include "kvorum.coldVolumes" . | fromJsonArray -}}
{{- $size := include "kvorum.bytes" .root.Values.node.coldTier.size -}}
{{- if eq .component "host" -}}
{{- $volumes = .root.Values.host.drives.paths -}}
{{- $size = include "kvorum.bytes" .root.Values.host.drives.size -}}
{{- else if has "data" $volumes -}}
{{- /* From every volume, because the tier fills them equally. */ -}}
{{- $size = sub $size (include "kvorum.bytes" .root.Values.node.persistence.size) -}}
{{- end -}}
{{- div (mul (len $volumes) $size 9) 10 -}}
{{- end -}}

{{/* The component's `settings` as JSON, with the defaults that follow from the pod's sizes. */}}
{{- define "kvorum.nodeSettings" -}}
{{- $values := get .root.Values .component -}}
{{- $settings := include "kvorum.flatten" $values.settings | fromJson -}}
{{- $limitMib := div (include "kvorum.bytes" $values.resources.limits.memory) 1048576 -}}
{{- if and (eq .component "host") (not (hasKey $settings "staging_max")) -}}
{{- $stagingMib := div $limitMib 32 | max 256 | min 8192 -}}
{{- if gt $stagingMib 2048 -}}
{{- /* Beyond 2 GiB, it takes only what the arena that the settings need leaves. */ -}}
{{- $_ := set $settings "staging_max" "2048MiB" -}}
{{- $sizes := include "kvorum.arenaSizes" (merge (dict "settings" $settings) .) | fromJson -}}
{{- $spareMib := div (sub $sizes.usual $sizes.needed) 1048576 | max 0 -}}
{{- $stagingMib = min $stagingMib (add 2048 $spareMib) -}}
{{- end -}}
{{- $_ := set $settings "staging_max" (printf "%dMiB" $stagingMib) -}}
{{- end -}}
{{- if and (eq .component "node") (include "kvorum.hasHosts" .root) (not $settings.directory_max) -}}
{{- $_ := set $settings "directory_max" (div (sub $limitMib 512) 4 | max 16 | min 65536 | printf "%dMiB") -}}
{{- end -}}
{{- if and (has "data" (include "kvorum.coldVolumes" . | fromJsonArray)) (not $settings.payload_max) -}}
{{- /* The node's own default would be half of the whole drive. */ -}}
{{- $_ := set $settings "payload_max" (div (include "kvorum.bytes" $values.persistence.size) 2) -}}
{{- end -}}
{{- toJson $settings -}}
{{- end -}}

{{/* The value of the variable `name` in the component's `extraEnv`; "0" if it has a `valueFrom`. */}}
{{- define "kvorum.extraEnv" -}}
{{- range (get .root.Values .component).extraEnv -}}
{{- if eq .name $.name }}{{ .value | default "0" }}{{ end -}}
{{- end -}}
{{- end -}}

{{/*
The bytes of three arenas, as JSON; see "Size" in docs/reference/kubernetes.md. Also takes settings.
  largest   the memory limit without everything else that always counts against it
  usual     what also leaves room for a peak load
  needed    what the settings require
*/}}
{{- define "kvorum.arenaSizes" -}}
{{- $values := get .root.Values .component -}}
{{- $settings := .settings -}}
{{- $mib := 1048576 -}}
{{- $limit := include "kvorum.bytes" $values.resources.limits.memory | int64 -}}
{{- $known := (.root.Files.Get "files/settings.json" | fromJson).node -}}
{{- $memory := (.root.Files.Get "files/settings.json" | fromJson).memory -}}
{{- $calls := add ($settings.concurrent_gets_max | default $known.concurrent_gets_max.default) ($settings.concurrent_puts_max | default $known.concurrent_puts_max.default) -}}
{{- /* The node's two processes, a `kvorum` command such as the preStop hook, and RPC buffers. */ -}}
{{- $fixed := add $memory.processes_bytes $memory.command_bytes (mul $calls $memory.call_bytes) (include "kvorum.bytes" ($settings.staging_max | default 0)) -}}
{{- $fixed = add $fixed (include "kvorum.bytes" ($settings.directory_max | default 0)) -}}
{{- if include "kvorum.resp" . -}}
{{- /* The node-wide buffers of the RESP port, and those of each connection. */ -}}
{{- $fixed = add $fixed $memory.resp_bytes (mul ($settings.resp_connections_max | default $known.resp_connections_max.default) $memory.resp_connection_bytes) -}}
{{- end -}}
{{- $index := include "kvorum.bytes" ($settings.index_max | default 0) | int64 -}}
{{- /* Page tables take 1/256 of the arena. The default index takes 16/256, and at least 48 MiB. */ -}}
{{- $reserved := add $fixed ($index | default (mul 48 $mib)) -}}
{{- $arena := div (mul (sub $limit $reserved) 256) 257 -}}
{{- if not $index }}{{ $arena = min $arena (div (mul (sub $limit $fixed) 256) 273) }}{{ end -}}
{{- $arena = mul (div $arena $mib) $mib -}}
{{- if lt $arena (mul 64 $mib) -}}
{{- fail (printf "%s.resources.limits.memory is %s: it must be at least %dMi, for an arena of 64Mi" .component (include "kvorum.text" $values.resources.limits.memory) (add (div $reserved $mib) 66)) -}}
{{- end -}}
{{- /*
The other buffers, the clients and the strong tier's state. They are allocated only under load, so
they take at most a quarter of the arena, and nothing that its settings require.
*/ -}}
{{- $decode := ternary 0 $memory.decode_buffer_bytes_max (gt (include "kvorum.coldBytes" . | int64) 0) -}}
{{- $bulk := min (add $memory.buffer_bytes $decode $memory.resident_bytes (div $arena 64)) (div $arena 4) -}}
{{- $left := sub $arena $bulk -}}
{{- with $values.reservedMemory -}}
{{- $free := sub $limit (add (include "kvorum.bytes" .) (include "kvorum.bytes" ($settings.directory_max | default 0))) -}}
{{- $left = min $left (max (mul 512 $mib) (div (mul $free 256) 273)) -}}
{{- end -}}
{{- with include "kvorum.coldBytes" . | int64 -}}
{{- /* The disk's part of the default index, and its read buffers of up to half the arena. */ -}}
{{- if not $index -}}
{{- $wanted := max (div . $memory.cold_bytes_per_index_byte) (mul 48 $mib) -}}
{{- $left = sub $left (min $wanted (div (sub $limit $memory.command_bytes) 4)) -}}
{{- end -}}
{{- $left = sub $left (min $memory.read_buffer_bytes_max (div $left 3)) -}}
{{- end -}}
{{- $pinned := $settings.pinned_max | default (include "kvorum.extraEnv" (merge (dict "name" "KVORUM_NODE_PINNED_MAX") .)) -}}
{{- $needed := max (mul 64 $mib) (include "kvorum.bytes" ($pinned | default 0)) (mul 4 (include "kvorum.bytes" ($settings.part_max | default 0))) -}}
{{- if hasKey $settings "memory" }}{{ $needed = include "kvorum.bytes" $settings.memory | int64 }}{{ end -}}
{{- dict "largest" $arena "usual" $left "needed" $needed | toJson -}}
{{- end -}}

{{/* The arena's bytes. */}}
{{- define "kvorum.arena" -}}
{{- $settings := include "kvorum.nodeSettings" . | fromJson -}}
{{- $sizes := include "kvorum.arenaSizes" (merge (dict "settings" $settings) .) | fromJson -}}
{{- $mib := 1048576 -}}
{{- if not (hasKey $settings "memory") -}}
{{- $wantedMib := div (add (max $sizes.usual $sizes.needed) (sub $mib 1)) $mib -}}
{{- min $sizes.largest (mul $wantedMib $mib) (.root.Files.Get "files/settings.json" | fromJson).node.memory.max -}}
{{- else if gt $sizes.needed $sizes.largest -}}
{{- fail (printf "%s.settings.memory is %s: %s.resources.limits.memory leaves room for %dMi" .component (include "kvorum.text" $settings.memory) .component (div $sizes.largest $mib)) -}}
{{- else -}}
{{- int64 $sizes.needed -}}
{{- end -}}
{{- end -}}

{{/*
Makes a node the kernel's first choice when its machine runs out of memory. The kubelet derives that
score from the memory request, which would protect a large cache. Raising it needs no privilege.
*/}}
{{- define "kvorum.oomScript" -}}
echo 1000 >/proc/self/oom_score_adj || echo "cannot raise the OOM score: the kernel may kill an engine before this node" >&2
{{- end -}}

{{/* Also takes drain, the seconds of drain_s, and hook, those of the preStop hook's drain. */}}
{{- define "kvorum.nodeContainer" -}}
{{- $all := .root.Values -}}
{{- $values := get $all .component -}}
{{- $isMember := eq .component "node" -}}
{{- $isHost := eq .component "host" -}}
{{- $address := printf "$(KVORUM_NODE_NAME).%s:7411" (include "kvorum.domain" .root) -}}
{{- $settings := dict
  "address" $address
  "listen" (printf "%s:7411" $all.listenHost)
  "bulk_port" 7412
  "http_listen" (printf "%s:9411" $all.listenHost)
  "memory" (include "kvorum.arena" .)
  "memory_limit" (sub (include "kvorum.bytes" $values.resources.limits.memory) (.root.Files.Get "files/settings.json" | fromJson).memory.command_bytes)
  "metrics_token_file" "/etc/kvorum/metrics/token"
  "staging_max" 0
  "state_dir" "/tmp/state"
  "tls_ca" "/etc/kvorum/tls/ca.crt"
  "tls_cert" "/etc/kvorum/tls/tls.crt"
  "tls_key" "/etc/kvorum/tls/tls.key" -}}
{{- $directories := list -}}
{{- if $isMember -}}
{{- $_ := set $settings "zone" .zone -}}
{{- $_ := set $settings "state_dir" "/var/lib/kvorum/data/state" -}}
{{- $_ := set $settings "discard_retired_state" true -}}
{{- if include "kvorum.hasHosts" .root -}}
{{- $_ := set $settings "pinned_max" (div (mul $settings.memory 3) 4) -}}
{{- end -}}
{{- if include "kvorum.resp" . }}{{ $_ := set $settings "resp_port" 6379 }}{{ end -}}
{{- $_ := set $settings "drain_s" .drain -}}
{{- range include "kvorum.coldVolumes" . | fromJsonArray -}}
{{- $directories = append $directories (printf "/var/lib/kvorum/%s/blocks" .) -}}
{{- end -}}
{{- else if $isHost -}}
{{- $storage := include "kvorum.hostStorage" .root | fromJson -}}
{{- $_ := unset $settings "address" -}}
{{- $_ := set $settings "state_dir" (printf "%s/state" $storage.state) -}}
{{- $_ := set $settings "unix_dir" $storage.socket -}}
{{- $_ := set $settings "drain_s" .drain -}}
{{- range $storage.drives }}{{ $directories = append $directories (printf "%s/blocks" .) }}{{ end -}}
{{- end -}}
{{- if not $isMember -}}
{{- $_ := set $settings "join" (include "kvorum.endpoints" .root) -}}
{{- $_ := set $settings "host_token_file" "/etc/kvorum/host/token" -}}
{{- end -}}
{{- /* `extraEnv` may set these instead. */ -}}
{{- range list "pinned_max" "join" -}}
{{- if include "kvorum.extraEnv" (merge (dict "name" (printf "KVORUM_NODE_%s" (upper .))) $) }}{{ $_ := unset $settings . }}{{ end -}}
{{- end -}}
{{- if $directories -}}
{{- $_ := set $settings "cold_dir" (join "," $directories) -}}
{{- $_ := set $settings "cold_max" (include "kvorum.coldBytes" .) -}}
{{- end -}}
{{- range $name, $value := omit (include "kvorum.nodeSettings" . | fromJson) "memory" -}}
{{- /* Kubernetes expands $(NAME) in a variable, and turns $$ into $. */ -}}
{{- $_ := set $settings $name (include "kvorum.text" $value | replace "$" "$$") -}}
{{- end -}}
args: [{{ .component }}]
{{- if $isHost }}
command: [sh, -ec, {{ include "kvorum.hostScript" .root | toJson }}, sh]
{{- else if ($all.lowPriority | default dict).enabled }}
command: [sh, -ec, {{ printf "%s\nexec kvorum \"$@\"" (include "kvorum.oomScript" .) | toJson }}, sh]
{{- end }}
env:
  - name: KVORUM_NODE_NAME
    valueFrom:
      fieldRef:
        fieldPath: {{ ternary "spec.nodeName" "metadata.name" $isHost }}
  {{- if $isHost }}
  - name: POD_IP
    valueFrom:
      fieldRef:
        fieldPath: status.podIP
  {{- /* Empty unless Kubernetes copies the label from the Node. All hosts are then in one zone. */}}
  - name: KVORUM_NODE_ZONE
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['topology.kubernetes.io/zone']
  {{- end }}
  {{- if $isMember }}
  - name: KVORUM_NODE_SHARD
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
  {{- end }}
  {{- range $name, $value := $settings }}
  - name: KVORUM_NODE_{{ upper $name }}
    value: {{ include "kvorum.text" $value | quote }}
  {{- end }}
  - name: KVORUM_LOG_LEVEL
    value: {{ $values.logLevel }}
  {{- if $isMember }}
  - name: KVORUM_CLUSTER
    value: /etc/kvorum/cluster/cluster.toml
  {{- end }}
  {{- /* For the preStop hook and `kubectl exec`. */}}
  - name: KVORUM_ENDPOINTS
    value: {{ include "kvorum.endpoints" .root }}
  - name: KVORUM_TLS_CA
    value: {{ $settings.tls_ca }}
  - name: KVORUM_TLS_CERT
    value: {{ $settings.tls_cert }}
  - name: KVORUM_TLS_KEY
    value: {{ $settings.tls_key }}
ports:
  - {name: grpc, containerPort: 7411, protocol: TCP}
  - {name: bulk, containerPort: 7412, protocol: TCP}
  - {name: http, containerPort: 9411, protocol: TCP}
  {{- if include "kvorum.resp" . }}
  - {name: resp, containerPort: 6379, protocol: TCP}
  {{- end }}
resources:
  {{- merge (dict "requests" (dict "memory" $values.resources.limits.memory)) $values.resources | toYaml | nindent 2 }}
{{- /*
15 minutes: a new node waits up to 10 for its shard, and replays its logs. The sizes do not matter,
because it allocates its arena and reads its disks' indexes while it responds.
*/}}
startupProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 450
livenessProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
{{- /* Readiness routes only Redis clients. It gates evictions, so one failure counts. */}}
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 1
{{- if $isMember }}
{{- /*
Kubernetes expands no variables in a hook, so the command reads KVORUM_NODE_NAME itself. Without
--for, it could wait for an unreachable address until the grace period is over.
*/}}
lifecycle:
  preStop:
    exec:
      command: [kvorum, drain, --for, {{ .hook }}s, --timeout, 5s]
{{- end }}
{{- end -}}

{{/* The pod template of a StatefulSet or of the DaemonSet. For cache pods, it also takes zone. */}}
{{- define "kvorum.nodePod" -}}
{{- $name := include "kvorum.name" .root -}}
{{- $values := get .root.Values .component -}}
{{- $known := (.root.Files.Get "files/settings.json" | fromJson).node -}}
{{- $arenaGib := div (include "kvorum.arena" .) 1073741824 -}}
{{- /* A drain ends when its work does. By default it has time to copy the arena at 1 GiB/s. */ -}}
{{- $copy := ternary $arenaGib 0 (ne .component "edge") -}}
{{- /* A host without drives only serves pulls, which is not worth holding its GPUs for longer. */ -}}
{{- if and (eq .component "host") (not (dig "drives" "paths" list $values)) }}{{ $copy = min $copy 120 }}{{ end -}}
{{- $drain := dig "drain_s" (max $known.drain_s.default $copy) (include "kvorum.flatten" $values.settings | fromJson) | include "kvorum.seconds" | float64 | ceil | int64 -}}
{{- $hook := min 60 (max 1 $drain) -}}
{{- $labels := dict "kvorum.io/service" (printf "%s-nodes" $name) -}}
{{- $mounts := list -}}
{{- $ofHost := dict -}}
{{- if eq .component "host" -}}
{{- $storage := include "kvorum.hostStorage" .root | fromJson -}}
{{- $hook = 0 -}}
{{- $labels = dict -}}
{{- $mounts = $storage.mounts -}}
{{- $ofHost = dict "volumes" $storage.volumes "init" (include "kvorum.hostInit" .root) "security" (include "kvorum.hostSecurityContext" .root | fromJson) -}}
{{- else if .zone -}}
{{- range prepend (include "kvorum.coldVolumes" . | fromJsonArray) "data" | uniq -}}
{{- $mounts = append $mounts (dict "name" . "mountPath" (printf "/var/lib/kvorum/%s" .)) -}}
{{- end -}}
{{- end -}}
{{- $secrets := dict "host" (printf "%s-host" $name) "tls" (include "kvorum.hostSecret" .root) -}}
{{- if eq .component "node" -}}
{{- $secrets = dict "cluster" (printf "%s-cluster" $name) "tls" (include "kvorum.nodeSecret" .root) -}}
{{- end -}}
{{- $_ := set $secrets "metrics" (printf "%s-metrics" $name) -}}
metadata:
  {{- include "kvorum.podMetadata" (merge (dict "labels" $labels) .) | nindent 2 }}
spec:
  {{- /* The hook drains, and SIGTERM drains what is left. Freeing the arena takes up to 0.5 s per GiB. */}}
  terminationGracePeriodSeconds: {{ add $hook $drain 40 (div $arenaGib 2) }}
  {{- include "kvorum.podSpec" (merge (dict "container" (include "kvorum.nodeContainer" (merge (dict "drain" $drain "hook" $hook) .)) "secrets" $secrets "mounts" $mounts) $ofHost .) | nindent 2 }}
{{- end -}}

{{/* The volumes of a cache pod by name, as JSON. Takes the root context. */}}
{{- define "kvorum.claims" -}}
{{- $claims := dict "data" .Values.node.persistence -}}
{{- range include "kvorum.coldVolumes" (dict "root" . "component" "node") | fromJsonArray -}}
{{- $_ := set $claims . $.Values.node.coldTier -}}
{{- end -}}
{{- toJson $claims -}}
{{- end -}}
