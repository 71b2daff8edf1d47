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

_NODE_LOCAL_ERRORS: Final = (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
)
"""Errors that are final at one node but may not occur at another."""


class RequestBudget:
    """Token bucket for extra requests: each first request adds `share`, up to `burst`."""

    def __init__(self, share: float, burst: int) -> None:
        self._share = share
        self._tokens = float(burst)
        self._tokens_max = max(self._tokens, 1.0)
        self._lock = threading.Lock()  # shared by the event loop and caller threads

    def earn(self) -> None:
        """Credit one first request."""
        with self._lock:
            self._tokens = min(self._tokens_max, self._tokens + self._share)

    @property
    def available(self) -> bool:
        """Whether a token is available."""
        return self._tokens >= 1.0

    def spend(self) -> bool:
        """Take a token; return False if there is none."""
        with self._lock:
            if self._tokens < 1.0:
                return False
            self._tokens -= 1.0
            return True

    def allows(self, error: KvorumError) -> bool:
        """Return whether to retry elsewhere after `error`; an overload error costs a token."""
        return can_fail_over(error) and (not is_overloaded(error) or self.spend())


class RequestBudgets(NamedTuple):
    """The hedge and retry budgets of one kind of operation."""

    hedges: RequestBudget
    retries: RequestBudget

    def earn(self) -> None:
        """Credit one first request."""
        self.hedges.earn()
        self.retries.earn()


def open_budgets(settings: ClientSettings) -> tuple[RequestBudgets, RequestBudgets]:
    """Return the budgets of lookups and of fetches, each with hedges of its own."""
    retries = RequestBudget(settings.retry_budget, settings.retry_burst)
    lookups, fetches = (
        RequestBudget(settings.hedge_budget, settings.hedge_burst) for _ in range(2)
    )
    return RequestBudgets(lookups, retries), RequestBudgets(fetches, retries)


def can_fail_over(error: KvorumError) -> bool:
    """Return whether another replica may succeed after `error`."""
    return error.retryable or isinstance(error, _NODE_LOCAL_ERRORS)


def is_overloaded(error: KvorumError) -> bool:
    """Return whether the node shed load, which a retry would add to."""
    return isinstance(error, OverloadedError) and not isinstance(error, DrainingError)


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


class FetchPlan:
    """Decides which replica to read each block of a fetch from, and when the fetch is over.

    Only the contiguous prefix is useful, so nothing is requested beyond a block that no replica can
    deliver. `allows` returns whether a node's breaker admits requests.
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

    def assign(self, now: float) -> dict[str, list[int]]:
        """Return the positions to request from each node now; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position, block in enumerate(self._blocks):
            if block.received or block.in_flight or (block.untried and now < block.not_before):
                continue
            node = self._next(block)
            if node is None:
                break
            by_node[node].append(position)
        return dict(by_node)

    def _next(self, block: _Block) -> str | None:
        while block.untried and self._has_attempts(block):
            node = block.untried.pop(0)
            if node in self._silent or self._allows(node):
                return node
            block.reason = MissReason.NODE_DOWN
        block.untried.clear()
        return None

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
        coming = takewhile(lambda b: b.received or b.in_flight or b.untried, self._blocks)
        waiting = (b.not_before for b in coming if not (b.received or b.in_flight))
        return min(waiting, default=float("inf"))

    def finished(self) -> bool:
        """Return whether the prefix cannot grow any further."""
        for block in self._blocks:
            if not block.received:
                return not block.in_flight and not block.untried
        return True

    def prefix(self) -> tuple[int, MissReason | None]:
        """Return the length of the received prefix and why the next block is missing."""
        for position, block in enumerate(self._blocks):
            if not block.received:
                return position, MissReason.TIMEOUT if block.in_flight else block.reason
        return len(self._blocks), None

    def received(self) -> frozenset[int]:
        """Return all received positions, including those after a gap."""
        return frozenset(at for at, block in enumerate(self._blocks) if block.received)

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
        again = False
        for position in positions:
            block = self._blocks[position]
            again |= block.attempts > 0
            block.attempts += 1
            block.in_flight += 1
            if node in block.untried:
                block.untried.remove(node)
        return again

    def claim(self, position: int, owner: object) -> bool:
        """Give `owner` exclusive write access to a position; False if it is taken or received."""
        block = self._blocks[position]
        if block.received or block.owner not in (None, owner):
            return False
        block.owner = owner
        return True

    def done(self, position: int, owner: object, outcome: MissReason | bool) -> None:
        """Record an attempt's outcome for a position; see `GetRequest`."""
        block = self._blocks[position]
        block.in_flight -= 1
        if outcome is True:
            block.received = True
        if block.owner is owner:
            block.owner = None
        if outcome is True:
            return
        if isinstance(outcome, MissReason):
            block.reason = outcome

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

    def is_silent(self, node: str) -> bool:
        """Return whether a node went silent during this fetch."""
        return node in self._silent

    def _requeue(self, node: str, position: int) -> None:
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
