{{/* The checks that values.schema.json cannot express. Each message starts with the value's name. */}}

{{- define "kvorum.validate" -}}
{{- $name := include "kvorum.name" . -}}
{{- $values := .Values -}}
{{- if not $values.image.repository -}}
{{- fail "image.repository is required: build deploy/docker/Dockerfile and push it to your registry" -}}
{{- end -}}
{{- if regexMatch "@|:[^/]*$" $values.image.repository -}}
{{- fail (printf "image.repository is %s: move its tag to image.tag, or its digest to image.digest" $values.image.repository) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]*[a-z0-9]$|^[a-z]$" $name) -}}
{{- fail (printf "fullnameOverride or the release name gives the name %q: it must be lower-case letters, digits and '-', and start with a letter" $name) -}}
{{- end -}}
{{- if lt (len $values.zones) 3 -}}
{{- fail (printf "zones has %d entries: at least 3 are needed to keep a majority while one restarts, such as --set 'zones={us-east-1a,us-east-1b,us-east-1c}'. In a single zone, set zoneLabel to the hosts' rack label and list three racks, or use values-host-nodes.yaml or values-gpu-hosts.yaml, which need only three machines; see 'Host nodes' in Kvorum's Kubernetes guide" (len $values.zones)) -}}
{{- end -}}
{{- if has "edge" $values.zones -}}
{{- fail "zones contains \"edge\", which is the name of the edges' StatefulSet" -}}
{{- end -}}
{{- range append $values.zones "controller" -}}
{{- /* Kubernetes appends 11 characters to a StatefulSet's name, in a label of at most 63. */ -}}
{{- if gt (len (printf "%s-%s" $name .)) 52 -}}
{{- fail (printf "fullnameOverride or the release name is too long: %s-%s has more than 52 characters; set a shorter fullnameOverride" $name .) -}}
{{- end -}}
{{- end -}}
{{- $certificateBytes := 0 -}}
{{- range $values.zones -}}
{{- $certificateBytes = add $certificateBytes (mul $values.maxShards (add (len $name) (len .) 7)) -}}
{{- end -}}
{{- /* OpenSSL accepts a chain of 100 KB, and cert-manager a certificate of 36 KB as PEM. */ -}}
{{- $bytesMax := ternary 25000 60000 (eq $values.tls.mode "certManager") -}}
{{- if or (gt $certificateBytes $bytesMax) (gt (mul $values.maxShards (len $values.zones)) 4096) -}}
{{- fail (printf "maxShards is %v: the node certificate names every member, and is limited to 4096 names in %d bytes (these take %d)" $values.maxShards $bytesMax $certificateBytes) -}}
{{- end -}}
{{- if gt (int $values.shards) (int $values.maxShards) -}}
{{- fail (printf "shards is %v, but maxShards is %v" $values.shards $values.maxShards) -}}
{{- end -}}
{{- if lt (include "kvorum.bytes" $values.node.persistence.size | int64) 268435456 -}}
{{- fail (printf "node.persistence.size is %v: it must be at least 256Mi" $values.node.persistence.size) -}}
{{- end -}}
{{- if and $values.node.coldTier.enabled (lt (include "kvorum.bytes" $values.node.coldTier.size | int64) 268435456) -}}
{{- fail (printf "node.coldTier.size is %v: it must be at least 256Mi" $values.node.coldTier.size) -}}
{{- end -}}
{{- if $values.node.coldTier.holdsState -}}
{{- $left := sub (include "kvorum.bytes" $values.node.coldTier.size) (include "kvorum.bytes" $values.node.persistence.size) -}}
{{- if or (not $values.node.coldTier.enabled) (lt $left 268435456) -}}
{{- fail "node.coldTier.holdsState needs node.coldTier.enabled, and a node.coldTier.size of at least 256Mi more than node.persistence.size" -}}
{{- end -}}
{{- end -}}
{{- include "kvorum.validateTls" $values.tls -}}
{{- include "kvorum.validateNode" (dict "root" . "component" "node") -}}
{{- if include "kvorum.hasHosts" . }}{{ include "kvorum.validateHosts" . }}{{ end -}}
{{- if $values.edge.enabled }}{{ include "kvorum.validateNode" (dict "root" . "component" "edge") }}{{ end -}}
{{- if $values.autoscaler.enabled }}{{ include "kvorum.validateAutoscaler" . }}{{ end -}}
{{- include "kvorum.validateInstalled" . -}}
{{- end -}}

{{- define "kvorum.validateTls" -}}
{{- if and .existing.hostSecret (ne .mode "existing") -}}
{{- fail "tls.existing.hostSecret needs tls.mode \"existing\"" -}}
{{- end -}}
{{- range $key, $secret := omit .existing "hostSecret" -}}
{{- if ne (eq $.mode "existing") (not (empty $secret)) -}}
{{- fail (printf "tls.existing.%s must be set if and only if tls.mode is \"existing\"" $key) -}}
{{- end -}}
{{- end -}}
{{- if and (eq .mode "existing") (eq .existing.nodeSecret .existing.clientSecret) -}}
{{- fail "tls.existing.clientSecret is the nodes' Secret, with which a worker could act as a member" -}}
{{- end -}}
{{- if and .certManager.issuerRef (ne .mode "certManager") -}}
{{- fail "tls.certManager.issuerRef needs tls.mode \"certManager\"" -}}
{{- end -}}
{{- if and .certManager.issuerRef (not .certManager.issuerRef.name) -}}
{{- fail "tls.certManager.issuerRef.name is required" -}}
{{- end -}}
{{- end -}}

{{- define "kvorum.validateHosts" -}}
{{- $host := .Values.host -}}
{{- if not $host.nodeSelector -}}
{{- fail "host.nodeSelector is required: set it to a label of the GPU hosts, such as {nvidia.com/gpu.present: \"true\"}" -}}
{{- end -}}
{{- if and $host.excludeMembers (dig "nodeAffinity" "requiredDuringSchedulingIgnoredDuringExecution" "" (.Values.node.affinity | default dict)) -}}
{{- fail "host.excludeMembers conflicts with the required nodeAffinity in node.affinity: exclude the GPU hosts there, and set it to false" -}}
{{- end -}}
{{- if lt (include "kvorum.bytes" $host.drives.size | int64) 268435456 -}}
{{- fail (printf "host.drives.size is %v: it must be at least 256Mi" $host.drives.size) -}}
{{- end -}}
{{- if ($host.settings | default dict).cold_store -}}
{{- fail "host.settings.cold_store is set, but host nodes have no remote store" -}}
{{- end -}}
{{- include "kvorum.validateNode" (dict "root" . "component" "host") -}}
{{- end -}}

{{/* Takes root and component. */}}
{{- define "kvorum.validateNode" -}}
{{- $values := get .root.Values .component -}}
{{- $settings := include "kvorum.flatten" $values.settings | fromJson -}}
{{- with ($values.resources.requests | default dict).memory -}}
{{- if ne (include "kvorum.bytes" .) (include "kvorum.bytes" $values.resources.limits.memory) -}}
{{- fail (printf "%s.resources.requests.memory differs from the limit: the arena is resident from the start, so set only %s.resources.limits.memory" $.component $.component) -}}
{{- end -}}
{{- end -}}
{{- range $name, $unset := dict "cold_store" "" "cold_daily_max" "0" -}}
{{- if and (ne (include "kvorum.text" (dig $name $unset $settings)) $unset) (eq (include "kvorum.coldBytes" $) "0") -}}
{{- fail (printf "%s.settings.%s needs a cold tier, which cache pods have with node.coldTier.enabled, and host nodes with host.drives.paths" $.component $name) -}}
{{- end -}}
{{- end -}}
{{- if ne (eq ($settings.consensus | default "") "etcd") (not (empty $settings.etcd_endpoints)) -}}
{{- fail (printf "%s.settings.etcd_endpoints must be set if and only if consensus is \"etcd\"" .component) -}}
{{- end -}}
{{- range $one, $other := dict "etcd_cert" "etcd_key" "etcd_username" "etcd_password_file" -}}
{{- if ne (empty (get $settings $one)) (empty (get $settings $other)) -}}
{{- fail (printf "%s.settings.%s and %s must be set together" $.component $one $other) -}}
{{- end -}}
{{- end -}}
{{- $_ := set $settings "memory" (include "kvorum.arena" .) -}}
{{- include "kvorum.validateSettings" (merge (dict "program" "node" "settings" $settings) .) -}}
{{- end -}}

{{- define "kvorum.validateAutoscaler" -}}
{{- $settings := include "kvorum.autoscalerSettings" . | fromJson -}}
{{- if gt (get $settings "control.shards_max" | int) (int .Values.maxShards) -}}
{{- fail (printf "autoscaler.settings.control.shards_max is %v, but maxShards is %v" (get $settings "control.shards_max") .Values.maxShards) -}}
{{- end -}}
{{- range list "control.edges_min" "control.edges_max" -}}
{{- if and (get $settings . | int) (not $.Values.edge.enabled) -}}
{{- fail (printf "autoscaler.settings.%s needs edge.enabled" .) -}}
{{- end -}}
{{- end -}}
{{- include "kvorum.validateSettings" (dict "root" . "component" "autoscaler" "program" "autoscaler" "settings" $settings) -}}
{{- end -}}

{{/* Checks the ranges and orders in files/settings.json. Takes root, component, program and settings. */}}
{{- define "kvorum.validateSettings" -}}
{{- $file := .root.Files.Get "files/settings.json" | fromJson -}}
{{- $numbers := dict -}}
{{- range $name, $known := get $file .program -}}
{{- if not (has $known.kind (list "bool" "str" "time")) -}}
{{- $value := dig $name $known.default $.settings -}}
{{- $number := include "kvorum.number" (dict "kind" $known.kind "value" $value) | float64 -}}
{{- $_ := set $numbers $name $number -}}
{{- range $bound, $words := dict "min" "at least" "max" "at most" "above" "above" "below" "below" -}}
{{- if hasKey $known $bound -}}
{{- $limit := get $known $bound | float64 -}}
{{- if not (get (dict "min" (ge $number $limit) "max" (le $number $limit) "above" (gt $number $limit) "below" (lt $number $limit)) $bound) -}}
{{- fail (printf "%s.settings.%s is %s: it must be %s %s" $.component $name (include "kvorum.text" $value) $words (toJson $limit)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range get $file.orders .program -}}
{{- $low := get $numbers (first .) -}}
{{- $high := get $numbers (last .) -}}
{{- $holds := dict
  "below" (lt $low $high)
  "at most" (le $low $high)
  "at most half of" (le (mulf $low 2) $high)
  "at most a quarter of" (le (mulf $low 4) $high)
  "at least 1 s below" (le (addf $low 1) $high) -}}
{{- if not (get $holds (index . 1)) -}}
{{- fail (printf "%s.settings.%s is %s: it must be %s %s, which is %s" $.component (first .) (toJson $low) (index . 1) (last .) (toJson $high)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
Refuses what an existing cluster cannot follow, before Helm changes anything. `lookup` finds nothing
under `helm template`; the API server then refuses most of these while they are applied.
*/}}
{{- define "kvorum.validateInstalled" -}}
{{- $name := include "kvorum.name" . -}}
{{- $zones := sortAlpha .Values.zones -}}
{{- if .Release.IsUpgrade -}}
{{- range (lookup "kvorum.io/v1alpha1" "KvorumCluster" .Release.Namespace "").items -}}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name -}}
{{- if ne .metadata.name $name -}}
{{- fail (printf "fullnameOverride cannot change: the cluster's name is %s" .metadata.name) -}}
{{- end -}}
{{- if ne (sortAlpha .spec.zones | join ", ") (join ", " $zones) -}}
{{- fail (printf "zones cannot change: the cluster has %s" (join ", " .spec.zones)) -}}
{{- end -}}
{{- if ne .spec.domain (include "kvorum.domain" $) -}}
{{- fail (printf "clusterDomain cannot change: the cluster's pods are in %s" .spec.domain) -}}
{{- end -}}
{{- $shards := max .spec.shards (dig "status" "shards" 0 .) -}}
{{- if gt $shards (int64 $.Values.maxShards) -}}
{{- fail (printf "maxShards is %v, but the cluster has %d shards: scale in first" $.Values.maxShards $shards) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- with include "kvorum.installedClaims" . | fromJsonArray -}}
{{- $claims := include "kvorum.claims" $ | fromJson -}}
{{- $installed := list -}}
{{- range . }}{{ $installed = append $installed .metadata.name }}{{ end -}}
{{- if ne (sortAlpha $installed | join ",") (keys $claims | sortAlpha | join ",") -}}
{{- fail "node.coldTier or node.persistence would change the volumes of the StatefulSets, which are immutable; see 'Add a cold tier' in Kvorum's Kubernetes guide" -}}
{{- end -}}
{{- range . -}}
{{- $claim := get $claims .metadata.name -}}
{{- $size := .spec.resources.requests.storage -}}
{{- $class := .spec.storageClassName | default "" -}}
{{- if or (ne (include "kvorum.bytes" $claim.size) (include "kvorum.bytes" $size)) (ne ($claim.storageClass | default "") $class) -}}
{{- fail (printf "node.%s cannot change from size %s and storageClass %q: the volumes of a StatefulSet are immutable; resize the claims instead" (ternary "persistence" "coldTier" (and (eq .metadata.name "data") (not $.Values.node.coldTier.holdsState))) $size $class) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- else -}}
{{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster" $name) -}}
{{- $file := dig "data" "cluster.toml" "" . | b64dec -}}
{{- $endpoints := include "kvorum.endpoints" $ | splitList "," -}}
{{- range $endpoints -}}
{{- if or (not (contains . $file)) (ne (regexFindAll ":7411" $file -1 | len) (len $endpoints)) -}}
{{- fail (printf "zones or clusterDomain differ from those in the Secret %s-cluster of an earlier install: use the same values, or delete that install's Secrets and volumes" $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
