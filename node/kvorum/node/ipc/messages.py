"""What travels over the port beside the engine's events, and the number of every kind of message.

Requests go to the data process, as events do: `Event[ReplyT]` says what comes back.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from kvorum.node.data.settings import DataSettings, Endpoints
from kvorum.node.engine import EngineStatus, events
from kvorum.node.engine.events import (
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
    Snapshot,
)
from kvorum.node.handover import ForwardedPut, ForwardedPutResult
from kvorum.node.ipc.codec import Shape, reply_type


@dataclass(frozen=True, slots=True)
class Boot(Event[Endpoints]):
    """Start with these settings: the first request, and nothing else is sent before its reply."""

    settings: DataSettings


@dataclass(frozen=True, slots=True)
class Ping(Event[None]):
    """Is anybody there?"""


@dataclass(frozen=True, slots=True)
class GetStatus(Event[EngineStatus]):
    """The engine's state; what else the data process counts is among its `counters`."""


@dataclass(frozen=True, slots=True)
class TakeSnapshot(Event[Snapshot | Miss]):
    """See `Engine.snapshot`; a block of which only a cold copy is left is brought back first."""

    namespace: NamespaceId
    key: bytes


@dataclass(frozen=True, slots=True)
class FetchCold(Event[None]):
    """Bring blocks that are cold back into the arena, as far as there is room for them."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class OpenSession(Event[None]):
    """From now until `expires_ms`, Unix milliseconds, whoever shows the token acts for the tenant.

    `digest` is the token's SHA-256. A session that is open already lasts longer.
    """

    digest: bytes
    tenant: str
    expires_ms: int


@dataclass(frozen=True, slots=True)
class CloseSession(Event[None]):
    """Forget a session."""

    digest: bytes


@dataclass(frozen=True, slots=True)
class Settle(Event[None]):
    """Answer once no loss of power brings back what was deleted until now."""


@dataclass(frozen=True, slots=True)
class SetDraining(Event[None]):
    """Refuse new work on the bulk plane from now on, or take it again."""

    draining: bool


@dataclass(frozen=True, slots=True)
class EndWrites(Event[None]):
    """Keep nothing from now on, not even what is under way; what was kept before is told first."""


@dataclass(frozen=True, slots=True)
class SetInformed(Event[None]):
    """The control group was heard: from now on, a namespace that is not known is not there."""


@dataclass(frozen=True, slots=True)
class SetBehind(Event[None]):
    """This replica lags behind others since then, Unix milliseconds; 0 if it doesn't."""

    since_ms: int


@dataclass(frozen=True, slots=True)
class SetSlots(Event[None]):
    """The slots have these owners from now on: runs of (slots, shard), from the first slot on."""

    slots: tuple[tuple[int, int], ...]


class Answer(enum.IntEnum):
    """Kinds of messages from the data process."""

    REPLY = 0
    ERROR = 1
    REPLICATE = 2
    TOMBSTONE = 3
    LOST = 4
    """So many effects, older than those that follow, were let go."""
    NAMESPACE = 5
    """A namespace is known, or known otherwise than before."""
    REFETCH = 6
    HANDOVER = 7
    """A store of the strong tier."""
    AREA_GONE = 8
    """The staging area of this number is gone."""
    SEGMENT_EVICTED = 9


SHAPES: Final = {
    Answer.REPLICATE: Shape(Replicate),
    Answer.TOMBSTONE: Shape(ReplicateTombstone),
    Answer.REFETCH: Shape(Refetch),
    Answer.SEGMENT_EVICTED: Shape(SegmentEvicted),
    Answer.HANDOVER: Shape(ForwardedPut),
    Answer.AREA_GONE: Shape(int),
    Answer.LOST: Shape(int),
    Answer.NAMESPACE: Shape(NamespaceRecord),
}
"""How the messages travel that answer no request."""

_OWN: Final[tuple[type[Event[Any]], ...]] = (
    Boot,
    Ping,
    GetStatus,
    TakeSnapshot,
    FetchCold,
    OpenSession,
    CloseSession,
    SetDraining,
    EndWrites,
    Settle,
    SetBehind,
    SetInformed,
    SetSlots,
    ForwardedPutResult,
)


def _of_engine() -> list[type[Event[Any]]]:
    """Return the engine's events, in the same order in both processes."""
    named = (getattr(events, name) for name in sorted(events.__all__))
    return [one for one in named if isinstance(one, type) and issubclass(one, Event)]


REQUESTS: Final = (*_OWN, *(one for one in _of_engine() if one is not Event))
"""Every class of requests, by its number."""

NUMBERS: Final = {request: number for number, request in enumerate(REQUESTS)}
"""The number of every class of requests."""


@cache
def request_shape(number: int) -> Shape:
    """Return how the requests of a number travel; made when first needed."""
    return Shape(REQUESTS[number])


@cache
def reply_shape(number: int) -> Shape:
    """Return how the replies to the requests of a number travel."""
    return Shape(reply_type(REQUESTS[number]))
