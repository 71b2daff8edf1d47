"""Paces refill, repair, handoff and migration, on the node that sends and the one that receives.

All of them share the node's `NodeThrottle`. A `BackfillThrottle` adds the limit that an operator
has set for one kind of work, and keeps the replication queues short.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import DeadlineError, KvorumError, UnavailableError
from kvorum.core.pacing.adaptive_rate import IDLE_S, AdaptiveRate
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S, RateLimiter
from kvorum.core.status.histogram import Histogram
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import Replicate, ReplicateTombstone
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import shard_pb2

INTERVAL_S: Final = 0.5
_IDLE_INTERVAL_S: Final = 1.0
BYTES_PER_S_MIN: Final = 16 << 20
ARENA_S_MAX: Final = 1_800
"""The rate stays high enough to transfer a whole arena in this time."""
_WORKING_S: Final = 6.0
"""How long after its last block a node still counts as transferring."""
_SENDING_S: Final = 2.0
"""How long after its last request a sender keeps its part of the receiver's rate."""
_CALL_S: Final = 1.0

QUEUED_MAX: Final = 1_024
QUEUED_BYTES_MIN: Final = 16 << 20
QUEUED_S: Final = 0.2
"""Backfill waits while a queue holds what it sends in this time, so that new writes do not wait.

Also capped at a quarter of the queue's capacity, so that backfill never evicts a new write.
"""
QUEUE_TIMEOUT_S: Final = 20.0
"""Timeout for backfill to get space in a queue; the peer may be down for a long time."""
_POLL_S: Final = 0.01

_LOG: Final = logging.getLogger(__name__)


@dataclass(slots=True)
class _Target:
    """A node that this one sends to. `limiter` has the rate that it accepts, until `expires_s`."""

    limiter: RateLimiter = field(default_factory=lambda: RateLimiter(BYTES_PER_S_MIN))
    expires_s: float = -math.inf
    unreported_bytes: int = 0


class NodeThrottle:
    """Feeds this node's `AdaptiveRate`, and applies it to all that the node sends and receives."""

    def __init__(self, config: NodeConfig, channels: PeerChannels, lifecycle: Lifecycle) -> None:
        self._channels = channels
        self._lifecycle = lifecycle
        self._rate = AdaptiveRate(max(BYTES_PER_S_MIN, config.capacity_bytes / ARENA_S_MAX))
        self._limiter = RateLimiter(self._rate.bytes_per_s)
        self._targets: dict[str, _Target] = {}
        self._senders: dict[str, float] = {}  # name: expiry
        self._sent_bytes = 0
        self._received_bytes = 0
        self._working_until_s = -math.inf
        self._serving_until_s = -math.inf
        self._migration_bytes_per_s = 0
        self._migrating_until_s = -math.inf

    @property
    def achieved_bytes_per_s(self) -> float:
        """The recent rate of all transfers in the busier direction."""
        return self._rate.achieved_bytes_per_s

    @property
    def is_active(self) -> bool:
        """Whether the node has recently served clients or transferred blocks."""
        until_s = max(self._serving_until_s, self._working_until_s)
        return asyncio.get_running_loop().time() < until_s

    async def reserve(self, member: Member, size_bytes: int) -> float:
        """Account for a block sent to `member`; return the seconds to wait before the next one."""
        now_s = self._record_work()
        self._sent_bytes += size_bytes
        if self._lifecycle.draining:  # what it does not send in time is lost
            return 0.0
        target = self._target(member)
        target.unreported_bytes += size_bytes
        if now_s >= target.expires_s:
            target.expires_s = now_s + INTERVAL_S
            target.limiter.bytes_per_s = await self._pace_of(member, target)
            now_s = asyncio.get_running_loop().time()
        self._limiter.bytes_per_s = self._rate.bytes_per_s
        own_wait_s = self._limiter.reserve(size_bytes, now_s)
        return max(own_wait_s, target.limiter.reserve(size_bytes, now_s))

    def accept(self, sender: str, size_bytes: int = 0) -> int:
        """Account for bytes received from `sender`, and return the rate at which it may go on."""
        now_s = self._record_work()
        self._received_bytes += size_bytes
        self._senders = {name: end_s for name, end_s in self._senders.items() if end_s > now_s}
        self._senders[sender] = now_s + _SENDING_S
        return int(self._rate.bytes_per_s / len(self._senders))

    def pace(self, request: shard_pb2.GetPaceRequest) -> shard_pb2.GetPaceResponse:
        """Respond to a sender's request for its rate."""
        bytes_per_s = self.accept(request.sender, request.sent_bytes)
        return shard_pb2.GetPaceResponse(bytes_per_s=bytes_per_s)

    def rate_to(self, member: Member) -> float:
        """Return the rate at which this node may send to `member`, as of the latest block."""
        return min(self._rate.bytes_per_s, self._target(member).limiter.bytes_per_s)

    def record_migration(self, bytes_per_s: float) -> None:
        """Record the rate that a migration is allowed, for `counters`."""
        self._migration_bytes_per_s = int(bytes_per_s)
        self._migrating_until_s = asyncio.get_running_loop().time() + _WORKING_S

    def counters(self) -> dict[str, int]:
        """Return the node's rate and that of its latest migration; 0 without such work."""
        now_s = asyncio.get_running_loop().time()
        is_working = now_s < self._working_until_s
        is_migrating = now_s < self._migrating_until_s
        return {
            "throttle_bytes_per_s": int(self._rate.bytes_per_s) if is_working else 0,
            "move_bytes_per_s": self._migration_bytes_per_s if is_migrating else 0,
        }

    async def run(
        self, delays: Histogram, client_load: Callable[[], Awaitable[tuple[int, bool]]]
    ) -> NoReturn:
        """Observe the node until cancelled, so that its usual delay is known before a transfer.

        Args:
            delays: how late the node's probes have completed so far.
            client_load: returns the clients' requests so far, and whether the disk is far behind.
        """
        loop = asyncio.get_running_loop()
        before_s, requests_before, probes_before, sum_before_s = loop.time(), 0, 0, 0.0
        while True:
            await periodic.tick(INTERVAL_S if self.is_active else _IDLE_INTERVAL_S)
            try:
                requests, is_disk_behind = await client_load()
            except KvorumError as error:
                _LOG.debug("throttle not updated: %s", error)
                continue
            now_s, probes = loop.time(), sum(delays.counts)
            if requests != requests_before:
                self._serving_until_s = now_s + IDLE_S
            # Two ticks may be close together, and a short span gives no reliable rate.
            if probes == probes_before or now_s - before_s < INTERVAL_S / 2:
                continue
            rate_before = self._rate.bytes_per_s
            self._rate.observe(
                now_s - before_s,
                requests - requests_before,
                (delays.sum_s - sum_before_s) / (probes - probes_before),
                max(self._sent_bytes, self._received_bytes),
                is_working=now_s < self._working_until_s,
            )
            if is_disk_behind and self._received_bytes:  # they would be evicted unwritten
                self._rate.back_off(rate_before)
            before_s, requests_before = now_s, requests
            probes_before, sum_before_s = probes, delays.sum_s
            self._sent_bytes = self._received_bytes = 0

    def _record_work(self) -> float:
        """Record that a transfer is running, and return the time."""
        now_s = asyncio.get_running_loop().time()
        self._working_until_s = now_s + _WORKING_S
        return now_s

    def _target(self, member: Member) -> _Target:
        if member.name not in self._targets:
            self._targets[member.name] = _Target()
        return self._targets[member.name]

    async def _pace_of(self, member: Member, target: _Target) -> float:
        identity = self._lifecycle.identity
        request = shard_pb2.GetPaceRequest(
            context=request_context(identity.map_digest),
            sender=identity.member.name,
            sent_bytes=target.unreported_bytes,
        )
        target.unreported_bytes = 0
        peer = self._channels.peer(member)
        try:
            response = await peer.call(peer.moves.GetPace, request, _CALL_S)
        except DeadlineError:
            return BYTES_PER_S_MIN
        except KvorumError:  # the copy itself will report the failure
            return UNLIMITED_BYTES_PER_S
        return response.bytes_per_s or BYTES_PER_S_MIN


