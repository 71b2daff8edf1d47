"""The direct route: each rank copies between vLLM's KV cache and the cluster."""
