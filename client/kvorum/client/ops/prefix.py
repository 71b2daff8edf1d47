"""PrefixMerge: the longest prefix that several nodes' answers add up to. Pure.

A hit that one zone knows counts whatever the others say or fail to say. What is missing decides
which nodes are worth asking or waiting for: only those that should hold the first missing block.

Hits: what a lookup found, as its caller gets it. Pure.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvorum.client.cluster.metadata import View
from kvorum.client.results import Hit, LocatedBlock, NodeLease, found_hit
from kvorum.client.transport.bulk.exchange import Told
from kvorum.client.transport.bulk.shm import Located
from kvorum.client.transport.messages import Seen, Span
from kvorum.core.keys import Chain, slot_of
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member

_TELLING: Final = (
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
"""If replicas give different reasons, the first of these holds."""


_UNSAID: Final = Seen(None)
_NEW: Final = tuple.__new__  # a block each, and most of what a lookup of many costs


class Found(NamedTuple):
    """A block of the prefix: what it is, and the nodes that hold this group, nearest first."""

    seen: Seen
    nodes: tuple[str, ...]


class PrefixMerge:
    """Adds answers up.

    Attributes:
        found: the blocks of the prefix so far.

    Args:
        spans: all blocks of the prompt, in order and without a gap.
    """

    def __init__(self, spans: Sequence[Span]) -> None:
        self.found: list[Found] = []
        self._spans = spans
        self._count = spans[-1].end if spans else 0
        self._at = 0  # span of the first missing block
        self._answers: dict[str, Sequence[Seen | None]] = {}
        self._failures: dict[str, MissReason] = {}

    @property
    def complete(self) -> bool:
        """Whether every block was found."""
        return len(self.found) == self._count

    def answer(self, node: str, blocks: Sequence[Seen | None]) -> None:
        """Take a node's answer: one entry for each block, None where it is not responsible."""
        self._answers[node] = blocks
        self._advance()

    def answer_own(self, node: str, blocks: Sequence[Seen | None]) -> None:
        """Take a node's answer about only those spans that it is a replica of."""
        spread: list[Seen | None] = []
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
        self.answer(node, spread)

    def fail(self, node: str, reason: MissReason) -> None:
        """Take note that a node gave no answer."""
        self._failures[node] = reason

    def first(self) -> list[str]:
        """Return the nearest replica of every span that did not fail, without repetition."""
        nearest: dict[str, None] = {}
        for span in self._spans:
            alive = (node for node in span.replicas if node not in self._failures)
            nearest.update(dict.fromkeys(islice(alive, 1)))
        return list(nearest)

    def wanted(self, asked: Collection[str]) -> list[str]:
        """Return the replicas of the first missing block that were not asked yet."""
        if self.complete:
            return []
        replicas = self._spans[self._at].replicas
        return [node for node in replicas if node not in asked and node not in self._failures]

    def short(self) -> bool:
        """Return whether a replica of the first missing block has answered or failed."""
        if self.complete:
            return False
        known = self._answers.keys() | self._failures.keys()
        return not known.isdisjoint(self._spans[self._at].replicas)

    def hopes(self, pending: Collection[str]) -> list[str]:
        """Return those of `pending` that may still hold the first missing block."""
        if self.complete:
            return []
        return [node for node in self._spans[self._at].replicas if node in pending]

    def reason(self) -> MissReason | None:
        """Return why the first missing block is missing; None if every block was found."""
        if self.complete:
            return None
        index = len(self.found)
        replicas = self._spans[self._at].replicas
        reasons = {self._failures[node] for node in replicas if node in self._failures}
        for node, blocks in self._answers.items():
            seen = blocks[index] if index < len(blocks) else _UNSAID
            if seen is not None and seen.miss is not None:
                reasons.add(seen.miss)
            elif seen is None and node in replicas:  # by its own, newer map it is none
                reasons.add(MissReason.STALE_EPOCH)
        return next((reason for reason in _TELLING if reason in reasons), MissReason.NODE_DOWN)

    def _advance(self) -> None:
        while not self.complete:
            span = self._spans[self._at]
            self._extend(span)
            if len(self.found) < span.end:
                return
            self._at += 1

    def _extend(self, span: Span) -> None:
        """Append the blocks of a span up to the first that no node holds."""
        order = [node for node in span.replicas if node in self._answers]
        answers = [(node, self._answers[node]) for node in order]
        rest = [blocks[len(self.found) : span.end] for _, blocks in answers]
        if rest and rest.count(rest[0]) == len(rest):  # the replicas agree
            holders = tuple(order)
            for seen in rest[0]:
                if seen is None or seen.miss is not None:
                    return
                self.found.append(tuple.__new__(Found, (seen, holders)))
        for index in range(len(self.found), span.end):
            best: Seen | None = None
            nodes: list[str] = []
            for node, blocks in answers:
                seen = blocks[index] if index < len(blocks) else None
                if seen is None or seen.miss is not None:
                    continue
                best = best or seen
                if seen == best:
                    nodes.append(node)
            if best is None:
                return
            self.found.append(Found(best, tuple(nodes)))


