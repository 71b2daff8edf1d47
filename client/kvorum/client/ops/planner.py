"""Retries: which requests may be sent beyond the first ones, and who pays for them. Pure.

Asking twice doubles the load just when a cluster is slow or has lost a zone. So hedges, and retries
of what a living node was too busy for, are paid for by first requests: 5 % of them for each kind,
with a small burst. What a dead node leaves to the others costs nothing: nobody had that load yet.

FetchPlan: which replica to ask for which block of a fetch, and when nothing more can come. Pure.

Only the contiguous prefix counts, so nothing is asked for behind a block that no replica can
deliver. A block is written by one answer at a time: the first that claims it.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, NamedTuple

from kvorum.client.settings import ClientSettings
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    DrainingError,
    IncarnationError,
    InternalError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
)
from kvorum.core.miss_reason import MissReason

_ELSEWHERE: Final = (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
)
"""Errors that are final at one node and need not be at another."""


class Budget:
    """How many requests may be sent beyond the first ones: a share of these, plus a burst.

    Args:
        share: what each first request earns.
        burst: what may be spent before anything was earned, and saved at most.
    """

    def __init__(self, share: float, burst: int) -> None:
        self._share = share
        self._tokens = float(burst)
        self._tokens_max = max(self._tokens, 1.0)
        self._lock = threading.Lock()  # the event loop and callers' threads have one budget

    def earn(self) -> None:
        """A first request was sent."""
        with self._lock:
            self._tokens = min(self._tokens_max, self._tokens + self._share)

    @property
    def affords(self) -> bool:
        """Whether one more request could be paid for now."""
        return self._tokens >= 1.0

    def spend(self) -> bool:
        """Return whether one more request may be sent now, and count it."""
        with self._lock:
            if self._tokens < 1.0:
                return False
            self._tokens -= 1.0
            return True

    def allows(self, error: KvorumError) -> bool:
        """Return whether another node may be asked for what one refused, and count it."""
        return may_help_elsewhere(error) and (not is_busy(error) or self.spend())


class Budgets(NamedTuple):
    """What pays for further requests of one kind of call."""

    hedges: Budget
    retries: Budget

    def earn(self) -> None:
        """A first request was sent."""
        self.hedges.earn()
        self.retries.earn()


def open_budgets(settings: ClientSettings) -> tuple[Budgets, Budgets]:
    """Return the budgets of lookups and of fetches, each with hedges of its own."""
    retries = Budget(settings.retry_budget, settings.retry_burst)
    lookups, fetches = (Budget(settings.hedge_budget, settings.hedge_burst) for _ in range(2))
    return Budgets(lookups, retries), Budgets(fetches, retries)


def may_help_elsewhere(error: KvorumError) -> bool:
    """Return whether another replica may do what one refused with `error`."""
    return error.retryable or isinstance(error, _ELSEWHERE)


def is_busy(error: KvorumError) -> bool:
    """Return whether a node refused because it has too much to do: a retry adds to that."""
    return isinstance(error, OverloadedError) and not isinstance(error, DrainingError)


@dataclass(slots=True)
class _Block:
    """One block of the hit.

    Attributes:
        untried: replicas that may still be asked for it, nearest first.
        attempts: times that a replica was asked for it.
        undecided: those of them that say nothing against the replica: it may yet bring the block.
        not_before: when to ask the next one, in seconds.
        open: answers under way that may still bring it.
        owner: the answer that writes it now.
        received: whether it is there, intact.
        reason: why the last answer did not bring it.
    """

    untried: list[str]
    attempts: int = 0
    undecided: int = 0
    not_before: float = 0.0
    open: int = 0
    owner: object = None
    received: bool = False
    reason: MissReason = MissReason.TIMEOUT


class FetchPlan:
    """The blocks of one fetch, by position.

    Args:
        candidates: the replicas of each block, nearest first.
        attempts_max: times that replicas are asked for one block.
        allows: says whether a node is worth asking.
    """

    def __init__(
        self,
        candidates: Iterable[Sequence[str]],
        attempts_max: int,
        allows: Callable[[str], bool],
    ) -> None:
        self._blocks = [_Block(list(nodes)) for nodes in candidates]
        self._attempts_max = attempts_max
        self._allows = allows
        self._silent: set[str] = set()

    # ------------------------------------------------------------ what to do

    def assign(self, now: float) -> dict[str, list[int]]:
        """Return which node to ask for which positions now; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position, block in enumerate(self._blocks):
            if block.received or block.open or (block.untried and now < block.not_before):
                continue
            node = self._next(block)
            if node is None:
                break
            by_node[node].append(position)
        return dict(by_node)

    def _next(self, block: _Block) -> str | None:
        while block.untried and self._may_ask(block):
            node = block.untried.pop(0)
            if node in self._silent or self._allows(node):
                return node
            block.reason = MissReason.NODE_DOWN
        block.untried.clear()
        return None

    def hedge(self, positions: Iterable[int]) -> dict[str, list[int]]:
        """Return which other node to ask for positions that are slow; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position in positions:
            block = self._blocks[position]
            node = next((node for node in block.untried if self._allows(node)), None)
            if node is not None and not block.received and self._may_ask(block):
                by_node[node].append(position)
        return dict(by_node)

    def _may_ask(self, block: _Block) -> bool:
        return block.attempts - block.undecided < self._attempts_max

    def due(self) -> float:
        """Return when a block may be asked for again; infinity if none waits.

        Behind one that nobody can bring any more none is asked for, so none waits there.
        """
        coming = takewhile(lambda b: b.received or b.open or b.untried, self._blocks)
        waiting = (b.not_before for b in coming if not (b.received or b.open))
        return min(waiting, default=float("inf"))

    def settled(self) -> bool:
        """Return whether all blocks arrived, or all before one that cannot arrive any more."""
        for block in self._blocks:
            if not block.received:
                return not block.open and not block.untried
        return True

    def prefix(self) -> tuple[int, MissReason | None]:
        """Return how many blocks from the first arrived, and why not the next one."""
        for position, block in enumerate(self._blocks):
            if not block.received:
                return position, MissReason.TIMEOUT if block.open else block.reason
        return len(self._blocks), None

    def received(self) -> frozenset[int]:
        """Return the positions of all blocks that arrived, those behind a gap included."""
        return frozenset(at for at, block in enumerate(self._blocks) if block.received)

    # ------------------------------------------------------------ what happened

    def skip(self, positions: Iterable[int]) -> None:
        """Blocks are there already, intact."""
        for position in positions:
            self._blocks[position].received = True

    def spoiled(self, position: int, nodes: Collection[str]) -> None:
        """Nodes sent a block that turned out to be wrong: they are not asked for it again."""
        block = self._blocks[position]
        block.reason = MissReason.CHECKSUM
        block.attempts += 1
        block.untried = [node for node in block.untried if node not in nodes]

    def started(self, node: str, positions: Iterable[int]) -> bool:
        """A node was asked for positions; return whether any was asked for before."""
        again = False
        for position in positions:
            block = self._blocks[position]
            again |= block.attempts > 0
            block.attempts += 1
            block.open += 1
            if node in block.untried:
                block.untried.remove(node)
        return again

    def claim(self, position: int, owner: object) -> bool:
        """Return whether an answer may write to a position; no other may until it is over."""
        block = self._blocks[position]
        if block.received or block.owner not in (None, owner):
            return False
        block.owner = owner
        return True

    def done(self, position: int, owner: object, outcome: MissReason | bool) -> None:
        """An answer is over for a position; see `Assembly`."""
        block = self._blocks[position]
        block.open -= 1
        if outcome is True:
            block.received = True
        if block.owner is owner:
            block.owner = None
        if outcome is True:
            return
        if isinstance(outcome, MissReason):
            block.reason = outcome

    def give_up(self, positions: Iterable[int]) -> None:
        """No other node is to be asked for positions."""
        for position in positions:
            self._blocks[position].untried.clear()

    def yielded(self, node: str, position: int) -> None:
        """A node left a position to another answer: it can still bring it if that one fails."""
        self._ask_again(node, position)

    def fell_silent(self, node: str, positions: Iterable[int], until: float) -> None:
        """A node said nothing for long: it may be asked again after the others, from `until` on.

        That holds as long as the fetch, even if the node seems to be down by then: a busy one may
        be the only one that has the blocks.
        """
        self._silent.add(node)
        for position in positions:
            self._ask_again(node, position)
            self._wait(position, until)

    def is_silent(self, node: str) -> bool:
        """Return whether a node fell silent, and may be waited for."""
        return node in self._silent

    def _ask_again(self, node: str, position: int) -> None:
        block = self._blocks[position]
        block.undecided += 1
        if not block.received and node not in block.untried:
            block.untried.append(node)

    def _wait(self, position: int, until: float) -> None:
        """Ask for a position no sooner than `until` if only one node is left to be asked."""
        block = self._blocks[position]
        block.not_before = until if len(block.untried) == 1 else 0.0

    def postpone(self, node: str, positions: Iterable[int], until: float) -> None:
        """A node was too busy: it may be asked again for positions, but not before `until`."""
        for position in positions:
            block = self._blocks[position]
            if not block.received:
                if node not in block.untried:
                    block.untried.append(node)
                self._wait(position, until)
