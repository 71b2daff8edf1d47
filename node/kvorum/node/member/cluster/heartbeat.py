"""Heartbeats to every other member, and the clock skew estimated from their responses.

Stores and deletes on different nodes are ordered by time. One machine's clock may be wrong or may
step, but the median of three or more is right as long as most are. A node with samples from fewer
than two peers relies on its own clock, and trusts a step of it only if its one peer agrees.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn, TypeAlias

from kvorum.core.errors import DeadlineError, IncarnationError, KvorumError
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.config import HEARTBEAT_DEADLINE_S
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import Peer
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.clock import AHEAD_MS_MAX
from kvorum.node.engine.events.blocks import SetSkew
from kvorum.node.member.cluster.latency import LatencyWindow
from kvorum.node.member.cluster.membership import (
    Membership,
    later_incarnation,
    require_level,
)
from kvorum.node.runtime.clock import Clock
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import node_health_pb2, replication_pb2

_LOG: Final = logging.getLogger(__name__)

PERIOD_S: Final = 1.0

RESEND_ROUNDS: Final = 5
"""Rounds after which an unchanged skew is sent again.

The engine may have loaded future timestamps from disk since.
"""

CHANGE_MS: Final = 100
"""A change in skew of this size is sent to the engine immediately."""

FRESH_MS: Final = 10_000
"""How long a peer's clock sample is used."""

_OTHERS_MIN: Final = 2

OnHealth: TypeAlias = Callable[[str, node_health_pb2.GetHealthResponse | KvorumError], None]


class ClockSkewEstimator:
    """Reports the offset between cluster time and this node's steady clock to the engine."""

    def __init__(self, clock: Clock, report: Callable[[SetSkew], Awaitable[None]]) -> None:
        self._clock = clock
        self._report = report
        self._samples: dict[str, tuple[int, int]] = {}
        self._reported_ms = 0

    def record_sample(self, name: str, unix_ms: int, round_trip_ms: float) -> None:
        """Record a peer's wall-clock time, from a response with round-trip time `took_ms`."""
        now_ms = self._clock.now_ms()
        self._samples[name] = now_ms, unix_ms + round(round_trip_ms / 2) - now_ms

    def skew(self) -> SetSkew:
        """Return the current estimate."""
        own_ms, others = self._skews_ms()
        if len(others) < _OTHERS_MIN:
            # Without a majority, the wall clock must agree with the steady clock or the peer's.
            is_sure = any(abs(own_ms - other_ms) <= AHEAD_MS_MAX for other_ms in (0, *others))
            return SetSkew(own_ms, is_sure=is_sure)
        skew_ms = statistics.median_low([own_ms, *others])
        return SetSkew(skew_ms, is_sure=True)

    def cluster_ms(self) -> int:
        """Return the cluster's time, as the engine has it."""
        return self._clock.now_ms() + self._reported_ms

    def is_disputed(self) -> bool:
        """Return whether this node and its only peer reject writes over their clocks' offset."""
        own_ms, others = self._skews_ms()
        return len(others) == 1 and abs(own_ms - others[0]) > AHEAD_MS_MAX

    def _skews_ms(self) -> tuple[int, list[int]]:
        """Return the offsets of this node's wall clock and of the peers' from the steady clock."""
        now_ms = self._clock.now_ms()
        others = [skew for at_ms, skew in self._samples.values() if now_ms - at_ms <= FRESH_MS]
        return self._clock.unix_ms() - now_ms, others

    async def run(self) -> NoReturn:
        """Update the estimate until cancelled."""
        reported, rounds = SetSkew(0, is_sure=False), 0
        while True:
            skew, rounds = self.skew(), rounds + 1
            has_changed = (
                abs(skew.skew_ms - reported.skew_ms) >= CHANGE_MS
                or skew.is_sure != reported.is_sure
            )
            if has_changed or rounds >= RESEND_ROUNDS:
                if abs(skew.skew_ms - reported.skew_ms) >= AHEAD_MS_MAX:
                    _LOG.warning("clock skew changed by %d ms", skew.skew_ms - reported.skew_ms)
                try:
                    await self._report(skew)
                    reported, rounds = skew, 0
                    self._reported_ms = skew.skew_ms
                except KvorumError as error:
                    _LOG.debug("clock skew report failed: %s", error)
            await periodic.tick(PERIOD_S)


def heartbeat_request(lifecycle: Lifecycle, *, draining: bool) -> replication_pb2.HelloRequest:
    """Return a heartbeat. Members of the last release refuse one without `has_audit`."""
    return replication_pb2.HelloRequest(
        context=request_context(lifecycle.identity.map_digest),
        caller=lifecycle.answerer(),
        draining=draining,
        address=lifecycle.identity.member.address,
        has_audit=True,
        protocol_level=PROTOCOL_LEVEL,
    )


