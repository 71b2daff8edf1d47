"""Result types of lookups, fetches, views, stores and named-value operations."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from types import TracebackType
from typing import NamedTuple, Self

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.shm import PartLocations, ShmLocations
from kvorum.client.buffers.tensors import Array
from kvorum.core.errors import KvorumError, LeaseExpiredError
from kvorum.core.lookups.loss import Loss
from kvorum.core.lookups.miss_reason import MissReason, WireEnum
from kvorum.native import accelerated
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.frames.session import ViewLease


class NodeLease(NamedTuple):
    """One node's lease on the blocks of a hit, which protects them from eviction.

    Attributes:
        node: name of the node.
        expires_unix_ms: expiry by the node's clock.
        duration_ms: granted duration in milliseconds.
        incarnation: incarnation of the node that granted it.
    """

    node: str
    expires_unix_ms: int
    duration_ms: int
    incarnation: int


class LocatedBlock(NamedTuple):
    """One block of a hit and the nodes that hold it.

    Attributes:
        index: position in the prompt's chain, from 0.
        key: the block key, 64 bytes.
        slot: slot of its segment.
        group: id of the part group that was found; a fetch reads only this group. On the strong
            tier it is the version.
        size_bytes: total size of all parts.
        parts: number of parts.
        nodes: names of the nodes that reported it, nearest first.
    """

    index: int  # type: ignore[assignment]  # shadows `tuple.index`
    key: bytes
    slot: int
    group: int
    size_bytes: int
    parts: int
    nodes: tuple[str, ...]


class ColdBlock(LocatedBlock):
    """Internal: a block that its nearest node had only in the cold tier.

    A further field would break programs that unpack a `LocatedBlock`.
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Hit:
    """The longest prefix of a prompt that the cluster holds; falsy if it is empty.

    A hit can be pickled and used by any client with the same namespace and fingerprint. Ranks that
    share one hit are guaranteed to read parts of the same groups.

    Attributes:
        tokens: length of the prefix; a multiple of the block size, 0 for a miss.
        blocks: the blocks of the prefix, in order.
        reason: why the next full block is missing; None if every full block was found.
        lease_until: when the shortest lease ends, by `time.monotonic()`; None without a lease.
        namespace: name of the namespace.
        fingerprint_digest: SHA3-512 of the fingerprint under which the blocks were found.
        leases: the leases that nodes granted.
        transports: distinct transports of the responses: "grpc", "tcp", "unix" or "shm".
        consistency: strong tier only: consistency of the lookup, and of a fetch of this hit.
        staleness_s: upper bound on staleness in seconds; 0.0 unless the consistency is "replica".
        zones: strong tier only: for each block, the zones that hold its bytes. Nodes in other zones
            can serve it too.
        located: internal: locations of the blocks in a local node's shared memory, if any.
        billed: internal: holds a bit mask of the blocks that have been billed, which copies made by
            `dataclasses.replace` share. None if fetches of this hit are not billed.
        loss: internal: what became of the blocks after it, if a node has reported that.
    """

    tokens: int
    blocks: tuple[LocatedBlock, ...] = ()
    reason: MissReason | None = None
    lease_until: float | None = None
    namespace: str = ""
    fingerprint_digest: bytes = b""
    leases: tuple[NodeLease, ...] = ()
    transports: tuple[str, ...] = ()
    consistency: str = ""
    staleness_s: float = 0.0
    zones: tuple[tuple[str, ...], ...] = ()
    located: ShmLocations | PartLocations | None = field(default=None, compare=False, repr=False)
    billed: list[int] | None = field(default_factory=lambda: [0], compare=False, repr=False)
    loss: Loss | None = field(default=None, compare=False, repr=False)

    def __bool__(self) -> bool:
        return self.tokens > 0


@accelerated(Hit, tuple(vars(Hit)[one.name] for one in fields(Hit)))
def full_hit(  # noqa: PLR0913, PLR0917  # positional for speed
    tokens: int,
    blocks: tuple[LocatedBlock, ...],
    lease_until: float | None,
    namespace: str,
    fingerprint_digest: bytes,
    leases: tuple[NodeLease, ...],
    transports: tuple[str, ...],
    located: ShmLocations | PartLocations | None,
) -> Hit:
    """Build an eventual-tier `Hit` in which every block was found.

    The constructor of a frozen dataclass takes as long as sending the request, so C skips it.
    """
    return Hit(
        tokens,
        blocks,
        None,
        lease_until,
        namespace,
        fingerprint_digest,
        leases,
        transports,
        located=located,
    )


