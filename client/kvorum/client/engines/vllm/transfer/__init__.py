"""Moves KV between vLLM's pages and host memory, on a GPU or a CPU."""
