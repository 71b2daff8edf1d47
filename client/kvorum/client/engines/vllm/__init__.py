"""The vLLM connector; see docs/guides/vllm.md. Only using `KvorumConnector` imports vLLM."""

from typing import TYPE_CHECKING

from kvorum.client.engines.vllm import releases

if TYPE_CHECKING:
    from kvorum.client.engines.vllm.connector import KvorumConnector

__all__ = ["KvorumConnector"]

if not TYPE_CHECKING:  # type checkers would accept every name

    def __getattr__(name: str) -> type:
        if name != "KvorumConnector":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        releases.check()  # first, because the import below may fail in an unsupported release
        from kvorum.client.engines.vllm.connector import KvorumConnector  # noqa: PLC0415

        return KvorumConnector