@dataclass(slots=True)
class FetchOutcome:
    """Internal result of a fetch, from which `Fetched` is built.

    Attributes:
        blocks: length of the intact prefix, or the number of intact independent blocks.
        received: all intact positions, including those after a gap.
        tried: nodes to try last when the fetch continues.
        nodes: the node that sent each block, if several were used.
        corrupt_sources: by position, the nodes whose copy failed to decode.
        is_located: whether it was copied from shared memory without a request.
    """

    blocks: int
    reason: MissReason | None
    bytes_by_zone: Mapping[str, int]
    errors: list[KvorumError] = field(default_factory=list)
    received: frozenset[int] = frozenset()
    bytes_by_transport: Mapping[str, int] = field(default_factory=dict)
    tried: frozenset[str] = frozenset()
    nodes: Mapping[int, str] = field(default_factory=dict)
    corrupt_sources: dict[int, set[str]] = field(default_factory=dict)
    is_located: bool = False

    def sender(self, position: int) -> str:
        """Return the node that sent a received block."""
        return self.nodes.get(position) or next(iter(self.tried), "")


class Fetched:
    """The contiguous prefix of a hit that arrived intact and in time; falsy if it is empty.

    With `into=`, the bytes are in the caller's memory, which is zeroed from `tokens` to the end of
    the hit.

    Attributes:
        tokens: length of the prefix.
        reason: why it is shorter than the hit; None if it is complete.
        bytes_by_zone: payload bytes received from each zone, including discarded ones.
        bytes_by_transport: the same bytes by transport: "grpc", "tcp", "unix" or "shm".
    """

    def __init__(self, tokens: int, outcome: FetchOutcome, destination: Destination) -> None:
        self.tokens = tokens
        self.reason = outcome.reason
        self.bytes_by_zone = dict(outcome.bytes_by_zone)
        self.bytes_by_transport = dict(outcome.bytes_by_transport)
        self._destination = destination
        self._blocks = outcome.blocks
        self._received = outcome.received

    @property
    def positions(self) -> frozenset[int]:
        """Internal: the intact blocks of a fetch of independent blocks."""
        return self._received

    def __bool__(self) -> bool:
        return self.tokens > 0

    def __repr__(self) -> str:
        reason = self.reason.name if self.reason else None
        return f"Fetched(tokens={self.tokens}, blocks={self._blocks}, reason={reason})"

    @cached_property
    def kv(self) -> Array | None:
        """[layers, 2, kv_heads, tokens, head_size]; None for opaque blocks.

        The element type is the fingerprint's, with bfloat16 as uint16 and float8 as uint8. It is
        a view of `into` if that has this shape, of fresh memory without `into`, and a copy if
        `into` is a flat buffer. With `layers=(begin, end)` it has `end - begin` layers.
        """
        return self._destination.kv(self._blocks)

    @cached_property
    def blocks(self) -> list[memoryview]:
        """The bytes of each block, in order: views, or copies where a tensor interleaves them."""
        return self._destination.views(self._blocks)


class StoreOutcome(WireEnum):
    """Outcome of storing one block; the numbers equal `kvorum.v1.PutOutcome`."""

    STORED = 1
    """Stored and visible."""
    ALREADY_STORED = 2
    """The block already existed and was kept; a success."""
    STAGED = 3
    """Held until the other ranks' parts arrive, for at most 30 s."""
    REFUSED = 4
    """Not stored; the block's error says why."""


class StoredBlock(NamedTuple):
    """The result for one block of a store.

    Attributes:
        index: position in the prompt's chain, from 0.
        outcome: whether it was stored.
        error: why it was refused; None otherwise.
        group: id of the stored part group; 0 if there is none or parts are missing.
        zones: zones known to hold it.
        replicas: number of zones that should hold it.
        version: on the strong tier, the version written, or else the existing one; 0 on the
            eventual tier.
    """

    index: int  # type: ignore[assignment]  # shadows `tuple.index`
    outcome: StoreOutcome
    error: KvorumError | None = None
    group: int = 0
    zones: tuple[str, ...] = ()
    replicas: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True)
