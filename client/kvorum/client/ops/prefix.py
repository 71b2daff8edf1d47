"""Merges lookup responses into the longest prefix and builds the `Hit`. Does no I/O.

A block counts if any replica reports it. Only the replicas of the first missing block are worth
querying or waiting for.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.metadata import ClusterMetadata
from kvorum.client.results import Hit, LocatedBlock, NodeLease, full_hit
from kvorum.client.transport.bulk.lookup import RawLookupResponse
from kvorum.client.transport.lookup_messages import BlockInfo, Span
from kvorum.core.keys import Chain, slot_of
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member

REASON_PRIORITY: Final = (
    MissReason.DENIED,
    MissReason.FINGERPRINT,
    MissReason.INVALIDATED,
    MissReason.EXPIRED,
    MissReason.EVICTED,
    MissReason.CHECKSUM,
    MissReason.OFFLOADED,
    MissReason.STALE_EPOCH,
    MissReason.TIMEOUT,
    MissReason.NEVER_STORED,
    MissReason.NODE_DOWN,
)
"""When replicas disagree on the miss reason, the earliest of these wins."""


_NOT_REPORTED: Final = BlockInfo(None)
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor, which dominates long lookups


class PrefixBlock(NamedTuple):
    """A block of the prefix and the nodes that hold its part group, nearest first."""

    info: BlockInfo
    nodes: tuple[str, ...]


class PrefixMerge:
    """Accumulates responses in `found`. `spans` cover the prompt in order, without gaps.

    While `expected` has nodes, responses are only kept. They are merged with the last of those, so
    that a block's nodes are in the order of its span instead of that of the responses.
    """

    def __init__(self, spans: Sequence[Span]) -> None:
        self.found: list[PrefixBlock] = []
        self.expected: set[str] = set()
        self._spans = spans
        self._count = spans[-1].end if spans else 0
        self._at = 0  # span of the first missing block
        self._responses: dict[str, Sequence[BlockInfo | None]] = {}
        self._failures: dict[str, MissReason] = {}

    @property
    def complete(self) -> bool:
        """Whether every block was found."""
        return len(self.found) == self._count

    def add(self, node: str, blocks: Sequence[BlockInfo | None]) -> None:
        """Add a response with one entry per block; None where the node is not a replica."""
        self._responses[node] = blocks
        self.expected.discard(node)
        if not self.expected:
            self._advance()

    def add_partial(self, node: str, blocks: Sequence[BlockInfo | None]) -> None:
        """Add a response that covers only the spans that the node is a replica of."""
        spread: list[BlockInfo | None] = []
        at = 0
        for span in self._spans:
            size = span.end - span.begin
            if node not in span.replicas:
                spread += [None] * size
                continue
            spread += blocks[at : at + size]
            at += size
            if at > len(blocks):
                break
        self.add(node, spread)

    def fail(self, node: str, reason: MissReason) -> None:
        """Record that a node failed."""
        self._failures[node] = reason

    def first_choices(self) -> list[str]:
        """Return the first replica of each span that has not failed, without duplicates."""
        nearest: dict[str, None] = {}
        for span in self._spans:
            alive = (node for node in span.replicas if node not in self._failures)
            nearest.update(dict.fromkeys(islice(alive, 1)))
        return list(nearest)

    def untried(self, queried: Collection[str]) -> list[str]:
        """Return the replicas of the first missing block that were not queried yet."""
        if self.complete:
            return []
        replicas = self._wanted()
        untried = [node for node in replicas if node not in queried and node not in self._failures]
        if replicas[0] == self._spans[self._at].cache and untried == list(replicas[1:]):
            return untried[:1]  # after a cache, the nearest replica is a first choice
        return untried

    def lacks_first_choice(self, queried: Collection[str]) -> bool:
        """Return whether at most a cache was queried for the first missing block."""
        span = self._spans[self._at]
        return all(node == span.cache or node not in queried for node in span.replicas)

    def needs_failover(self) -> bool:
        """Return whether a replica of the first missing block has responded or failed."""
        if self.complete:
            return False
        known = self._responses.keys() | self._failures.keys()
        return not known.isdisjoint(self._wanted())

    def awaited(self, pending: Collection[str]) -> list[str]:
        """Return the pending nodes that may hold the first missing block."""
        if self.complete:
            return []
        return [node for node in self._wanted() if node in pending]

    def _wanted(self) -> Sequence[str]:
        """Return the nodes whose response may improve an incomplete result."""
        return self._spans[self._at].replicas

    def reason(self) -> MissReason | None:
        """Return why the first missing block is missing; None if every block was found."""
        if self.complete:
            return None
        index, span = self._first_missing(), self._spans[self._at]
        replicas = [node for node in span.replicas if node != span.cache]
        reasons = {self._failures[node] for node in replicas if node in self._failures}
        for node, blocks in self._responses.items():
            info = blocks[index] if index < len(blocks) else _NOT_REPORTED
            if info is not None and info.miss is not None and node != span.cache:
                reasons.add(info.miss)
            elif info is None and node in replicas:  # the node has a newer map
                reasons.add(MissReason.STALE_EPOCH)
        return next(
            (reason for reason in REASON_PRIORITY if reason in reasons), MissReason.NODE_DOWN
        )

    def _first_missing(self) -> int:
        return len(self.found)

    def _advance(self) -> None:
        while not self.complete:
            span = self._spans[self._at]
            self._extend(span)
            if len(self.found) < span.end:
                return
            self._at += 1

    def _extend(self, span: Span) -> None:
        """Append the blocks of a span up to the first that no node holds."""
        order = [node for node in span.replicas if node in self._responses]
        responses = [(node, self._responses[node]) for node in order]
        rest = [blocks[len(self.found) : span.end] for _, blocks in responses]
        if rest and rest.count(rest[0]) == len(rest):  # the replicas agree
            holders = tuple(order)
            for info in rest[0]:
                if info is None or info.miss is not None:
                    return
                self.found.append(tuple.__new__(PrefixBlock, (info, holders)))
        for index in range(len(self.found), span.end):
            best: BlockInfo | None = None
            nodes: list[str] = []
            for node, blocks in responses:
                info = blocks[index] if index < len(blocks) else None
                if info is None or info.miss is not None:
                    continue
                best = best or info
                if info == best:
                    nodes.append(node)
            if best is None:
                return
            self.found.append(PrefixBlock(best, tuple(nodes)))


class IndependentMerge(PrefixMerge):
    """Accumulates responses for independent blocks, one per span: a miss ends nothing."""

    def __init__(self, spans: Sequence[Span]) -> None:
        super().__init__(spans)
        self._missing = list(range(len(spans)))
        self._present: dict[int, PrefixBlock] = {}

    @property
    def complete(self) -> bool:
        """Whether every block was found."""
        return not self._missing

    def add(self, node: str, blocks: Sequence[BlockInfo | None]) -> None:
        """Add a response with one entry per block; None where the node is not a replica."""
        self._responses[node] = blocks
        for index, info in enumerate(blocks):
            if info is not None and info.miss is None:
                self._present.setdefault(index, PrefixBlock(info, (node,)))
        self._missing = [index for index in self._missing if index not in self._present]
        self._at = self._missing[0] if self._missing else 0

    def _wanted(self) -> Sequence[str]:
        return list({node: None for at in self._missing for node in self._spans[at].replicas})

    def _first_missing(self) -> int:
        return self._at

    def hit(self, meta: ClusterMetadata, chain: Chain, transports: tuple[str, ...]) -> Hit:
        """Return the blocks that were found, whose indices may have gaps."""
        keys = chain.keys
        blocks = tuple(
            LocatedBlock(at, keys[at], slot_of(keys[at]), group, size_bytes, parts, nodes)
            for at, ((_, group, size_bytes, parts, _), nodes) in sorted(self._present.items())
        )
        tokens, digest = len(blocks) * chain.block_tokens, meta.fingerprint_digest
        return Hit(tokens, blocks, self.reason(), None, meta.namespace, digest, (), transports)


def make_hit(
    meta: ClusterMetadata,
    chain: Chain,
    merge: PrefixMerge,
    leases: Sequence[tuple[float, NodeLease]],
    transports: tuple[str, ...],
    located: ShmLocations | None = None,
) -> Hit:
    """Build the hit from merged responses. Each lease comes with the time of its request."""
    usable = _usable(meta, merge.found)
    reason = merge.reason() if usable == len(merge.found) else MissReason.FINGERPRINT
    slots = chain.slots()
    keys = chain.keys
    blocks = tuple(
        [
            _NEW(LocatedBlock, (index, keys[index], slots[index], group, size_bytes, parts, nodes))
            for index, ((_, group, size_bytes, parts, _), nodes) in enumerate(merge.found[:usable])
        ]
    )
    holders = {node for nodes in {block.nodes for block in blocks} for node in nodes}
    kept = [(sent_at, lease) for sent_at, lease in leases if lease.node in holders]
    return Hit(
        len(blocks) * chain.block_tokens,
        blocks,
        reason,
        min([sent_at + lease.duration_ms / 1000 for sent_at, lease in kept], default=None),
        meta.namespace,
        meta.fingerprint_digest,
        tuple([lease for _, lease in kept]),
        transports,
        located=located if located is not None and len(located) == len(blocks) else None,
    )


def single_node_hit(
    meta: ClusterMetadata, chain: Chain, member: Member, response: RawLookupResponse, sent_at: float
) -> Hit | None:
    """Fast path: build the hit of a one-segment prompt; None unless `member` has every block."""
    sizes, parts = meta.block_sizes, meta.fingerprint.parts
    nodes, keys = (member.name,), chain.keys
    slot, index, blocks = slot_of(keys[0]), 0, []
    found, incarnation, transport, shared = response
    _, lease_ms, expires, states, places = found
    for miss, _, count, size_bytes, group in states:
        if miss or count != parts or not group or size_bytes not in sizes:
            return None
        values = (index, keys[index], slot, group, size_bytes, count, nodes)
        blocks.append(_NEW(LocatedBlock, values))
        index += 1  # cheaper than `enumerate` for a lookup of one block
    leases: tuple[NodeLease, ...] = ()
    until = None
    if lease_ms:
        leases = (NodeLease(member.name, expires, lease_ms, incarnation),)
        until = sent_at + lease_ms / 1000
    return full_hit(
        index * chain.block_tokens,
        tuple(blocks),
        until,
        meta.namespace,
        meta.fingerprint_digest,
        leases,
        (transport,),
        ShmLocations(shared, places, index) if places and shared is not None else None,
    )


def _usable(meta: ClusterMetadata, found: Collection[PrefixBlock]) -> int:
    """Return how many leading blocks match the fingerprint's part count and sizes."""
    sizes, parts = meta.block_sizes, meta.fingerprint.parts
    for index, (info, _) in enumerate(found):
        if not fits(info, sizes, parts):
            return index
    return len(found)


def fits(info: BlockInfo, sizes: range, parts: int) -> bool:
    """Return whether a present block has a valid size, part count and group."""
    return info.size_bytes in sizes and info.parts == parts and bool(info.group)
