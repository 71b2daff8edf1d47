# For a worker's envFrom. The worker mounts the client Secret at /etc/kvorum/client.
# A client finds its tenant's token there too, as kvorum.token.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "client" "suffix" "client") | nindent 2 }}
data:
  KVORUM_ENDPOINTS: {{ include "kvorum.endpoints" . }}
  KVORUM_TLS_CA: /etc/kvorum/client/ca.crt
  KVORUM_TLS_CERT: /etc/kvorum/client/tls.crt
  KVORUM_TLS_KEY: /etc/kvorum/client/tls.key
