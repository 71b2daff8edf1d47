"""The vLLM connector; see docs/guides/vllm.md. Only using `KvorumConnector` imports vLLM."""

from typing import TYPE_CHECKING

from kvorum.client.engines.vllm.engine import releases
from kvorum.core.errors import InvalidArgumentError
from kvorum.system.vllm_plugin import OFFLOAD_REFUSAL

if TYPE_CHECKING:
    from kvorum.client.engines.vllm.connector import KvorumConnector

__all__ = ["KvorumConnector"]

_OFFLOAD_CONNECTORS = ("OffloadingConnector", "SimpleCPUOffloadConnector", "LMCacheMPConnector")

if not TYPE_CHECKING:  # type checkers would accept every name

    def __getattr__(name: str) -> type:
        if name in _OFFLOAD_CONNECTORS:  # vLLM has replaced the name, and kept the module path
            raise InvalidArgumentError(OFFLOAD_REFUSAL, field="kv_offloading_size")
        if name != "KvorumConnector":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        releases.check()  # first, because the import below may fail in an unsupported release
        from kvorum.client.engines.vllm.connector import KvorumConnector  # noqa: PLC0415

        return KvorumConnector
