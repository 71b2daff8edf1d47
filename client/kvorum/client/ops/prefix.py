"""Merges lookup responses into the longest prefix. Does no I/O.

A block counts if any replica reports it. Only the replicas of the first missing block are worth
querying or waiting for. States stay packed until `locate_blocks` turns a run of them into blocks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvorum.client.transport.errors import parse_miss_reason
from kvorum.client.transport.lookup_messages import Span
from kvorum.client.types.results import ColdBlock, LocatedBlock
from kvorum.core.keys import slot_of
from kvorum.core.lookups.block_states import COLD_FLAGS, STATE, STATE_BYTES, with_cold_flags
from kvorum.core.lookups.loss import RECORDED, Loss
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.native import accelerated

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

_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


@accelerated(LocatedBlock, ColdBlock)
def locate_blocks(
    keys: tuple[bytes, ...],
    states: bytes,
    first: int,
    slot: int,
    nodes: tuple[str, ...],
    shape: tuple[int, int, int],
) -> tuple[LocatedBlock, ...]:
    """Return the blocks from index `first` on, up to one that is missing or not of `shape`.

    `shape` is `ClusterMetadata.block_shape`.
    """
    wanted_parts, size_min, size_max = shape
    blocks, is_cold = [], states[COLD_FLAGS]
    for index, (miss, _, parts, size, group) in enumerate(STATE.iter_unpack(states), first):
        if miss or parts != wanted_parts or not group or not size_min <= size <= size_max:
            break
        kind = ColdBlock if is_cold[index - first] else LocatedBlock
        blocks.append(kind(index, keys[index], slot, group, size, parts, nodes))
    return tuple(blocks)


def _in_any_tier(states: bytes) -> bytes:
    flags = states[COLD_FLAGS]
    return with_cold_flags(states, bytes(len(flags))) if 1 in flags else states


class Run(NamedTuple):
    """Blocks `begin` to `end` of the span at position `at`, and the nodes that reported them."""

    at: int
    begin: int
    end: int
    nodes: tuple[str, ...]


class PrefixMerge:
    """Accumulates responses in `blocks` and `runs`. `spans` cover `keys` in order, without gaps.

    While `expected` has nodes, responses are only kept. They are merged with the last of those, so
    that a block's nodes are in the order of its span instead of that of the responses.

    Attributes:
        complete: whether every block was found.
    """

    def __init__(
        self, spans: Sequence[Span], keys: tuple[bytes, ...], shape: tuple[int, int, int]
    ) -> None:
        self.blocks: list[LocatedBlock] = []
        self.runs: list[Run] = []
        self.expected: set[str] = set()
        self.complete = not spans
        self._spans = spans
        self._keys = keys
        self._shape = shape
        self._at = 0  # span of the first missing block
        self._states: list[dict[str, bytes]] = [{} for _ in spans]  # by span and node
        self._failures: dict[str, MissReason] = {}

    def add(self, node: str, positions: Iterable[int], states: bytes) -> None:
        """Add a response with the states of the spans at these positions."""
        offset = 0
        for at in positions:
            begin, end, _, _ = self._spans[at]
            stop = offset + (end - begin) * STATE_BYTES
            self._states[at][node] = states[offset:stop]
            offset = stop
        self.expected.discard(node)
        if not self.expected:
            self._advance()

    def fail(self, node: str, reason: MissReason) -> None:
        """Record that a node failed."""
        self._failures[node] = reason

    def first_choices(self) -> dict[str, list[int]]:
        """Return the spans without a response, by their first replica that has not failed."""
        choices: dict[str, list[int]] = {}
        for at, span in enumerate(self._spans):
            for node in () if self._states[at] else span.replicas:
                if node not in self._failures:
                    choices.setdefault(node, []).append(at)
                    break
        return choices

    def open_spans(self, node: str) -> list[int]:
        """Return the positions of the spans for which a node's response could still be useful."""
        return [
            at
            for at in range(self._at, len(self._spans))
            if node in self._spans[at].replicas and node not in self._states[at]
        ]

    def responders(self) -> Collection[str]:
        """Return the nodes that have reported on the first missing block."""
        return () if self.complete else self._states[self._at]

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
        return not {*self.responders(), *self._failures}.isdisjoint(self._wanted())

    def awaited(self, pending: Collection[str]) -> list[str]:
        """Return the pending nodes that may hold the first missing block."""
        if self.complete:
            return []
        responders = self.responders()
        return [node for node in self._wanted() if node in pending and node not in responders]

    def _wanted(self) -> Sequence[str]:
        """Return the nodes whose response may improve an incomplete result."""
        return self._spans[self._at].replicas

    def found(self) -> tuple[LocatedBlock, ...]:
        """Return the blocks of the hit."""
        return tuple(self.blocks)

    def holders(self) -> set[str]:
        """Return the nodes that reported a block of the hit."""
        return {node for run in self.runs for node in run.nodes}

    def reason(self) -> MissReason | None:
        """Return why the first missing block is missing; None if every block was found."""
        if self.complete:
            return None
        span = self._spans[self._at]
        offset = max(len(self.blocks) - span.begin, 0) * STATE_BYTES
        reasons = {self._failures.get(node) for node in span.replicas if node != span.cache}
        for node, states in self._states[self._at].items():
            if node != span.cache and offset < len(states):
                # A block that is present was rejected for its shape.
                reasons.add(parse_miss_reason(states[offset]) or MissReason.FINGERPRINT)
        return next(filter(reasons.__contains__, REASON_PRIORITY), MissReason.NODE_DOWN)

    def misses(self, reason: MissReason) -> Iterator[tuple[str, bytes]]:
        """Yield a replica of each incomplete span, and the reason of each block not in the hit.

        `reason` ended the prefix. It stands in for blocks that no replica reported as missing.
        """
        default = bytes([reason])
        for at in self._incomplete():
            begin, end, replicas, cache = self._spans[at]
            first, reported = max(len(self.blocks), begin), self._states[at]
            nodes = [node for node in replicas if node != cache] or list(replicas)
            responders = [node for node in nodes if node in reported]
            reasons = b""
            for node in responders:
                if not reasons.startswith(default):
                    reasons = reported[node][(first - begin) * STATE_BYTES :: STATE_BYTES]
            reasons = reasons.replace(b"\0", default).ljust(end - first, default)
            yield (responders or nodes)[0], reasons

    def loss(self, reason: MissReason | None) -> Loss | None:
        """Return the blocks after the hit of which the nodes have a record, like the first."""
        if reason is None or reason not in RECORDED:
            return None
        reasons = b"".join(reasons for _, reasons in self.misses(reason))
        recorded, _, _ = reasons.partition(bytes([MissReason.NEVER_STORED]))
        return Loss(RECORDED[reason], len(recorded))

    def _incomplete(self) -> Iterable[int]:
        """Return the positions of the spans with a block that is not in the hit."""
        return () if self.complete else range(self._at, len(self._spans))

    def _advance(self) -> None:
        while not self.complete and self._states[self._at] and self._extend():
            if len(self.blocks) < self._spans[self._at].end:
                continue
            if self._at + 1 < len(self._spans):
                self._at += 1
            else:
                self.complete = True

    def _extend(self) -> bool:
        """Append a run from the nearest node that has the first missing block, if there is one."""
        begin, _, replicas, _ = self._spans[self._at]
        reported, first = self._states[self._at], len(self.blocks)
        offset, slot = (first - begin) * STATE_BYTES, slot_of(self._keys[begin])
        for node in filter(reported.__contains__, replicas):
            states = reported[node][offset:]
            nodes: tuple[str, ...] = (node,)
            run = locate_blocks(self._keys, states, first, slot, nodes, self._shape)
            if not run:
                continue
            if len(reported) > 1:
                states = states[: len(run) * STATE_BYTES]
                nodes = self._agreeing(states, offset)
                run = locate_blocks(self._keys, states, first, slot, nodes, self._shape)
            self.blocks += run
            self.runs.append(_NEW(Run, (self._at, first, len(self.blocks), nodes)))
            return True
        return False

    def _agreeing(self, states: bytes, offset: int) -> tuple[str, ...]:
        """Return the nodes that reported these states at an offset of the span, in any tier."""
        reported, wanted = self._states[self._at], _in_any_tier(states)
        responders = filter(reported.__contains__, self._spans[self._at].replicas)
        part = slice(offset, offset + len(states))
        return tuple([node for node in responders if _in_any_tier(reported[node][part]) == wanted])


