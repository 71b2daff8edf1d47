"""What the other modules use of `vllm.distributed.kv_events`, which the connector passes in."""

from __future__ import annotations

from typing import Any, Protocol


class VllmEvents(Protocol):
    """That module: the classes of its events, and its name for the host's memory."""

    MEDIUM_CPU: str
    BlockStored: type[Any]
    BlockRemoved: type[Any]
    AllBlocksCleared: type[Any]
