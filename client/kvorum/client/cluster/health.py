"""Health: what this client has learned about each node from talking with it.

Hedging: when to ask a second replica. Pure.

A call that takes longer than 95 % of its kind is sent to a second replica too, and whichever
answers first counts. How often that is allowed, `kvorum.client.ops.planner` says.
"""

from __future__ import annotations

import logging
import math
import threading
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.core.circuit_breaker import BreakerState, CircuitBreaker
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    IncarnationError,
    KvorumError,
    UnavailableError,
)
from kvorum.v1 import common_pb2

_SAMPLES: Final = 128
_SAMPLES_MIN: Final = 8
_DECIDE_EVERY: Final = 8
_LOG: Final = logging.getLogger(__name__)

_DRAINING_S: Final = 2.0
_ROUND_TRIP_DECAY: Final = 0.95
_STATE_NAMES: Final = {BreakerState.SUSPECT: "doubted", BreakerState.PROBING: "half-open"}
"""Values of `NodeStatus.breaker` released in 0.1.0."""


class LatencyTracker:
    """How long a node's answers take, over the last 128.

    Args:
        settings: the quantile, and the bounds of a hedge's delay.
        initial_s: the delay until enough answers came.
    """

    def __init__(self, settings: ClientSettings, initial_s: float) -> None:
        self._settings = settings
        self._samples: deque[float] = deque()
        self._ordered: list[float] = []
        self._added = 0
        self._delay_s = initial_s
        self._lock = threading.Lock()  # answers come to the event loop and to callers' threads

    def add(self, seconds: float) -> None:
        """Take the time of one answer."""
        with self._lock:
            samples, ordered = self._samples, self._ordered
            if len(samples) >= _SAMPLES:
                del ordered[bisect_left(ordered, samples.popleft())]
            samples.append(seconds)
            insort(ordered, seconds)
            self._added += 1
            if self._added % _DECIDE_EVERY or len(samples) < _SAMPLES_MIN:
                return
            rank = min(int(len(ordered) * self._settings.hedge_quantile), len(ordered) - 1)
            low, high = self._settings.hedge_min_s, self._settings.hedge_max_s
            self._delay_s = min(max(ordered[rank], low), high)

    @property
    def hedge_delay_s(self) -> float:
        """Seconds after which an answer is slower than 95 % of them."""
        return self._delay_s

    @property
    def answers(self) -> int:
        """Answers so far."""
        return self._added


@dataclass(slots=True)
class NodeHealth:
    """One node.

    Attributes:
        name: name of the node.
        breaker: whether it is worth asking.
        lookups: how long its lookups take.
        reads: how long the first frames of its gets take.
        incarnation: its birth number; 0 if it never answered.
        draining_until: when to try to store there again, in seconds of the client's clock.
        round_trip_s: decaying maximum of its recent response times.
    """

    name: str
    breaker: CircuitBreaker
    lookups: LatencyTracker
    reads: LatencyTracker
    incarnation: int = 0
    draining_until: float = field(default=0.0)
    round_trip_s: float = 0.0

    @property
    def breaker_state(self) -> str:
        """The breaker's state as `NodeStatus` reports it."""
        return _STATE_NAMES.get(self.breaker.state, self.breaker.state.value)

    def observe(self, round_trip_s: float) -> None:
        """Record the response time of a lookup, a probe or a handshake."""
        self.round_trip_s = max(round_trip_s, self.round_trip_s * _ROUND_TRIP_DECAY)