class BackfillThrottle:
    """Queues existing blocks on replication streams without delaying new writes.

    Args:
        config: the node's settings.
        bytes_per_s: the limit for all streams together.
        node: the node's throttle; None to apply only `bytes_per_s`.
    """

    def __init__(
        self, config: NodeConfig, bytes_per_s: int, node: NodeThrottle | None = None
    ) -> None:
        self._limiter = RateLimiter(bytes_per_s)
        self._node = node
        self._entries_max = min(QUEUED_MAX, max(config.pipe_entries_max // 4, 1))
        self._bytes_max = config.pipe_bytes_max // 4

    async def offer(
        self, stream: ReplicationStream, effect: Replicate | ReplicateTombstone
    ) -> None:
        """Queue a block or a tombstone once the queue has space, then wait for the rate limits."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + QUEUE_TIMEOUT_S
        while self.is_congested(stream):
            if loop.time() >= ends_s:
                raise UnavailableError(
                    f"replication queue to {stream.peer.name} was full for {QUEUE_TIMEOUT_S:g} s",
                    field="pipe",
                )
            stream.flush()
            await asyncio.sleep(_POLL_S)
        stream.offer(effect)
        if not isinstance(effect, Replicate):
            return
        wait_s = self._limiter.reserve(effect.size_bytes, loop.time())
        if self._node is not None:
            wait_s = max(wait_s, await self._node.reserve(stream.peer, effect.size_bytes))
        if wait_s > _POLL_S:  # shorter waits carry over to the next block
            await asyncio.sleep(wait_s)

    def is_congested(self, stream: ReplicationStream) -> bool:
        """Whether a stream's queue is too long to add backfill."""
        achieved = 0.0 if self._node is None else self._node.achieved_bytes_per_s
        bytes_max = min(max(achieved * QUEUED_S, QUEUED_BYTES_MIN), self._bytes_max)
        lag = stream.queue.lag(0)
        return lag.entries >= self._entries_max or lag.bytes >= bytes_max
