"""Plans one fetch: the node from which each block is requested next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from kvorum.client.transport.block_outcome import RECEIVED, BlockOutcome
from kvorum.client.types.results import FetchOutcome
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.lookups.miss_reason import MissReason

_UNREACHABLE_RETRY_S: Final = 0.1
"""Delay between attempts to reach a silent node."""
_RECONNECT_STALLS: Final = 2
"""Stall periods after which a node without alternatives gets a new request."""


@dataclass(slots=True)
class _Block:
    """Fetch state of one block.

    Attributes:
        untried: remaining candidate replicas, in order of preference.
        inconclusive: attempts that do not count towards `attempts_max`.
        not_before: earliest time of the next attempt.
        owner: the attempt that is writing the block.
        reason: why the last attempt failed.
    """

    untried: list[str]
    attempts: int = 0
    inconclusive: int = 0
    not_before: float = 0.0
    in_flight: int = 0
    owner: object = None
    received: bool = False
    reason: MissReason = MissReason.TIMEOUT


_CONCLUSIVE: Final = (
    MissReason.INVALIDATED,
    MissReason.EXPIRED,
    MissReason.NEVER_STORED,
    MissReason.STALE_EPOCH,
)
_REMOVED: Final = (MissReason.INVALIDATED, MissReason.EXPIRED, MissReason.EVICTED)
_INCONCLUSIVE: Final = (MissReason.NODE_DOWN, MissReason.TIMEOUT)


class FetchPlan:
    """Decides which replica to read each block of a fetch from, and when the fetch is over.

    Only the contiguous prefix is useful, so nothing is requested beyond a block that no replica can
    deliver, unless the blocks are `independent`. `allows` returns whether a node's breaker admits
    requests. Each of `edges` is tried at most once, which does not count towards `attempts_max`.
    """

    def __init__(
        self,
        candidates: Iterable[Sequence[str]],
        attempts_max: int,
        allows: Callable[[str], bool],
        edges: Collection[str] = (),
        *,
        independent: bool = False,
        strong: bool = False,
    ) -> None:
        self._edges = edges
        self._strong = strong
        self._independent = independent
        self._blocks = [_Block(list(nodes)) for nodes in candidates]
        self._attempts_max = attempts_max
        self._allows = allows
        self._silent: set[str] = set()

    def assign(self, now: float) -> dict[str, list[int]]:
        """Return the positions to request from each node now; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position, block in enumerate(self._blocks):
            if block.received or block.in_flight or (block.untried and now < block.not_before):
                continue
            node = self._next(block)
            if node is not None:
                by_node[node].append(position)
            elif not self._independent:
                break
        return dict(by_node)

    def _next(self, block: _Block) -> str | None:
        while block.untried and self._has_attempts(block):
            node = block.untried.pop(0)
            if node in self._silent or self._allows(node):
                return node
            self._set_reason(block, MissReason.NODE_DOWN)
        block.untried.clear()
        return None

    def _set_reason(self, block: _Block, reason: MissReason) -> None:
        """On the strong tier a replica's miss holds for all, including those that then fail."""
        if reason is MissReason.NEVER_STORED and block.reason in _REMOVED:
            return  # the block was removed before it reached this replica
        if not (self._strong and block.reason in _CONCLUSIVE and reason in _INCONCLUSIVE):
            block.reason = reason

    def hedge(self, positions: Iterable[int]) -> dict[str, list[int]]:
        """Return the alternative node for each slow position; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position in positions:
            block = self._blocks[position]
            node = next((node for node in block.untried if self._allows(node)), None)
            if node is not None and not block.received and self._has_attempts(block):
                by_node[node].append(position)
        return dict(by_node)

    def _has_attempts(self, block: _Block) -> bool:
        return block.attempts - block.inconclusive < self._attempts_max

    def next_retry_at(self) -> float:
        """Return when the next delayed retry within the reachable prefix is due, or infinity."""
        waiting = (b.not_before for b in self._reachable() if not (b.received or b.in_flight))
        return min(waiting, default=float("inf"))

    def finished(self) -> bool:
        """Return whether the prefix cannot grow any further."""
        return all(block.received for block in self._reachable())

    def _reachable(self) -> Iterable[_Block]:
        """Return the useful blocks that have arrived or still may."""
        select = filter if self._independent else takewhile
        return select(lambda b: b.received or b.in_flight or b.untried, self._blocks)

    def prefix(self) -> tuple[int, MissReason | None]:
        """Return the number of useful blocks received, and why the first other one is missing."""
        for position, block in enumerate(self._blocks):
            if not block.received:
                count = len(self.received()) if self._independent else position
                return count, MissReason.TIMEOUT if block.in_flight else block.reason
        return len(self._blocks), None

    def received(self) -> frozenset[int]:
        """Return all received positions, including those after a gap."""
        return frozenset(at for at, block in enumerate(self._blocks) if block.received)

    def resume(self, previous: FetchOutcome) -> None:
        """Continue from the received and corrupt blocks of an earlier run."""
        self.mark_received(previous.received)
        for position, nodes in previous.corrupt_sources.items():
            if position not in previous.received:
                self.mark_corrupt(position, nodes)

    def mark_received(self, positions: Iterable[int]) -> None:
        """Record blocks that an earlier run received."""
        for position in positions:
            self._blocks[position].received = True

    def mark_corrupt(self, position: int, nodes: Collection[str]) -> None:
        """Exclude nodes whose copy of a block is corrupt."""
        block = self._blocks[position]
        block.reason = MissReason.CHECKSUM
        block.attempts += 1
        block.untried = [node for node in block.untried if node not in nodes]

    def started(self, node: str, positions: Iterable[int]) -> bool:
        """Record a request; return whether any of its positions is a retry."""
        is_retry = False
        for position in positions:
            block = self._blocks[position]
            is_retry |= block.attempts > 0
            block.attempts += 1
            block.inconclusive += node in self._edges
            block.in_flight += 1
            if node in block.untried:
                block.untried.remove(node)
        return is_retry

    def claim(self, position: int, owner: object) -> bool:
        """Give `owner` exclusive write access to a position; False if it is taken or received."""
        block = self._blocks[position]
        if block.received or block.owner not in (None, owner):
            return False
        block.owner = owner
        return True

    def done(self, position: int, owner: object, outcome: BlockOutcome) -> None:
        """Record an attempt's outcome for a position; see `GetRequest`."""
        block = self._blocks[position]
        block.in_flight -= 1
        if block.owner is owner:
            block.owner = None
        if outcome is RECEIVED:
            block.received = True
        elif isinstance(outcome, MissReason):
            self._set_reason(block, outcome)

    def give_up(self, positions: Iterable[int]) -> None:
        """Stop retrying these positions."""
        for position in positions:
            self._blocks[position].untried.clear()

    def mark_yielded(self, node: str, position: int) -> None:
        """Requeue a node that lost the claim on a position, in case the winner fails."""
        self._requeue(node, position)

    def mark_silent(self, node: str, positions: Iterable[int], until: float) -> None:
        """Requeue a silent node after the others, from `until` on.

        It stays a candidate even if its breaker opens: it may be busy and hold the only copy.
        """
        self._silent.add(node)
        for position in positions:
            self._requeue(node, position)
            self._delay(position, until)

    def attempt_failed(
        self, node: str, positions: Sequence[int], error: KvorumError, now: float, *, silent: bool
    ) -> None:
        """Keep a node as a candidate if it went silent, or has been unreachable since."""
        unreachable = isinstance(error, UnavailableError)
        if silent or (unreachable and node in self._silent):
            self.mark_silent(node, positions, now + (_UNREACHABLE_RETRY_S if unreachable else 0.0))

    def should_abandon(self, positions: Sequence[int], silent_s: float, stall_s: float) -> bool:
        """Return whether to abandon a stalled attempt.

        Without another replica it is repeated after a while, because its connection may be dead.
        """
        return silent_s >= _RECONNECT_STALLS * stall_s or bool(self.hedge(positions))

    def _requeue(self, node: str, position: int) -> None:
        if node in self._edges:
            return
        block = self._blocks[position]
        block.inconclusive += 1
        if not block.received and node not in block.untried:
            block.untried.append(node)

    def _delay(self, position: int, until: float) -> None:
        """Delay the next attempt if only one candidate is left."""
        block = self._blocks[position]
        block.not_before = until if len(block.untried) == 1 else 0.0

    def postpone(self, node: str, positions: Iterable[int], until: float) -> None:
        """Requeue an overloaded node, not before `until`."""
        for position in positions:
            block = self._blocks[position]
            if not block.received:
                if node not in block.untried:
                    block.untried.append(node)
                self._delay(position, until)
