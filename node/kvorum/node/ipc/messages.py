"""IPC requests other than engine events, and the type numbers of all messages."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import KvorumError
from kvorum.core.status.disk_status import Unwritten
from kvorum.node.engine.events import blocks, cluster, load, tiers
from kvorum.node.engine.events.base import (
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Outcome,
    Refetch,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
)
from kvorum.node.engine.events.blocks import Snapshot
from kvorum.node.engine.status import EngineStatus, ListUsage
from kvorum.node.ipc import change_messages, host_messages
from kvorum.node.ipc import mirror_messages as edge
from kvorum.node.ipc.calls import CallInput, CallOutput
from kvorum.node.ipc.codec import Codec, reply_type
from kvorum.node.ipc.data_settings import DataSettings, Endpoints, OneSidedAccess
from kvorum.node.ipc.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.node.runtime.request_counts import DataTimings
from kvorum.wire.frames.pulls import FileRange

PULL_FLOWS_MAX: Final = 16
"""Connections that one `PullReplicas` uses. Each carries whole blocks."""
PEER_FLOWS_MAX: Final = 32
"""With this many connections to a peer in use, each further pull gets only one."""


@dataclass(frozen=True, slots=True)
class Boot(Event[Endpoints]):
    """Start the data process. Always the first request; nothing else is sent before its reply."""

    settings: DataSettings


@dataclass(frozen=True, slots=True)
class Ping(Event[None]):
    """Liveness check."""


@dataclass(frozen=True, slots=True)
class GetStatus(Event[EngineStatus]):
    """Return the engine's status, with the bulk and tier counters added to `counters`."""

    has_namespaces: bool = True


@dataclass(frozen=True, slots=True)
class GetTimings(Event[DataTimings]):
    """Return the data process's CPU time and request durations."""


@dataclass(frozen=True, slots=True)
class GetOneSided(Event[OneSidedAccess | None]):
    """Return what clients need for one-sided reads, unless they are off."""


@dataclass(frozen=True, slots=True)
class TakeSnapshots(Event[list[Snapshot | Miss]]):
    """See `Engine.snapshots`; cold blocks are promoted first, if `promote` is set.

    With `for_peer`, a cold block goes to a read buffer instead of the arena.
    """

    namespace: NamespaceId
    keys: Sequence[bytes]
    promote: bool = True
    for_peer: bool = False


@dataclass(frozen=True, slots=True)
class PullSource:
    """A member's bulk session, and its endpoints as pairs of `host:port` and IP address.

    Attributes:
        one_sided: set if both nodes have the same one-sided transport.
        incarnation: the run of the node that has offered it.
    """

    node: str
    addresses: tuple[tuple[str, str], ...]
    token: bytes = field(repr=False)
    one_sided: OneSidedAccess | None = None
    incarnation: int = 0


@dataclass(frozen=True, slots=True)
class PullReplicas(Event[tuple[Outcome | Miss | KvorumError, ...]]):
    """Read blocks from a member and store them. A `Miss` says why the member no longer has one."""

    source: PullSource
    blocks: tuple[ReplicaBlock, ...]


@dataclass(frozen=True, slots=True)
class PayloadCopy:
    """A strong-tier payload to write. The `source` of a client's is a range of its PUT."""

    source: FileRange
    target: FileRange
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class WritePayloads(Event[tuple[bytes, ...] | int]):
    """Copy and verify payloads from a member, or from the `ForwardedPut` with this number.

    Returns their SHA-256 digests, which are empty unless `hashed`, or the errno of a failed write.
    """

    source: PullSource | int
    copies: tuple[PayloadCopy, ...]
    hashed: bool


@dataclass(frozen=True, slots=True)
class PromoteCold(Event[None]):
    """Read cold blocks into memory for a client."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FlushCold(Event[Unwritten]):
    """Write the blocks that have no cold copy, those in use first, for at most `timeout_s`."""

    timeout_s: float


@dataclass(frozen=True, slots=True)
class FinishCold(Event[Unwritten]):
    """Stop writing to the drives after a last, short flush. The reply is what the exit loses."""


@dataclass(frozen=True, slots=True)
class OpenSession(Event[None]):
    """Open or renew a bulk session until Unix time `expires_ms`; `digest` is the token hash."""

    digest: bytes
    tenant: str
    expires_ms: int
    zone: str = ""


@dataclass(frozen=True, slots=True)
class SyncDeletes(Event[None]):
    """Reply once all deletes so far are durable."""


@dataclass(frozen=True, slots=True)
class SetDraining(Event[None]):
    """Set whether the bulk plane rejects writes."""

    draining: bool


@dataclass(frozen=True, slots=True)
class EndWrites(Event[None]):
    """Reject all further commits; effects of earlier writes are sent before the reply."""


@dataclass(frozen=True, slots=True)
class SetSynced(Event[None]):
    """Mark the namespaces as synchronised, which makes "namespace not found" final."""


@dataclass(frozen=True, slots=True)
class SetBehind(Event[None]):
    """Set the Unix time since which this replica lags; 0 if it does not."""

    since_ms: int


@dataclass(frozen=True, slots=True)
class SetSlots(Event[None]):
    """Set the slot owners as (slot count, shard) runs, starting at slot 0.

    `has_peers` tells a node that started alone that other members have joined.
    """

    slots: tuple[tuple[int, int], ...]
    has_peers: bool = False


@dataclass(frozen=True, slots=True)
class SetTenants(Event[None]):
    """Set the names of the cluster's tenants."""

    tenants: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WaitArenaCopied(Event[None]):
    """Wait until the arena's spare file has all blocks. Writes then wait for `ArenaSwitched`."""