def make_hit(
    view: View,
    chain: Chain,
    merge: PrefixMerge,
    leases: Sequence[tuple[float, NodeLease]],
    transports: tuple[str, ...],
    located: Located | None = None,
) -> Hit:
    """Return the hit that the answers add up to.

    Args:
        view: what is known of the cluster.
        chain: keys of the prompt.
        merge: the answers.
        leases: the nodes' promises, each with the time at which it was asked for.
        transports: how the answers came.
        located: where all blocks lie, if a single node answered.
    """
    usable = _usable(view, merge.found)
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
    kept = [(asked, lease) for asked, lease in leases if lease.node in holders]
    return Hit(
        len(blocks) * chain.block_tokens,
        blocks,
        reason,
        min([asked + lease.duration_ms / 1000 for asked, lease in kept], default=None),
        view.namespace,
        view.fingerprint_digest,
        tuple([lease for _, lease in kept]),
        transports,
        located=located if located is not None and len(located) == len(blocks) else None,
    )


def whole_hit(view: View, chain: Chain, member: Member, told: Told, asked: float) -> Hit | None:
    """Return the hit of a prompt of one segment whose blocks one node all has; None if it has not.

    Args:
        view: what is known of the cluster.
        chain: keys of the prompt.
        member: the node.
        told: what it told.
        asked: when it was asked, in seconds of the monotonic clock.
    """
    sizes, parts, shard = view.block_sizes, view.fingerprint.parts, member.shard
    nodes, keys = (member.name,), chain.keys
    slot, index, blocks = slot_of(keys[0]), 0, []
    found, incarnation, transport, shared = told
    _, lease_ms, expires, states, places = found
    for miss, at, count, size_bytes, group in states:
        if miss or at != shard or count != parts or not group or size_bytes not in sizes:
            return None
        values = (index, keys[index], slot, group, size_bytes, count, nodes)
        blocks.append(_NEW(LocatedBlock, values))
        index += 1  # a lookup of one block is worth not making an iterator for
    leases: tuple[NodeLease, ...] = ()
    until = None
    if lease_ms:
        leases = (NodeLease(member.name, expires, lease_ms, incarnation),)
        until = asked + lease_ms / 1000
    return found_hit(
        index * chain.block_tokens,
        tuple(blocks),
        until,
        view.namespace,
        view.fingerprint_digest,
        leases,
        (transport,),
        Located(shared, places, index) if places and shared is not None else None,
    )


def _usable(view: View, found: Collection[Found]) -> int:
    """Return how many blocks from the first have the parts and sizes that the fingerprint says."""
    sizes, parts = view.block_sizes, view.fingerprint.parts
    for index, (seen, _) in enumerate(found):
        if not fits(seen, sizes, parts):
            return index
    return len(found)


def fits(seen: Seen, sizes: range, parts: int) -> bool:
    """Return whether a block that is present has the bytes and parts that it must have."""
    return seen.size_bytes in sizes and seen.parts == parts and bool(seen.group)
