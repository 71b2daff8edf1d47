"""What lookups, fetches and stores answer.

What calls about named values return.

KvView: the blocks of a hit where they lie, in memory that the node shares; nothing is copied.

A view is good for as long as its leases are. Who reads it looks afterwards whether it still was:
`check()` raises if not, and leaving the `with` statement checks, too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, make_dataclass
from functools import cached_property
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.client.transport.bulk.shm import Located, SharedMemory
from kvorum.core.errors import KvorumError, LeaseExpiredError
from kvorum.core.miss_reason import MissReason, WireEnum
from kvorum.v1.bulk import ViewLease


class NodeLease(NamedTuple):
    """One node's promise to keep the blocks of a hit.

    Attributes:
        node: name of the node.
        expires_unix_ms: end of the promise by the node's clock.
        duration_ms: milliseconds for which it was granted.
        incarnation: birth number of the node that granted it.
    """

    node: str
    expires_unix_ms: int
    duration_ms: int
    incarnation: int


class LocatedBlock(NamedTuple):
    """One block of a hit, and where it is.

    Attributes:
        index: position in the prompt's chain, from 0.
        key: the block key, 64 bytes.
        slot: slot of its segment.
        group: which group of parts was found; a fetch reads this one or nothing. On the strong tier
            it is the version.
        size_bytes: bytes of all parts together.
        parts: parts of the block.
        nodes: names of the nodes that said that they hold it, nearest first.
    """

    index: int  # type: ignore[assignment]  # nobody searches in a block
    key: bytes
    slot: int
    group: int
    size_bytes: int
    parts: int
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Hit:
    """The longest prefix of a prompt that the cluster holds; falsy if it holds none.

    A hit can be pickled and used by any process that has a client for the same namespace and
    fingerprint; ranks that share one hit are sure to read parts of the same groups.

    Attributes:
        tokens: tokens of the prefix; a multiple of the block size, 0 for a miss.
        blocks: the blocks of the prefix, in order.
        reason: why the next full block is missing; None if every full block was found.
        lease_until: when the shortest lease ends, on the clock of `time.monotonic()`; None if no
            lease was asked for or granted.
        namespace: name of the namespace.
        fingerprint_digest: SHA3-512 of the fingerprint under which the blocks were found.
        leases: the promises of the nodes.
        transports: how the answers came: "grpc", "tcp", "unix" or "shm", without repetition.
        consistency: of the strong tier: how it was found, and how a fetch of it reads.
        staleness_s: seconds that it may be old; 0.0 unless the consistency is "replica".
        zones: of the strong tier: for each block the zones that hold its bytes; nodes of the others
            answer for it, too.
        located: where the blocks lie in memory that a node on this machine shares; None elsewhere.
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
    located: Located | None = field(default=None, compare=False, repr=False)

    def __bool__(self) -> bool:
        return self.tokens > 0


_Draft: Final = make_dataclass("_Draft", [(one.name, one.type) for one in fields(Hit)], slots=True)


def found_hit(  # noqa: PLR0913, PLR0917  # what differs between hits that found all
    tokens: int,
    blocks: tuple[LocatedBlock, ...],
    lease_until: float | None,
    namespace: str,
    fingerprint_digest: bytes,
    leases: tuple[NodeLease, ...],
    transports: tuple[str, ...],
    located: Located | None,
) -> Hit:
    """Return a `Hit` of the eventual tier that found every full block.

    A frozen object sets its fields one call each, which takes 2 us: as long as the kernel takes to
    send the question. So its fields are set while it is a draft, and it is frozen afterwards.
    """
    draft: Any = _Draft(
        tokens,
        blocks,
        None,
        lease_until,
        namespace,
        fingerprint_digest,
        leases,
        transports,
        "",
        0.0,
        (),
        located,
    )
    draft.__class__ = Hit
    hit: Hit = draft
    return hit


