{{- if eq .Values.tls.mode "certManager" }}
{{- $name := include "kvorum.name" . -}}
{{- $issuer := .Values.tls.certManager.issuerRef | default (dict "name" (printf "%s-ca" $name) "kind" "Issuer") -}}
{{- $secret := dict "labels" (dict "kvorum.io/cluster" $name) | toJson -}}
{{- $dnsNames := list (printf "*.%s" (include "kvorum.domain" .)) -}}
{{- if include "kvorum.resp" (dict "root" . "component" "node") -}}
{{- $dnsNames = append $dnsNames (printf "%s-resp.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain) -}}
{{- end -}}
{{- $hostNames := list -}}
{{- if .Values.edge.enabled -}}
{{- /* A wildcard would also match the members' addresses. */ -}}
{{- range until 64 }}{{ $hostNames = append $hostNames (printf "%s-edge-%d.%s" $name . (include "kvorum.domain" $)) }}{{ end -}}
{{- end -}}
{{- if include "kvorum.hasHosts" . -}}
{{- $hostNames = append $hostNames (printf "*.%s" (include "kvorum.podDomain" .)) -}}
{{- end -}}
{{- range $set := include "kvorum.statefulSets" . | fromJsonArray -}}
{{- range until (int $.Values.maxShards) }}{{ $dnsNames = append $dnsNames (printf "%s-%d" $set .) }}{{ end -}}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "node" "suffix" "node-tls") | nindent 2 }}
spec:
  secretTemplate: {{ $secret }}
  secretName: {{ include "kvorum.nodeSecret" . }}
  commonName: kvorum node
  # Raft identifies a peer by its member name.
  dnsNames:
    {{- toYaml $dnsNames | nindent 4 }}
  usages: [digital signature, server auth, client auth]
  duration: {{ .Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "client" "suffix" "client") | nindent 2 }}
spec:
  secretTemplate: {{ $secret }}
  secretName: {{ include "kvorum.clientSecret" . }}
  commonName: kvorum client
  usages: [digital signature, client auth]
  duration: {{ .Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
{{- if $hostNames }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "host" "suffix" "host-tls") | nindent 2 }}
spec:
  secretTemplate: {{ $secret }}
  secretName: {{ include "kvorum.hostSecret" . }}
  commonName: kvorum host
  dnsNames:
    {{- toYaml $hostNames | nindent 4 }}
  usages: [digital signature, server auth, client auth]
  duration: {{ .Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
{{- end }}
{{- if not .Values.tls.certManager.issuerRef }}
{{- $metadata := include "kvorum.metadata" (dict "root" . "component" "ca" "suffix" "ca") }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "ca" "suffix" "self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- $metadata | nindent 2 }}
spec:
  secretTemplate: {{ $secret }}
  secretName: {{ $name }}-ca
  isCA: true
  commonName: {{ $name }} CA
  duration: 87600h
  # A renewal keeps the key, so that issued certificates stay valid.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- $metadata | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- end }}
{{- end }}