class StoreResult:
    """The result of a store, block by block; truthy if nothing was refused.

    Attributes:
        blocks: one result for each full block from `first_block` on.
    """

    blocks: tuple[StoredBlock, ...] = field(default=())

    def __bool__(self) -> bool:
        return not self.refused

    def _count(self, outcome: StoreOutcome) -> int:
        return [block.outcome for block in self.blocks].count(outcome)

    @property
    def stored(self) -> int:
        """Blocks that this store made visible."""
        return self._count(StoreOutcome.STORED)

    @property
    def already_stored(self) -> int:
        """Blocks that already existed."""
        return self._count(StoreOutcome.ALREADY_STORED)

    @property
    def staged(self) -> int:
        """Blocks that wait for the other ranks' parts."""
        return self._count(StoreOutcome.STAGED)

    @property
    def refused(self) -> int:
        """Blocks that were not stored."""
        return self._count(StoreOutcome.REFUSED)

    @property
    def errors(self) -> list[KvorumError]:
        """The distinct errors of the refused blocks."""
        distinct: dict[tuple[type[KvorumError], str], KvorumError] = {}
        for block in self.blocks:
            if block.error is not None:
                distinct.setdefault((type(block.error), str(block.error)), block.error)
        return list(distinct.values())

    @property
    def zones(self) -> tuple[str, ...]:
        """Zones that acknowledged, sorted."""
        return tuple(sorted({zone for block in self.blocks for zone in block.zones}))


@dataclass(frozen=True, slots=True)
class BlockStat:
    """Metadata of one block, from its nearest replica.

    Attributes:
        index: position in the prompt's chain, from 0.
        key: the block key, 64 bytes.
        reason: why it is missing; None if at least one replica holds it.
        size_bytes: total size of all parts.
        parts: number of parts.
        group: id of the stored part group.
        age_s: seconds since it was stored.
        idle_s: seconds since it was last used.
        lease_s: seconds left on its longest lease; 0 without one.
        pinned: whether it or one of its descendants is pinned.
        digest: CRC-32C over the frame checksums of all parts.
        zones: zones that hold it, nearest first.
        version: its version on the strong tier; 0 on the eventual tier.
        staleness_s: upper bound on staleness in seconds; 0.0 unless the consistency is "replica".
        single_copy: whether 0.8.0 pinned it on a host node's drives, and no member has it yet.
        pin_s: seconds until its own pin ends; infinite without a TTL, and 0 without such a pin.
    """

    index: int
    key: bytes
    reason: MissReason | None
    size_bytes: int = 0
    parts: int = 0
    group: int = 0
    age_s: float = 0.0
    idle_s: float = 0.0
    lease_s: float = 0.0
    pinned: bool = False
    digest: int = 0
    zones: tuple[str, ...] = ()
    version: int = 0
    staleness_s: float = 0.0
    single_copy: bool = False
    pin_s: float = 0.0


@dataclass(frozen=True, slots=True)
class NamedValue:
    """A named value.

    Attributes:
        name: its name.
        value: its bytes.
        version: increases with every write to the name.
        staleness_s: upper bound on staleness in seconds; 0.0 for a linearizable read.
    """

    name: str
    value: bytes
    version: int
    staleness_s: float = 0.0


@dataclass(frozen=True, slots=True)
class NamedWrite:
    """Result of writing or deleting a named value.

    Attributes:
        applied: False if the condition did not hold.
        version: the version written, or else the current one; 0 if the value does not exist.
    """

    applied: bool
    version: int


@dataclass(frozen=True, slots=True)
class NamedEntry:
    """Name, version and size of a named value, without its bytes."""

    name: str
    version: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class NamedChange:
    """A change to a named value.

    Attributes:
        name: its name; empty if changes were missed.
        version: the version written; 0 if the value was deleted or expired.
        size_bytes: size of the value.
    """

    name: str
    version: int
    size_bytes: int

    @property
    def missed(self) -> bool:
        """Whether changes were lost, so that the watcher must `list` to resynchronize."""
        return not self.name