class Health:
    """All nodes, by name.

    Attributes:
        doubt: is called, in any thread, when a node may have to be probed.

    Args:
        settings: thresholds.
        stats: counts errors and openings.
    """

    def __init__(self, settings: ClientSettings, stats: ClientStats) -> None:
        self._settings = settings
        self._stats = stats
        self._nodes: dict[str, NodeHealth] = {}
        self.doubt: Callable[[], None] = _nobody

    def of(self, name: str) -> NodeHealth:
        """Return what is known about a node."""
        node = self._nodes.get(name)
        if node is None:
            settings = self._settings
            node = self._nodes[name] = NodeHealth(
                name,
                CircuitBreaker(
                    settings.breaker_failures,
                    settings.breaker_open_s,
                    settings.breaker_open_max_s,
                    settings.breaker_timeouts,
                ),
                lookups=LatencyTracker(settings, settings.hedge_lookup_s),
                reads=LatencyTracker(settings, settings.hedge_fetch_s),
            )
        return node

    def keep_only(self, names: Iterable[str]) -> None:
        """Forget all other nodes."""
        for name in self._nodes.keys() - set(names):
            del self._nodes[name]

    def allows(self, name: str) -> bool:
        """Return whether calls may go to a node."""
        return self.of(name).breaker.allows

    def answered(self, name: str, answerer: common_pb2.Answerer) -> None:
        """Take an answer, and check that it comes from the node that was asked, in this life.

        Raises:
            IncarnationError: another node answers at this address, or an earlier life of the node.
        """
        if answerer.node != name:
            raise IncarnationError(f"{answerer.node} answers where {name} was asked")
        self.lives(name, answerer.incarnation)

    def lives(self, name: str, incarnation: int) -> None:
        """Take an answer that a node gave in a life of its own.

        Raises:
            IncarnationError: it comes from an earlier life of the node than the last one.
        """
        node = self.of(name)
        if incarnation < node.incarnation:
            raise IncarnationError(
                f"{name} answers with the incarnation {incarnation} after {node.incarnation}"
            )
        if node.incarnation and incarnation > node.incarnation:
            _LOG.info("node was born again: node=%s incarnation=%d", name, incarnation)
        node.incarnation = incarnation
        node.breaker.record_success()

    def failed(self, name: str, error: KvorumError, now: float) -> None:
        """Take a failed call; most errors that a node itself reports show that it lives."""
        node = self.of(name)
        self._stats.errors[type(error).__name__] += 1
        if isinstance(error, UnavailableError | IncarnationError):
            allowed = node.breaker.allows
            node.breaker.record_failure(now)
            self._note_open(node, allowed)
            self.doubt()
        elif isinstance(error, DeadlineError):
            self.late(name)
        else:
            node.breaker.record_success()
        if isinstance(error, DrainingError):
            node.draining_until = now + _DRAINING_S

    def late(self, name: str) -> None:
        """A node did not answer while its answer would have been of use."""
        self.of(name).breaker.record_timeout()
        self.doubt()

    def stalled(self, name: str) -> None:
        """A transfer from or to a node made no progress for long."""
        self.of(name).breaker.record_timeout(stalled=True)
        self.doubt()

    def doubted(self, name: str) -> bool:
        """Return whether a node is better asked after the other replicas."""
        return self.of(name).breaker.suspect

    def probed(self, name: str, now: float, *, answered: bool) -> None:
        """A probe of a node was answered, or was not."""
        node = self.of(name)
        allowed = node.breaker.allows
        node.breaker.probe_ended(now, passed=answered)
        self._note_open(node, allowed)
        if not allowed and node.breaker.allows:
            _LOG.info("node answers again: node=%s", name)
        self.doubt()

    def _note_open(self, node: NodeHealth, was_allowed: bool) -> None:
        if was_allowed and not node.breaker.allows:
            self._stats.breaker_opens += 1
            _LOG.warning("breaker opened: node=%s", node.name)

    def probes_due(self, now: float) -> list[str]:
        """Return the nodes to probe now."""
        return [node.name for node in self._known() if node.breaker.probe_due(now)]

    def probe_at(self) -> float:
        """Return when the next node is to be probed, in seconds; infinity if none is in doubt."""
        return min((node.breaker.probe_at for node in self._known()), default=math.inf)

    def _known(self) -> list[NodeHealth]:
        """Return all nodes of this moment: other threads ask for new ones at any time."""
        return list(self._nodes.values())


def _nobody() -> None:
    """Nobody probes."""