@dataclass(frozen=True, slots=True)
class ArenaSwitched(Event[bool]):
    """The control process has mapped the spare file. Returns whether it may prefault that."""


@dataclass(frozen=True, slots=True)
class SetTuning(Event[None]):
    """Apply the autoscaler's tuning."""

    tuning: Tuning


class MessageKind(enum.IntEnum):
    """Kinds of messages from the data process."""

    REPLY = 0
    ERROR = 1
    REPLICATE = 2
    """Consecutive `Replicate` effects."""
    TOMBSTONE = 3
    LOST = 4
    """The number of earlier effects that were dropped."""
    NAMESPACE = 5
    """A namespace record changed."""
    REFETCH = 6
    HANDOVER = 7
    """A forwarded strong-tier write."""
    AREA_GONE = 8
    """A staging buffer was closed."""
    SEGMENT_EVICTED = 9
    CALL = 10
    """An event of a bulk call."""


CODECS: Final = {
    MessageKind.REPLICATE: Codec(list[Replicate]),
    MessageKind.TOMBSTONE: Codec(ReplicateTombstone),
    MessageKind.REFETCH: Codec(Refetch),
    MessageKind.SEGMENT_EVICTED: Codec(SegmentEvicted),
    MessageKind.HANDOVER: Codec(ForwardedPut),
    MessageKind.AREA_GONE: Codec(int),
    MessageKind.CALL: Codec(CallInput),
    MessageKind.LOST: Codec(int),
    MessageKind.NAMESPACE: Codec(NamespaceRecord),
}
"""Codecs of the messages that are not replies."""

_OWN: Final[tuple[type[Event[Any]], ...]] = (
    Boot,
    Ping,
    GetStatus,
    ListUsage,
    GetTimings,
    GetOneSided,
    TakeSnapshots,
    PullReplicas,
    WritePayloads,
    PromoteCold,
    FlushCold,
    FinishCold,
    OpenSession,
    SetDraining,
    EndWrites,
    SyncDeletes,
    SetBehind,
    SetSynced,
    change_messages.BeginCatchUp,
    change_messages.ReadChanges,
    change_messages.ApplyChanges,
    change_messages.SetCursor,
    change_messages.SetIsolated,
    change_messages.BeginRestore,
    SetSlots,
    SetTenants,
    WaitArenaCopied,
    ArenaSwitched,
    SetTuning,
    ForwardedPutResult,
    CallOutput,
    edge.ReadInvalidations,
    edge.ServedAtEdge,
    edge.SetLease,
    edge.ListUsed,
    host_messages.LoadProgress,
    host_messages.ApplyHostChanges,
    host_messages.ReadUnlogged,
    host_messages.ReadOwnChanges,
    change_messages.EraseOwner,
    host_messages.ApplyUnpins,
    host_messages.DiscardMissed,
    host_messages.TakeLocations,
    host_messages.ListLocations,
    host_messages.WaitHeldChange,
    host_messages.WaitErasure,
)


def _of_engine() -> list[type[Event[Any]]]:
    """Return the engine's events, in the same order in both processes."""
    return [
        member
        for module in (blocks, cluster, load, tiers)
        for member in vars(module).values()
        if isinstance(member, type)
        and issubclass(member, Event)
        and member.__module__ == module.__name__
        and member is not blocks.LocateParts  # its NumPy arrays stay in the data process
    ]


REQUESTS: Final = (*_OWN, *_of_engine())
"""Request classes by type number."""

NUMBERS: Final = {request: number for number, request in enumerate(REQUESTS)}
"""Type numbers by request class."""


@cache
def request_codec(number: int) -> Codec:
    """Return the codec of a request type."""
    return Codec(REQUESTS[number])


@cache
def reply_codec(number: int) -> Codec:
    """Return the codec of a request type's replies."""
    return Codec(reply_type(REQUESTS[number]))


def build_codecs() -> None:
    """Build all codecs at startup; each would otherwise stall the event loop on its first use."""
    for number in range(len(REQUESTS)):
        request_codec(number)
        reply_codec(number)
