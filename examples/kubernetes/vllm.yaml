# Two vLLM replicas that share KV through the Helm release "kvorum" in the same namespace.
# Build the image in the Kvorum checkout, push it, and put its name below:
#   docker build -f examples/kubernetes/vllm.Dockerfile -t vllm-kvorum:0.36.0 .
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: vllm}
  template:
    metadata:
      labels: {app.kubernetes.io/name: vllm}
    spec:
      # Otherwise the Service below sets VLLM_PORT to a URL, which vLLM rejects.
      enableServiceLinks: false
      containers:
        - name: vllm
          image: vllm-kvorum:0.36.0
          args:
            - HuggingFaceTB/SmolLM2-135M-Instruct
            - --enable-prompt-tokens-details
            # Otherwise vLLM kills its engine at once, with the saves in progress.
            - --shutdown-timeout=20
            - --kv-transfer-config
            - >-
              {"kv_connector": "KvorumConnector",
              "kv_connector_module_path": "kvorum.client.engines.vllm",
              "kv_role": "kv_both",
              "kv_connector_extra_config": {"metrics_host": "0.0.0.0", "metrics_port": 9400}}
          # The endpoints, and the paths of the certificates in the volume.
          envFrom:
            - configMapRef: {name: kvorum-client}
          env:
            - name: KVORUM_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - {name: http, containerPort: 8000}
            - {name: kvorum-metrics, containerPort: 9400}
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            # All that the engine uses, including /dev/shm. If the host runs out of memory, the
            # kernel then kills the cache and not the engine. Raise it for a larger model.
            requests: {memory: 16Gi}
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: kvorum, mountPath: /etc/kvorum/client, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
            - {name: kvorum-host, mountPath: /run/kvorum, readOnly: true}
      volumes:
        - name: kvorum
          secret: {secretName: kvorum-client}
        - name: shm
          # Hybrid and sliding-window models use up to a quarter of it as a host cache.
          emptyDir: {medium: Memory, sizeLimit: 32Gi}
        # The socket of this host's node, for shared memory. If the release has no host nodes,
        # remove this volume and its mount: the connector takes the directory to mean that it has.
        - name: kvorum-host
          hostPath: {path: /run/kvorum, type: DirectoryOrCreate}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  selector: {app.kubernetes.io/name: vllm}
  ports:
    - {name: http, port: 8000}
