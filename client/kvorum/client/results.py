"""What lookups, fetches and stores answer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, make_dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum.client.destinations import Destination
from kvorum.client.tensors import Array
from kvorum.core.errors import KvorumError
from kvorum.core.miss_reason import MissReason, WireEnum

if TYPE_CHECKING:
    from kvorum.client.bulk.located import Located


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
