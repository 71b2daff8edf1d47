"""The vLLM connector; see docs/guides/vllm.md. Importing this package imports vLLM."""

from kvorum.client.engines.vllm import releases

releases.check()  # first, because the import below may fail in an unsupported release

from kvorum.client.engines.vllm.connector import KvorumConnector  # noqa: E402  # see above

__all__ = ["KvorumConnector"]
