{{/* Derives values from other values and from the installed release. Each template takes the root context. */}}

{{/* Changes `.Values` in place. A second call changes nothing. */}}
{{- define "kvorum.resolveValues" -}}
{{- include "kvorum.resolveMemberLimit" . -}}
{{- include "kvorum.resolveColdTier" . -}}
{{- end -}}

{{/* The members' memory limit in values-host-nodes.yaml is a default, so it follows an explicit request. */}}
{{- define "kvorum.resolveMemberLimit" -}}
{{- $resources := .Values.node.resources -}}
{{- $request := ($resources.requests | default dict).memory -}}
{{- $default := (.Files.Get "values-host-nodes.yaml" | fromYaml).node.resources.limits.memory -}}
{{- if and $request .Values.node.reservedMemory (eq (toString $resources.limits.memory) $default) -}}
{{- $_ := set $resources.limits "memory" $request -}}
{{- end -}}
{{- end -}}

{{/* The claim templates of the installed cache pods, as JSON. There are none under `helm template`. */}}
{{- define "kvorum.installedClaims" -}}
{{- $claims := list -}}
{{- if and .Release.IsUpgrade .Values.zones -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvorum.statefulSets" . | fromJsonArray | first) -}}
{{- $claims = dig "spec" "volumeClaimTemplates" list $set -}}
{{- end -}}
{{- toJson $claims -}}
{{- end -}}

{{/*
A StatefulSet cannot get another volume. So a cold tier that is enabled after the install shares the
state's volume, as with `holdsState`. It leaves half of the volume to the state.
*/}}
{{- define "kvorum.resolveColdTier" -}}
{{- $cold := .Values.node.coldTier -}}
{{- $state := .Values.node.persistence -}}
{{- $installed := include "kvorum.installedClaims" . | fromJsonArray -}}
{{- if and $cold.enabled (not $cold.holdsState) (eq (len $installed) 1) -}}
{{- $volumeBytes := include "kvorum.bytes" $state.size | int64 -}}
{{- $coldBytes := div $volumeBytes 2 -}}
{{- /* Any other size than that of values.yaml is explicit. */ -}}
{{- if ne (toString $cold.size) "100Gi" }}{{ $coldBytes = include "kvorum.bytes" $cold.size | int64 }}{{ end -}}
{{- $isOtherClass := and $cold.storageClass (ne $cold.storageClass $state.storageClass) -}}
{{- if or $isOtherClass (gt (int $cold.volumes) 1) (gt (mul 2 $coldBytes) $volumeBytes) -}}
{{- fail (printf "node.coldTier cannot add volumes to an installed release, so it shares the state's volume: set a size of at most %dMi, and neither volumes nor storageClass; see 'Add a cold tier' in Kvorum's Kubernetes guide" (div $volumeBytes 2097152)) -}}
{{- end -}}
{{- /* With another size or class than the installed one, `kvorum.validateInstalled` refuses the values. */ -}}
{{- $claim := (first $installed).spec -}}
{{- if and (eq (include "kvorum.bytes" $claim.resources.requests.storage | int64) $volumeBytes) (eq ($claim.storageClassName | default "") ($state.storageClass | default "")) -}}
{{- $_ := mergeOverwrite $cold (dict "holdsState" true "size" $state.size "storageClass" $state.storageClass) -}}
{{- $_ := set $state "size" (sub $volumeBytes $coldBytes) -}}
{{- end -}}
{{- end -}}
{{- end -}}
