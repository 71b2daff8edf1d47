"""Plans one store: the replica that gets a group of blocks next, and when to give up."""

from __future__ import annotations

import math
from asyncio import CancelledError
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from kvorum.client.ops.planner.requests import BUSY_S, RequestPlanner
from kvorum.core import error_fields
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    UnavailableError,
)
from kvorum.placement.topology import Member

_SAME_NODE_RETRY_S: Final = (0.03, 0.06, 0.12, 0.25, 0.5)
"""Delays before parts are resent to the node that collects all ranks' parts."""


@dataclass(slots=True)
class StorePlan:
    """Decides which replica a group of blocks is sent to next.

    Replicas are tried in rounds, with a pause between rounds, until `attempts_max` rejections. On
    the eventual tier a silent node does not count and stays a candidate: it may only be busy.
    `error` arguments are the error of the first pending block, and `closed` is the client's state.
    """

    planner: RequestPlanner
    replicas: tuple[Member, ...]
    fallback_nodes: tuple[Member, ...] = ()
    strong: bool = False
    is_home: bool = False
    _tried: set[str] = field(default_factory=set)
    _silent: dict[str, Member] = field(default_factory=dict)
    _rejections: int = 0

    def untried(
        self, error: KvorumError | None, now: float, *, closed: bool
    ) -> list[Member] | None:
        """Return the rest of this round; [] to stop, or None to pause and call `next_round`."""
        attempts_max = self.planner.settings.attempts_max
        if self._rejections < attempts_max and error and not self.planner.retries.allows(error):
            self._rejections = attempts_max
        order = self._candidates(now, closed=closed)
        untried = [member for member in order if member.name not in self._tried]
        if untried or not self._tried or not (order or self._rejections < attempts_max):
            return untried
        return None

    def pause_s(self, errors: Iterable[KvorumError]) -> float:
        """Return the pause between rounds: the nodes' longest hint, or an exponential delay."""
        hints = [error.retry_after_s for error in errors if error.retry_after_s]
        wait_s: float = max(hints, default=BUSY_S * 2 ** max(self._rejections, 1))
        return wait_s * self.planner.jitter(0.5, 1.5)

    def next_round(self, now: float, *, closed: bool) -> list[Member]:
        """Start another round and return its nodes."""
        self._tried.clear()
        if self._silent:  # the store continues anyway, so retry the overloaded nodes too
            self._rejections = min(self._rejections, self.planner.settings.attempts_max - 1)
        return self._candidates(now, closed=closed)

    def started(self, member: Member) -> None:
        """Record an attempt."""
        if self._rejections or self._silent:
            self.planner.stats.failovers += 1
        else:
            self.planner.retries.earn()
        self._tried.add(member.name)

    def same_node_wait_s(self, member: Member, error: KvorumError | None, retry: int) -> float:
        """Return the delay before parts are resent to the same node; infinity to fail over.

        A block completes only if all ranks' parts reach the same node, so one rank must not fail
        over on a transient error, such as that of a starting node, while another stays.
        """
        transient = isinstance(error, NamespaceNotFoundError)
        if isinstance(error, UnavailableError):
            is_starting = (
                error.field == error_fields.NAMESPACE_NAME or error.retry_after_s is not None
            )
            transient = is_starting or self.planner.health.allows(member.name)
        return (
            _SAME_NODE_RETRY_S[retry] if transient and retry < len(_SAME_NODE_RETRY_S) else math.inf
        )

    def ended(
        self, member: Member, error: KvorumError | None, elapsed_s: float, *, closed: bool
    ) -> bool:
        """Record the end of an attempt; return False if only a newer cluster map can help."""
        if self.is_home and (
            isinstance(error, UnavailableError | DrainingError)
            or self.planner.health.of(member.name).hung
        ):
            return False  # a refresh finds another host node
        if not (self.strong or closed) and self._is_silent(member, error, elapsed_s):
            self._silent[member.name] = member
            return True
        self._silent.pop(member.name, None)
        self._rejections += 1
        return not (self._silent and isinstance(error, NotOwnerError | MapMismatchError))

    def _is_silent(self, member: Member, error: KvorumError | None, elapsed_s: float) -> bool:
        return isinstance(error, DeadlineError | UnavailableError) and (
            member.name in self._silent
            or elapsed_s >= self.planner.settings.stall_s
            or (isinstance(error, DeadlineError) and self.planner.health.of(member.name).hung)
            or isinstance(error.__cause__, CancelledError)  # a failed probe closed its channels
        )

    def _candidates(self, now: float, *, closed: bool) -> list[Member]:
        """Return the nodes of a round; silent ones come last, even if their breaker is open."""
        order = []
        if self._rejections < self.planner.settings.attempts_max:
            order = self.planner.store_candidates(self.replicas, self.fallback_nodes, now)
        if closed:
            return order
        return [*(one for one in order if one.name not in self._silent), *self._silent.values()]