@dataclass(slots=True)
class FetchOutcome:
    """What a fetch came to, as the client counts it; its caller gets a `Fetched`.

    Attributes:
        blocks: blocks from the first that arrived intact.
        reason: why the next one did not; None if all arrived.
        bytes_by_zone: payload bytes that came from each zone.
        errors: errors of whole calls.
        received: positions of all blocks that arrived intact.
        bytes_by_transport: payload bytes that came each way.
        tried: nodes that were asked in vain, to be asked again after the others.
        nodes: which node brought each block, if several were asked.
        spoiled: nodes that are not asked again for a block, because theirs does not decode.
    """

    blocks: int
    reason: MissReason | None
    bytes_by_zone: Mapping[str, int]
    errors: list[KvorumError] = field(default_factory=list)
    received: frozenset[int] = frozenset()
    bytes_by_transport: Mapping[str, int] = field(default_factory=dict)
    tried: frozenset[str] = frozenset()
    nodes: Mapping[int, str] = field(default_factory=dict)
    spoiled: dict[int, set[str]] = field(default_factory=dict)

    def sender(self, position: int) -> str:
        """Return the node that brought a block that arrived."""
        return self.nodes.get(position) or next(iter(self.tried), "")


class Fetched:
    """The contiguous prefix of a hit that arrived intact and in time; falsy if nothing did.

    With `into=` the bytes are in the caller's memory, and what lies between `tokens` and the
    tokens of the hit there is zero.

    Attributes:
        tokens: tokens of the prefix that arrived.
        reason: why it ends before the hit does; None if all of the hit arrived.
        bytes_by_zone: payload bytes that came from each zone, those thrown away included.
        bytes_by_transport: the same by the way they came: "grpc", "tcp", "unix" or "shm".
    """

    def __init__(self, tokens: int, outcome: FetchOutcome, destination: Destination) -> None:
        self.tokens = tokens
        self.reason = outcome.reason
        self.bytes_by_zone = dict(outcome.bytes_by_zone)
        self.bytes_by_transport = dict(outcome.bytes_by_transport)
        self._destination = destination
        self._blocks = outcome.blocks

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
    """What became of one block of a store; numbers equal `kvorum.v1.PutOutcome`."""

    STORED = 1
    """Stored and visible."""
    ALREADY_STORED = 2
    """A group was there already and stays; a success."""
    STAGED = 3
    """Held until the other ranks' parts arrive, for at most 30 s."""
    REFUSED = 4
    """Not stored; the block's error says why."""