class IndependentMerge(PrefixMerge):
    """Accumulates responses for independent blocks, one per span: a miss ends nothing."""

    def __init__(
        self, spans: Sequence[Span], keys: tuple[bytes, ...], shape: tuple[int, int, int]
    ) -> None:
        super().__init__(spans, keys, shape)
        self._missing = list(range(len(spans)))
        self._present: dict[int, LocatedBlock] = {}
        self._responders: set[str] = set()

    def add(self, node: str, positions: Iterable[int], states: bytes) -> None:
        """Add a response with the states of the spans at these positions."""
        self._responders.add(node)
        keys, nodes = self._keys, (node,)
        for number, at in enumerate(positions):
            if at in self._present:
                continue
            state = states[number * STATE_BYTES : (number + 1) * STATE_BYTES]
            self._states[at][node] = state
            for block in locate_blocks(keys, state, at, slot_of(keys[at]), nodes, self._shape):
                self._present[at] = block
        self._missing = [at for at in self._missing if at not in self._present]
        self._at = self._missing[0] if self._missing else 0
        self.complete = not self._missing

    def open_spans(self, node: str) -> list[int]:
        """Return all spans of a node, which then also refreshes those that others reported."""
        return [at for at, span in enumerate(self._spans) if node in span.replicas]

    def responders(self) -> Collection[str]:
        """Return the nodes that have responded, each for all its spans."""
        return self._responders

    def _incomplete(self) -> Iterable[int]:
        return self._missing

    def _wanted(self) -> Sequence[str]:
        return list({node: None for at in self._missing for node in self._spans[at].replicas})

    def found(self) -> tuple[LocatedBlock, ...]:
        """Return the blocks that were found, whose indices may have gaps."""
        return tuple(sorted(self._present.values()))
