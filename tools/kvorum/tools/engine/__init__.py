"""Runs vLLM servers and sends them requests, for `kvorum doctor --vllm`, benchmarks and tests."""
