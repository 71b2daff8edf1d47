# vLLM with the Kvorum of its host; see docs/guides/containers.md.
services:
  vllm:
    image: vllm-kvorum
    build:
      context: ../..
      dockerfile: examples/kubernetes/vllm.Dockerfile
    command:
      - meta-llama/Llama-3.1-8B-Instruct
      - --enable-prompt-tokens-details
      - --kv-transfer-config
      - '{"kv_connector": "KvorumConnector", "kv_role": "kv_both"}'
    volumes:
      - /run/kvorum-engine:/run/kvorum:ro # all that Kvorum needs
      - ~/.cache/huggingface:/root/.cache/huggingface
    environment: [HF_TOKEN]
    ports: ["8000:8000"]
    ipc: host
    restart: unless-stopped
    deploy:
      resources:
        reservations:
          devices:
            - { driver: nvidia, count: all, capabilities: [gpu] }
