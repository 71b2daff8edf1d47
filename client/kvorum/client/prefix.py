"""PrefixMerge: the longest prefix that several nodes' answers add up to. Pure.

A hit that one zone knows counts whatever the others say or fail to say. What is missing decides
which nodes are worth asking or waiting for: only those that should hold the first missing block.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.client.results import NodeLease
from kvorum.core.miss_reason import MissReason

if TYPE_CHECKING:
    from kvorum.client.bulk.located import Located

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


class Seen(NamedTuple):
    """What one node says about one block; `miss` is None if it holds the block."""

    miss: MissReason | None
    group: int = 0
    size_bytes: int = 0
    parts: int = 0
    zones: tuple[str, ...] = ()


_UNSAID: Final = Seen(None)


class LookupAnswer(NamedTuple):
    """What one node says about a prompt.

    Attributes:
        blocks: one entry for each key of the request, None where the node is not responsible.
        lease: its promise for the blocks that are present; None without one.
        transport: how the answer came; see `kvorum.client.settings.Transport`.
        staleness_s: seconds that it may be old.
        located: where all blocks lie, if the node shares its memory and has them all.
        present: after `RETAIN`, the number of blocks that were retained.
    """

    blocks: Sequence[Seen | None]
    lease: NodeLease | None
    transport: str
    staleness_s: float = 0.0
    located: Located | None = None
    present: int = 0


class Found(NamedTuple):
    """A block of the prefix: what it is, and the nodes that hold this group, nearest first."""

    seen: Seen
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive blocks with the same replicas, nearest first."""

    begin: int
    end: int
    replicas: tuple[str, ...]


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
