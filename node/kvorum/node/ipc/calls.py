"""IPC messages of bulk calls, and the shared memory that holds their payload.

The data process owns a call's connection (`kvorum.node.bulk.requests.calls`), and the control
process runs its handler (`kvorum.node.control.blocks.bulk_calls`). A call has a number, and with it
`WINDOW` slots of the *call area*. Its requests use them in turn, and after the last request its
responses do. A host node's calls have no payload, so it has no such area.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import Event
from kvorum.wire.frames.calls import WINDOW
from kvorum.wire.frames.header import HEADER_BYTES

CALLS_MAX: Final = 16
"""Concurrent calls of all tenants, and as many of all members."""
HOST_CALLS_MAX: Final = 128
"""Concurrent calls on a host node: the lookups and copies of eight engines, with room to spare."""
HOST_MESSAGE_BYTES_MAX: Final = 1 << 20
"""Enough for the keys of the longest lookup."""
SLOT_BYTES: Final = limits.FRAME_BYTES + (32 << 10)
AREA_BYTES: Final = 2 * CALLS_MAX * WINDOW * SLOT_BYTES
AREA_NUMBER: Final = 0
"""The call area's number among the staging areas."""

_INLINE_BYTES: Final = 16 << 10


def uses_slot(area: memoryview, size: int) -> bool:
    """Return whether a message goes through a slot. Small and oversized ones go over IPC."""
    return bool(area) and _INLINE_BYTES < size <= SLOT_BYTES - HEADER_BYTES


def slot_offset(call: int, index: int) -> int:
    """Return the offset of a call's `index`th message, with room for a frame header before it."""
    return (call * WINDOW + index % WINDOW) * SLOT_BYTES + HEADER_BYTES


@dataclass(frozen=True, slots=True)
class CallMessage:
    """A serialized gRPC message: `size` bytes at `offset` in the call area, or else `inline`."""

    offset: int = 0
    size: int = 0
    inline: bytes = b""


@dataclass(frozen=True, slots=True)
class CallStart:
    """Starts a call's handler. `deadline_ms` is 0 if the caller set none."""

    method: int
    authorization: str
    deadline_ms: int


@dataclass(frozen=True, slots=True)
class CallInput:
    """An event on a call's connection.

    Attributes:
        is_quiet: the caller needs no acknowledgement of `message` before that of the next one.
        is_last: the caller sends no more messages.
        is_sent: a response that was no acknowledgement has left the node.
        is_cancelled: the connection closed.
    """

    call: int
    start: CallStart | None = None
    message: CallMessage | None = None
    is_quiet: bool = False
    is_last: bool = False
    is_sent: bool = False
    is_cancelled: bool = False


@dataclass(frozen=True, slots=True)
class CallOutput(Event[None]):
    """A response frame of a call.

    Attributes:
        acknowledged: requests that the handler has finished since the previous frame.
        is_last: the handler has ended, with `error` if it failed, and no longer uses the slots.
    """

    call: int
    message: CallMessage | None = None
    acknowledged: int = 0
    is_last: bool = False
    error: KvorumError | None = None
