{{- $pods := dict "root" . "component" "node" -}}
{{- if include "kvorum.resp" $pods }}
# Any cache pod serves any key, so a client may connect to whichever is ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" "resp") $pods) | nindent 2 }}
spec:
  selector:
    {{- include "kvorum.selector" $pods | nindent 4 }}
  ports:
    - {name: resp, port: 6379, targetPort: resp, protocol: TCP, appProtocol: tcp}
{{- end }}