class StoredBlock(NamedTuple):
    """The result of one block of a store.

    Attributes:
        index: position in the prompt's chain, from 0.
        outcome: what became of it.
        error: why it was refused; None otherwise.
        group: which group is stored now; 0 if none, or if parts are missing.
        zones: zones that are known to hold it.
        replicas: zones that are to hold it.
        version: on the strong tier, the version that was written or, if it was not stored, is there
            instead; 0 on the eventual one.
    """

    index: int  # type: ignore[assignment]  # nobody searches in a result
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
        """Blocks that were there already."""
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
        """Why blocks were refused; errors that say the same are listed once."""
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
    """What one block is, as its nearest replica says.

    Attributes:
        index: position in the prompt's chain, from 0.
        key: the block key, 64 bytes.
        reason: why it is missing; None if at least one replica holds it.
        size_bytes: bytes of all parts together.
        parts: parts of the block.
        group: which group is stored.
        age_s: seconds since it was stored.
        idle_s: seconds since it was last used.
        lease_s: seconds for which a lease holds it; 0 if none does.
        pinned: whether it, or a block that continues it, is pinned.
        digest: CRC-32C over the frame checksums of all parts.
        zones: zones whose replica holds it, nearest first.
        version: on the strong tier; 0 on the eventual one.
        staleness_s: seconds that this may be old; 0.0 unless a replica was asked for it.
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


@dataclass(frozen=True, slots=True)
class NamedValue:
    """A value.

    Attributes:
        name: its name.
        value: its bytes.
        version: of this value; any later write of the name has a greater one.
        staleness_s: seconds by which it may be out of date; 0.0 for a linearizable read.
    """

    name: str
    value: bytes
    version: int
    staleness_s: float = 0.0


@dataclass(frozen=True, slots=True)
class NamedWrite:
    """What became of a write or a deletion.

    Attributes:
        applied: whether it took effect; if not, its condition did not hold.
        version: of what was written; or else of what is there, 0 for nothing.
    """

    applied: bool
    version: int


@dataclass(frozen=True, slots=True)
class NamedEntry:
    """A value without its bytes: its name, version and size in bytes."""

    name: str
    version: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class NamedChange:
    """A change of a value.

    Attributes:
        name: its name; empty if changes were missed, so that the watcher has to list.
        version: that was written; 0 if the value is gone.
        size_bytes: of the value.
    """

    name: str
    version: int
    size_bytes: int

    @property
    def missed(self) -> bool:
        """Whether more happened than the cluster remembers: list, and go on."""
        return not self.name


class Loan:
    """Leases of one node's shared memory; they end with `end`, or when the node ends them.

    Args:
        shared: the memory.
        leases: the slots of the board.
        until: when the leases end by themselves, in seconds of the monotonic clock.
        end: tells the node that the views are over.
    """

    def __init__(
        self,
        shared: SharedMemory,
        leases: Sequence[ViewLease],
        until: float,
        end: Callable[[], None],
    ) -> None:
        self.until = until
        self._shared = shared
        self._leases = tuple(leases)
        self._end: Callable[[], None] | None = end
        self._pid = os.getpid()

    @property
    def valid(self) -> bool:
        """Whether all leases hold, and their time is not over."""
        if self._end is None or time.monotonic() >= self.until:
            return False
        return self._shared.valid(self._leases)

    def end(self) -> None:
        """Give the memory back; it may be called again.

        A forked child has nothing to give back: the leases, and the connection, are its parent's.
        """
        end, self._end = self._end, None
        if end is not None and os.getpid() == self._pid:
            end()


class KvView:
    """The contiguous prefix of a hit, read-only, where it lies; falsy if there is nothing.

    Where the node's memory cannot be shared, the blocks are copies of the client's own: such a view
    is valid for ever, and `shared` says so.

    Use it as a context manager, or call `close`. Arrays must not be used afterwards, nor once
    `valid` is False: the memory may then hold other bytes. What was computed from them counts only
    if `check()` passes after the last read.

    Attributes:
        tokens: tokens of the prefix.
        reason: why it ends before the hit does; None if it is whole.
        blocks: the bytes of each block, in order: an array [layers, 2, kv_heads, block_tokens,
            head_size] in the fingerprint's element type, with bfloat16 as uint16 and float8 as
            uint8, or one of bytes for opaque blocks.
        shared: whether the blocks lie in shared memory.
        until: when the shortest lease ends by itself, on the clock of `time.monotonic()`.
    """

    def __init__(
        self,
        tokens: int,
        reason: MissReason | None,
        blocks: Sequence[Array],
        loans: Sequence[Loan] = (),
    ) -> None:
        self.tokens = tokens
        self.reason = reason
        self.blocks = tuple(blocks)
        self.shared = bool(loans)
        self.until = min([loan.until for loan in loans], default=float("inf"))
        self._loans = tuple(loans)
        self._closed = False

    def __bool__(self) -> bool:
        return self.tokens > 0

    def __repr__(self) -> str:
        reason = self.reason.name if self.reason else None
        return f"KvView(tokens={self.tokens}, shared={self.shared}, reason={reason})"

    @property
    def valid(self) -> bool:
        """Whether the blocks are still what the view was made of."""
        if self._closed:
            return False
        for loan in self._loans:  # noqa: SIM110  # `all` takes as long as all it asks for
            if not loan.valid:
                return False
        return True

    def check(self) -> None:
        """Check that all that was read so far was what the view was made of.

        Raises:
            LeaseExpiredError: a lease has ended; some of it may have been other bytes.
        """
        if not self.valid:
            raise LeaseExpiredError(
                "the view is closed" if self._closed else "the lease of the view has ended",
                field="view",
                limit="the lease that the node granted",
            )

    def close(self) -> None:
        """Give the memory back to the node; it may be called again."""
        self._closed = True
        for loan in self._loans:
            loan.end()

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
