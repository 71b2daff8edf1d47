{{- if .Values.networkPolicy.enabled }}
{{- $release := dict "matchLabels" (dict "kvorum.io/cluster" (include "kvorum.name" .)) -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "cluster") | nindent 2 }}
spec:
  podSelector: {{ toJson $release }}
  # Egress stays open: the addresses of DNS, the API server and a cold store depend on the site.
  policyTypes: [Ingress]
  ingress:
    - from:
        {{- concat (list (dict "podSelector" $release)) (.Values.networkPolicy.clients | default list) | toYaml | nindent 8 }}
      ports:
        - {port: 7411, protocol: TCP}
        - {port: 7412, protocol: TCP}
        {{- if include "kvorum.resp" (dict "root" . "component" "node") }}
        - {port: 6379, protocol: TCP}
        {{- end }}
    - from:
        {{- concat (list (dict "podSelector" $release)) (.Values.networkPolicy.monitoring | default list) | toYaml | nindent 8 }}
      ports:
        - {port: 9411, protocol: TCP}
{{- end }}
