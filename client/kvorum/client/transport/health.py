"""Per-node health as this client observes it: circuit breaker, latency and incarnation."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.core import error_fields
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    IncarnationError,
    KvorumError,
    UnavailableError,
)
from kvorum.core.pacing.circuit_breaker import BreakerState, CircuitBreaker
from kvorum.v1 import common_pb2

_SAMPLES: Final = 128
_UPDATE_EVERY: Final = 8
_LOG: Final = logging.getLogger(__name__)

STALE_S_MAX: Final = 2.0
"""A lower incarnation that alone responds for longer is no late response of an earlier run.

The node has restarted with its clock set back, and has no record of that run.
"""
_DRAINING_S: Final = 2.0
_ROUND_TRIP_DECAY: Final = 0.95
_STATE_NAMES: Final = {BreakerState.SUSPECT: "doubted", BreakerState.PROBING: "half-open"}
"""The documented values of `NodeStatus.breaker` that differ from the states' names."""


class LatencyTracker:
    """Derives the hedge delay from a quantile of the last 128 response times.

    Threads share it without a lock, because a lost update only delays the next estimate.

    Attributes:
        hedge_delay_s: the quantile, clamped to the hedge limits; `initial_s` until enough samples.
        count: responses recorded so far.
    """

    def __init__(self, settings: ClientSettings, initial_s: float) -> None:
        self._settings = settings
        self._samples = deque[float](maxlen=_SAMPLES)
        self.hedge_delay_s = initial_s
        self.count = 0
        self._update_at = _UPDATE_EVERY

    def add(self, seconds: float) -> None:
        """Record one response time."""
        self._samples.append(seconds)
        self.count += 1
        if self.count < self._update_at:
            return
        self._update_at = self.count + (_UPDATE_EVERY if self.count < _SAMPLES else _SAMPLES // 4)
        ordered, settings = sorted(self._samples), self._settings
        rank = min(int(len(ordered) * settings.hedge_quantile), len(ordered) - 1)
        self.hedge_delay_s = min(max(ordered[rank], settings.hedge_min_s), settings.hedge_max_s)


@dataclass(slots=True)
class NodeHealth:
    """Health of one node.

    Attributes:
        reads: time to the first byte of its reads.
        incarnation: 0 until it has responded.
        stale_since_s: since when only a lower incarnation has responded; 0 if none has.
        draining_until: stores prefer other nodes until this time.
        round_trip_s: decaying maximum of recent response times.
        responses: gRPC responses so far.
        silent: whether it ignored a ping and has sent no gRPC response since.
    """

    name: str
    breaker: CircuitBreaker
    lookups: LatencyTracker
    reads: LatencyTracker
    incarnation: int = 0
    stale_since_s: float = 0.0
    draining_until: float = field(default=0.0)
    round_trip_s: float = 0.0
    responses: int = 0
    silent: bool = False

    @property
    def hung(self) -> bool:
        """Whether requests that can use another replica should not wait for this node."""
        return not self.breaker.allows or (self.silent and self.breaker.suspect)

    @property
    def breaker_state(self) -> str:
        """The breaker's state as `NodeStatus` reports it."""
        return _STATE_NAMES.get(self.breaker.state, self.breaker.state.value)

    def observe(self, round_trip_s: float) -> None:
        """Record the response time of a lookup, a probe or a handshake."""
        self.round_trip_s = max(round_trip_s, self.round_trip_s * _ROUND_TRIP_DECAY)

    def record_lookup(self, seconds: float) -> None:
        """Record the response time of a lookup, which also sets its hedge delay."""
        self.lookups.add(seconds)
        self.round_trip_s *= _ROUND_TRIP_DECAY
        if seconds > self.round_trip_s:  # noqa: PLR1730  # `observe`, without its two calls
            self.round_trip_s = seconds


class HealthTracker:
    """Health of all nodes. The callbacks may run in any thread.

    Attributes:
        on_suspect: called when a probe may be due.
        on_unreachable: called when a healthy node fails, a ping is ignored or a breaker opens.
    """

    def __init__(self, settings: ClientSettings, stats: ClientStats) -> None:
        self._settings = settings
        self._stats = stats
        self._nodes: dict[str, NodeHealth] = {}
        self.on_suspect: Callable[[], None] = _noop
        self.on_unreachable: Callable[[], None] = _noop

    def of(self, name: str) -> NodeHealth:
        """Return the health of a node."""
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

    def record_response(self, name: str, answerer: common_pb2.Answerer) -> None:
        """Record a response after checking that it came from the expected node."""
        if answerer.node != name:
            raise IncarnationError(f"node mismatch: expected {name}, got {answerer.node}")
        self.record_incarnation(name, answerer.incarnation)

    def record_incarnation(self, name: str, incarnation: int) -> None:
        """Record a success; raises `IncarnationError` if the incarnation went backwards."""
        node = self.of(name)
        if incarnation < node.incarnation:
            now_s = time.monotonic()
            node.stale_since_s = node.stale_since_s or now_s
            if now_s - node.stale_since_s < STALE_S_MAX:
                raise IncarnationError(
                    f"stale incarnation from {name}: expected {node.incarnation} or later, got "
                    f"{incarnation}"
                )
        if node.incarnation and incarnation != node.incarnation:
            _LOG.info("node restarted: node=%s incarnation=%d", name, incarnation)
        node.incarnation, node.silent = incarnation, False
        node.stale_since_s = 0.0
        node.responses += 1
        node.breaker.record_success()

    def record_result(self, name: str) -> None:
        """Record a successful call whose response states no incarnation."""
        self.of(name).responses += 1

    def record_failure(self, name: str, error: KvorumError, now: float) -> None:
        """Record a failed call. Most errors that a node sends prove that it is alive."""
        node = self.of(name)
        self._stats.errors[type(error).__name__] += 1
        if error.field == error_fields.PIN:  # the host node works, and must keep serving hits
            node.breaker.record_success()
        elif isinstance(error, UnavailableError | IncarnationError):
            if node.breaker.healthy:
                self.on_unreachable()
            allowed = node.breaker.allows
            node.breaker.record_failure(now)
            self._count_opening(node, allowed)
            self.on_suspect()
        elif isinstance(error, DeadlineError):
            self.record_timeout(name)
        else:
            node.breaker.record_success()
        if isinstance(error, DrainingError):
            node.draining_until = now + _DRAINING_S

    def record_timeout(self, name: str) -> None:
        """Record a response that did not arrive in time."""
        self.of(name).breaker.record_timeout()
        self.on_suspect()

    def record_stall(self, name: str) -> None:
        """Record a transfer that stopped making progress."""
        self.of(name).breaker.record_timeout(stalled=True)
        self.on_suspect()

    def record_silence(self, name: str) -> None:
        """Record a ping that got no response."""
        self.of(name).silent = True
        self.record_stall(name)
        self.on_unreachable()

    def is_suspect(self, name: str) -> bool:
        """Return whether other replicas should be preferred until a probe decides."""
        return self.of(name).breaker.suspect

    def record_probe(self, name: str, now: float, *, answered: bool) -> None:
        """Record the result of a probe."""
        node = self.of(name)
        allowed = node.breaker.allows
        node.breaker.probe_ended(now, passed=answered)
        self._count_opening(node, allowed)
        if not allowed and node.breaker.allows:
            _LOG.info("node recovered: node=%s", name)
        self.on_suspect()

    def _count_opening(self, node: NodeHealth, was_allowed: bool) -> None:
        if was_allowed and not node.breaker.allows:
            self._stats.breaker_opens += 1
            _LOG.warning("breaker opened: node=%s", node.name)
            self.on_unreachable()

    def probes_due(self, now: float) -> list[str]:
        """Return the nodes to probe now."""
        return [node.name for node in self._snapshot() if node.breaker.probe_due(now)]

    def probe_at(self) -> float:
        """Return the time of the next probe; infinity if none is needed."""
        return min((node.breaker.probe_at for node in self._snapshot()), default=math.inf)

    def _snapshot(self) -> list[NodeHealth]:
        """Copy the nodes, because other threads may add entries."""
        return list(self._nodes.values())


def _noop() -> None:
    """Do nothing: no refresher is running."""
