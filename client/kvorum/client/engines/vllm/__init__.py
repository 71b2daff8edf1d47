"""The vLLM connector; see docs/guides/vllm.md. Importing this package imports vLLM."""

from kvorum.client.engines.vllm.connector import KvorumConnector

__all__ = ["KvorumConnector"]
