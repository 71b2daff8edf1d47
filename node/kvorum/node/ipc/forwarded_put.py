"""IPC messages that forward a strong-tier store from the data process to the control process.

The payload of a PUT waits on its connection until the control process requests `WritePayloads`.
That of a COMMIT is in a shared-memory area, which the control process reads; see `ForwardedPuts`.
"""

from __future__ import annotations

from dataclasses import dataclass
from struct import Struct
from typing import Final

from kvorum.node.engine.events.base import Event, NamespaceId
from kvorum.wire.frames.writes import PutItem, PutResult

AREA: Final = Struct("<Q")
"""The area number that accompanies an area's file descriptor."""


@dataclass(frozen=True, slots=True)
class ForwardedPut:
    """A store without its payload.

    Attributes:
        number: request ID, repeated in the result.
        area: number of the staging area; None for a PUT.
        writer: name of the worker group whose parts form one block.
        condition: a `kvorum.v1.PutCondition` value.
        items: the parts; each `offset` is relative to the area.
        left_ms: time remaining until the deadline.
    """

    number: int
    area: int | None
    namespace: NamespaceId
    fingerprint_digest: bytes
    writer: str
    condition: int
    items: tuple[PutItem, ...]
    left_ms: int


@dataclass(frozen=True, slots=True)
class ForwardedPutResult(Event[None]):
    """The per-item results of a forwarded store."""

    number: int
    results: tuple[PutResult, ...]