class SharedLeases:
    """A view's leases on one node's shared memory. They expire at the monotonic time `until`."""

    def __init__(
        self,
        shared: SharedMemory,
        leases: Sequence[ViewLease],
        until: float,
        end: Callable[[], None],
    ) -> None:
        self.until = until
        shared.viewed_until = max(shared.viewed_until, until)
        self._shared = shared
        self._leases = tuple(leases)
        self._release: Callable[[], None] | None = end
        self._pid = os.getpid()

    @property
    def valid(self) -> bool:
        """Whether all leases are still held."""
        if self._release is None or time.monotonic() >= self.until:
            return False
        return self._shared.valid(self._leases)

    def release(self) -> None:
        """Release the leases. Idempotent, and a no-op in a forked child, which has none."""
        end, self._release = self._release, None
        if end is not None and os.getpid() == self._pid:
            end()


class KvView:
    """Read-only, zero-copy view of the contiguous prefix of a hit; falsy if it is empty.

    Without shared memory the blocks are private copies, which stay valid until the view is closed.
    Use it as a context manager, or call `close`. Do not use the arrays afterwards or once `valid`
    is False, because the node may reuse the memory. Results computed from them are trustworthy only
    if `check()` passes after the last read; leaving the `with` block checks too. If the node
    stops, `valid` becomes False and the arrays read as zeros.

    Attributes:
        tokens: length of the prefix.
        reason: why it is shorter than the hit; None if it is complete.
        blocks: one array [layers, 2, kv_heads, block_tokens, head_size] per block, of the
            fingerprint's element type (bfloat16 as uint16, float8 as uint8); a byte array for
            opaque blocks.
        shared: whether the blocks are in shared memory.
        until: when the shortest lease expires, by `time.monotonic()`.
    """

    def __init__(
        self,
        tokens: int,
        reason: MissReason | None,
        blocks: Sequence[Array],
        loans: Sequence[SharedLeases] = (),
    ) -> None:
        self.tokens = tokens
        self.reason = reason
        self.blocks = tuple(blocks)
        self.shared = bool(loans)
        self.until = min([lease.until for lease in loans], default=float("inf"))
        self._leases = tuple(loans)
        self._closed = False

    def __bool__(self) -> bool:
        return self.tokens > 0

    def __repr__(self) -> str:
        reason = self.reason.name if self.reason else None
        return f"KvView(tokens={self.tokens}, shared={self.shared}, reason={reason})"

    @property
    def valid(self) -> bool:
        """Whether the view is open and all its leases are still held."""
        if self._closed:
            return False
        for lease in self._leases:  # noqa: SIM110  # faster than `all` with a generator
            if not lease.valid:
                return False
        return True

    def check(self) -> None:
        """Confirm that everything read from the view so far was valid.

        Raises:
            LeaseExpiredError: a lease ended or the view is closed, so the reads may be corrupt.
        """
        if not self.valid:
            raise LeaseExpiredError(
                "the view is closed" if self._closed else "the lease of the view has expired",
                field="view",
                hint="discard what was read and request a new view",
            )

    def close(self) -> None:
        """Release the leases. Idempotent."""
        self._closed = True
        for lease in self._leases:
            lease.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                self.check()
        finally:
            self.close()


class Pinned(int):
    """The result of a pin. As an integer, it is the number of blocks or tokens pinned.

    Attributes:
        single_copy: always 0, because a pin is on a member's disk or else refused.
    """

    single_copy: int = 0


class Deletion(int):
    """The result of a deletion. As an integer, it is the number of KV blocks deleted.

    Attributes:
        values: the tool results, semantic entries and image features deleted.
        unconfirmed: nodes that did not confirm and may still hold data. Repeat the call until
            this has no members. Host nodes apply the deletion by themselves.
        recorded: the deleted blocks, and the evicted ones that a conversation still listed. If
            this and `values` are 0, nothing was erased.
        kept: the user's blocks that stay, because they are shared.
    """

    values: int
    unconfirmed: tuple[str, ...]
    recorded: int
    kept: int

    def __new__(
        cls,
        blocks: int,
        values: int = 0,
        unconfirmed: Iterable[str] = (),
        recorded: int = 0,
        kept: int = 0,
    ) -> Self:
        """Return `blocks` with the others as attributes."""
        deletion = super().__new__(cls, blocks)
        deletion.values, deletion.unconfirmed = values, tuple(sorted(unconfirmed))
        deletion.recorded, deletion.kept = recorded, kept
        return deletion

    def __repr__(self) -> str:
        return f"Deletion({self}, values={self.values}, unconfirmed={self.unconfirmed})"

    def __str__(self) -> str:
        return str(int(self))
