# Two vLLM replicas that share KV through the Helm release "kvorum" in the same namespace, behind
# a router that returns each conversation to its host. Clients call http://vllm:8000.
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
      # On hosts with SELinux, this lets the engine connect to the host node's socket:
      # securityContext: {seLinuxOptions: {type: spc_t}}
      containers:
        - name: vllm
          image: vllm-kvorum:0.36.0
          args:
            - HuggingFaceTB/SmolLM2-135M-Instruct
            - --enable-prompt-tokens-details
            # The router gets a prompt's tokens from the engines. Without this, it balances by load.
            - --enable-scale-out
            # Otherwise vLLM kills its engine at once, with the saves in progress.
            - --shutdown-timeout=20
            - --kv-transfer-config
            - >-
              {"kv_connector": "KvorumConnector",
              "kv_role": "kv_both",
              "kv_connector_extra_config": {"metrics_host": "0.0.0.0", "metrics_port": 9400}}
          # The endpoints, and the paths of the certificates in the volume, which has the token too.
          envFrom:
            - configMapRef: {name: kvorum-client}
          env:
            - name: KVORUM_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            # A host node has its Node's name. Under Kata or gVisor, the engine cannot find it otherwise.
            - name: KVORUM_HOST
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          ports:
            - {name: http, containerPort: 8000}
            - {name: kvorum-metrics, containerPort: 9400}
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            # All that the engine uses: 9Gi, and /dev/shm. If the host runs out of
            # memory, the kernel then kills the cache and not the engine. Raise it for a larger model.
            # 1Gi of it is for the page tables of an arena of 512Gi without huge pages. Each GPU
            # needs that again.
            requests: {memory: 11Gi}
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: kvorum, mountPath: /etc/kvorum/client, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
            - {name: kvorum-host, mountPath: /run/kvorum, readOnly: true}
      volumes:
        - name: kvorum
          secret: {secretName: kvorum-client}
        - name: shm
          # vLLM's processes communicate through it, and ranks with latent attention share what they
          # fetch. If you raise this limit, also raise the request above.
          emptyDir: {medium: Memory, sizeLimit: 2Gi}
        # The socket of this host's node, for shared memory. If the release has no host nodes,
        # remove this volume, its mount and KVORUM_HOST: the connector takes each to mean that it has.
        - name: kvorum-host
          hostPath: {path: /run/kvorum, type: DirectoryOrCreate}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  # The router's port also adds and removes engines, without authentication. Put a gateway before it
  # if callers are not trusted.
  selector: {app.kubernetes.io/name: vllm-router}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-router
spec:
  # Replicas do not share which engine has which prompt.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: vllm-router}
  template:
    metadata:
      labels: {app.kubernetes.io/name: vllm-router}
    spec:
      serviceAccountName: vllm-router
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        # On OpenShift, remove these two ids.
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: router
          image: vllm/vllm-router:v0.1.17
          command: [vllm-router]
          args:
            - --host=0.0.0.0
            - --port=8000
            # Sends a prompt to the engine that got its longest prefix, unless the load is uneven.
            # For large fleets and other routers, see docs/guides/routers.md.
            - --policy=cache_aware
            - --service-discovery
            - --service-discovery-namespace=$(POD_NAMESPACE)
            - --service-discovery-port=8000
            - --selector=app.kubernetes.io/name=vllm
            - --prometheus-host=0.0.0.0
            - --prometheus-port=29000
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - {name: http, containerPort: 8000}
            - {name: metrics, containerPort: 29000}
          # Not /health, which fails while any one engine is down.
          readinessProbe:
            httpGet: {path: /readiness, port: http}
          livenessProbe:
            httpGet: {path: /liveness, port: http}
          resources:
            requests: {cpu: 1, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: vllm-router
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: vllm-router
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: vllm-router
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: vllm-router}
subjects:
  - {kind: ServiceAccount, name: vllm-router}