class Heartbeats:
    """Sends a heartbeat to every other member every `interval_s` and records the responses.

    A heartbeat carries the sender's address, so that members that have moved can be reached before
    the control group has a quorum to record it. A response lists such addresses, so that two
    members that have both moved find each other through a third.

    `on_health` receives the health in a response from a member of this shard, or the error of a
    heartbeat. `on_failure` receives a member whose heartbeat has failed, or that has restarted.
    """

    def __init__(  # noqa: PLR0913  # its collaborators
        self,
        map_store: ClusterMapStore,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
        interval_s: float,
        skew_estimator: ClockSkewEstimator,
        *,
        on_health: OnHealth,
        on_failure: Callable[[str], None],
    ) -> None:
        self.round_trips: defaultdict[str, LatencyWindow] = defaultdict(LatencyWindow)
        self._on_health = on_health
        self._on_failure = on_failure
        self._map_store = map_store
        self._channels = channels
        self._lifecycle = lifecycle
        self._clock = lifecycle.clock
        self._membership = membership
        self._interval_s = interval_s
        self._skew_estimator = skew_estimator
        self._errors: dict[str, str] = {}
        self._incarnations: dict[str, int] = {}

    async def run(self) -> None:
        """Send heartbeats to the current members until cancelled."""
        self._membership.restart_timeouts()
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                cluster_map = self._map_store.map
                peers = {one.name: one for one in cluster_map.members}
                del peers[self._lifecycle.identity.member.name]
                for name in tasks.keys() - peers.keys():
                    tasks.pop(name).cancel()
                    self.round_trips.pop(name, None)
                    self._lifecycle.rejections.pop(name, None)
                    self._channels.reopen(name)
                for name in peers.keys() - tasks.keys():
                    sending = self._run_for(peers[name])
                    tasks[name] = group.create_task(sending, name=f"heartbeat {name}")
                await self._map_store.wait_newer(cluster_map.epoch)

    async def _run_for(self, member: Member) -> None:
        peer = self._channels.heartbeats(member)
        loop = asyncio.get_running_loop()
        is_due = asyncio.Event()
        while True:
            # Scheduled before the call, so that the next one follows a timeout at once.
            is_due.clear()
            periodic.call_at_tick(self._interval_s, is_due.set)
            stalled_ms = self._clock.stalled_ms()
            try:
                await self._send(member, peer)
            except KvorumError as error:
                if isinstance(error, DeadlineError) and self._clock.stalled_ms() == stalled_ms:
                    self.round_trips[member.name].record(loop.time(), HEARTBEAT_DEADLINE_S)
                self._log_change(member, error)
                self._on_health(member.name, error)
                self._on_failure(member.name)
                if latest := later_incarnation(error):
                    was_accepted = member.name in self._incarnations
                    self._lifecycle.record_rejection(member.name, latest, was_accepted=was_accepted)
            else:
                self._log_change(member, None)
                self._lifecycle.rejections.pop(member.name, None)
            await is_due.wait()

    async def _send(self, member: Member, peer: Peer) -> None:
        request = heartbeat_request(self._lifecycle, draining=self._lifecycle.draining)
        request.wants_health = member.shard == self._lifecycle.identity.member.shard
        loop = asyncio.get_running_loop()
        stalled_ms = self._clock.stalled_ms()
        started_s = time.perf_counter()  # the loop's clock counts whole milliseconds
        response = await peer.call(peer.replication.Hello, request, HEARTBEAT_DEADLINE_S)
        took_s, answerer = time.perf_counter() - started_s, response.answerer
        # A channel stays connected to whichever node has taken a restarted member's IP address.
        if answerer.node != member.name:
            self._channels.reopen(member.name)
            raise IncarnationError(
                f"{answerer.node} responded at the address of {member.name}", field="address"
            )
        require_level(member.name, response.protocol_level, self._map_store.protocol_level)
        if self._incarnations.setdefault(member.name, answerer.incarnation) != answerer.incarnation:
            self._incarnations[member.name] = answerer.incarnation
            self._channels.reopen(member.name)
            self._on_failure(member.name)
        self._membership.record_response(
            member.name, answerer.incarnation, draining=response.draining
        )
        self._membership.record_level(member.name, response.protocol_level)
        self._membership.hot.record_report(member.name, response.hot_slots)
        if request.wants_health:
            self._on_health(member.name, response.health)
        for name, address in response.moved_members.items():
            if self._errors.get(name):  # an address that works is never replaced
                self._channels.set_address(name, address)
        if self._clock.stalled_ms() > stalled_ms:
            return  # the round trip measures this node's stall, and would distort the skew
        self.round_trips[member.name].record(loop.time(), took_s)
        if response.unix_ms:
            self._skew_estimator.record_sample(member.name, response.unix_ms, 1_000 * took_s)

    def _log_change(self, member: Member, error: KvorumError | None) -> None:
        """Log only changes of state, not every failed heartbeat."""
        text = "" if error is None else type(error).__name__
        if text == self._errors.get(member.name, ""):
            return
        self._errors[member.name] = text
        if error is None:
            _LOG.info("member answers heartbeats: name=%s", member.name)
        else:
            _LOG.warning("heartbeat failed: name=%s: %s", member.name, error)
