{{- include "kvorum.resolveValues" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "node" "suffix" "node") | nindent 2 }}
  {{- with .Values.node.serviceAccountAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "node" "suffix" "nodes") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes become ready only after they have reached each other.
  publishNotReadyAddresses: true
  selector:
    kvorum.io/service: {{ include "kvorum.name" . }}-nodes
  ports:
    - {name: grpc, port: 7411, targetPort: grpc, protocol: TCP, appProtocol: tcp}
    - {name: bulk, port: 7412, targetPort: bulk, protocol: TCP, appProtocol: tcp}
    - {name: http, port: 9411, targetPort: http, protocol: TCP, appProtocol: tcp}
{{- range $zone := sortAlpha .Values.zones }}
{{- $pod := dict "root" $ "component" "node" "zone" $zone }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvorum.metadata" (merge (dict "suffix" $zone) $pod) | nindent 2 }}
spec:
  # The controller sets the replicas, and deletes outdated pods zone by zone.
  updateStrategy:
    type: OnDelete
  podManagementPolicy: Parallel
  serviceName: {{ include "kvorum.name" $ }}-nodes
  selector:
    matchLabels:
      {{- include "kvorum.selector" $pod | nindent 6 }}
  template:
    {{- include "kvorum.nodePod" $pod | nindent 4 }}
  volumeClaimTemplates:
    {{- range $name, $claim := include "kvorum.claims" $ | fromJson }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ $name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $claim.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "kvorum.text" $claim.size | quote }}
    {{- end }}
{{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
# One budget for all zones: a budget per zone would allow evicting two members of a shard.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvorum.metadata" (dict "root" . "component" "node" "suffix" "nodes") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "kvorum.selector" (dict "root" . "component" "node") | nindent 6 }}
{{- end }}
