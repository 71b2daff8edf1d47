"""Replicates local stores and deletes to the other members of the shard.

A write accepted by this shard is replicated within it, even if its slot has since moved.

Blocks that are corrupt locally, or wanted as extra copies for a hot slot, are refetched: a peer
queues them on its replication stream to this node. They are then verified, ordered with deletes and
resolved against conflicts like any other replica.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.single_flight import SingleFlight
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import (
    DropCold,
    Effect,
    NamespaceId,
    PersistTombstone,
    ReadAhead,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
)
from kvorum.node.engine.events.blocks import DropOverwritten, Stat
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.cluster.membership import AbsenceTracker, Membership, MemberState
from kvorum.node.member.replication.delete_gate import DeleteGate
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle, NodeThrottle
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cluster_pb2, common_pb2, replication_pb2

_LOG: Final = logging.getLogger(__name__)

QUEUE_MAX: Final = 4_096
"""Maximum pending refetches; further ones count as unavailable."""

REFETCH_BYTES_PER_S: Final = 32 << 20
"""Default refetch rate limit, which leaves bandwidth for reads and stores."""

RESEND_TIMEOUT_S: Final = 2.0

ARRIVAL_TIMEOUT_S: Final = 10.0
"""Timeout for a resent block to arrive."""

_BATCH_BLOCKS: Final = 64
_BATCH_BYTES: Final = 8 << 20
_POLL_S: Final = 0.02

FLUSH_POLL_S: Final = 0.02
_WINDOW_ENTRIES: Final = 256


class Refetcher:
    """Requests blocks from the other members of the shard, one batch at a time.

    Attributes:
        refetched: blocks received.
        unavailable: blocks that no peer delivered or that did not fit in the queue.
    """

    def __init__(
        self,
        members: Sequence[Member],
        channels: PeerChannels,
        driver: EngineClient,
        lifecycle: Lifecycle,
        membership: Membership,
        bytes_per_s: int = REFETCH_BYTES_PER_S,
    ) -> None:
        self.refetched = 0
        self.unavailable = 0
        self._driver = driver
        self._lifecycle = lifecycle
        self._membership = membership
        self._limiter = RateLimiter(bytes_per_s)
        self._waiting: dict[tuple[NamespaceId, bytes], Refetch] = {}
        self._in_flight: frozenset[bytes] = frozenset()
        self._copying = SingleFlight[bytes]()
        self._wake = asyncio.Event()
        self._peers = [channels.peer(member) for member in members]

    def offer(self, lost: Refetch) -> None:
        """Queue a block for refetching."""
        if lost.is_extra and lost.key in self._in_flight:
            return  # every read repeats the request until the block arrives
        if len(self._waiting) >= QUEUE_MAX:
            self.unavailable += 1
            return
        self._waiting[lost.namespace, lost.key] = lost
        self._wake.set()

    async def fetch_now(self, wanted: Sequence[Refetch]) -> None:
        """Fetch blocks of one namespace without the queue or the rate limit.

        Blocks that another call is fetching are awaited, so that they are sent once.
        """
        new = [block for block in wanted if block.key not in self._copying]
        with self._copying.claim([block.key for block in new]):
            await self._fetch(new)
        await self._copying.wait([block.key for block in wanted])

    async def run(self) -> None:
        """Process the queue until cancelled."""
        while True:
            await self._wake.wait()
            batch = self._next_batch()
            self._in_flight = frozenset(one.key for one in batch)
            try:
                left = await self._fetch(batch)
            except KvorumError as error:  # from the local engine
                _LOG.warning("refetch failed: %s", error)
                left = batch
            self._in_flight = frozenset()
            self.refetched += len(batch) - len(left)
            self.unavailable += len(left)
            if not self._waiting:
                self._wake.clear()
            # Always pause: blocks that no peer has still cost RPCs.
            size_bytes = sum(one.size_bytes for one in batch)
            wait_s = self._limiter.reserve(size_bytes, asyncio.get_running_loop().time())
            await asyncio.sleep(max(wait_s, _POLL_S))

    def _next_batch(self) -> list[Refetch]:
        """Dequeue a batch of blocks from one namespace."""
        batch: list[Refetch] = []
        size = 0
        for name, one in list(self._waiting.items()):
            if batch and one.namespace != batch[0].namespace:
                continue
            size += one.size_bytes
            if len(batch) == _BATCH_BLOCKS or (batch and size > _BATCH_BYTES):
                break
            batch.append(self._waiting.pop(name))
        return batch

    async def _fetch(self, batch: list[Refetch]) -> list[Refetch]:
        """Try each peer in turn and return the blocks that none delivered."""
        left = batch
        for peer in self._peers:
            if not left:
                break
            if self._membership.state(peer.name) not in (MemberState.UP, MemberState.DRAINING):
                continue
            request = self._request(left)
            try:
                response = await peer.call(peer.replication.Resend, request, RESEND_TIMEOUT_S)
            except KvorumError as error:
                _LOG.warning("resend request failed: peer=%s: %s", peer.name, error)
                continue
            held = set(response.held)
            in_flight = [one for one in left if one.key in held]
            late = await self._wait_for(in_flight)
            left = [one for one in left if one.key not in held] + late
        return left

    async def _wait_for(self, in_flight: list[Refetch]) -> list[Refetch]:
        """Wait for blocks to arrive and return those that time out."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + ARRIVAL_TIMEOUT_S
        while in_flight:
            namespace_id = in_flight[0].namespace
            digest = self._driver.namespace(namespace_id).fingerprint.digest()
            found = await self._driver.apply(
                Stat(namespace_id, digest, tuple(one.key for one in in_flight))
            )
            in_flight = [
                one for one, info in zip(in_flight, found, strict=True) if info.miss is not None
            ]
            if loop.time() > deadline_s:
                break
            if in_flight:
                await asyncio.sleep(_POLL_S)
        return in_flight

    def _request(self, wanted: Sequence[Refetch]) -> replication_pb2.ResendRequest:
        namespace_id = wanted[0].namespace
        return replication_pb2.ResendRequest(
            context=request_context(self._lifecycle.identity.map_digest),
            caller=self._lifecycle.answerer(),
            tenant=namespace_id.tenant,
            namespace=namespace_id.name,
            blocks=[common_pb2.BlockRef(key=one.key, slot=one.slot) for one in wanted],
        )


class Replicator:
    """Owns one replication stream to each other member of this node's shard.

    Attributes:
        streams: by peer name.
        absences: the members whose copies others currently hold.
        hot: the slots for which any member may hold extra copies.
        throttle: the node's throttle, which migration uses too.
        repair_throttle: for repair, handoff and refill; None if they are disabled.
    """

    def __init__(
        self,
        config: NodeConfig,
        cluster_map: ClusterMap,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        own = lifecycle.identity.member
        self._map = cluster_map
        self._shard = own.shard
        self._driver = driver
        self._clock = driver.clock
        self.streams = {
            peer.name: ReplicationStream(
                peer,
                new_queue(config),
                channels,
                driver,
                lifecycle,
                membership,
                follows=lambda _: True,
                on_disconnect=self._share_overwrites,
            )
            for peer in cluster_map.shard_members(own.shard)
            if peer != own
        }
        peers = [stream.peer for stream in self.streams.values()]
        self.delete_gate = DeleteGate(self.streams.values())
        self.absences = AbsenceTracker(peers, membership, config.heal_after_s)
        self.hot = membership.hot
        self.throttle = NodeThrottle(config, channels, lifecycle)
        self.repair_throttle = None
        if config.repair_max:
            self.repair_throttle = BackfillThrottle(config, config.repair_max, self.throttle)
        self._refetcher = Refetcher(peers, channels, driver, lifecycle, membership)
        self.fetch_now = self._refetcher.fetch_now
        self._hot_refetcher = Refetcher(
            peers, channels, driver, lifecycle, membership, max(config.spread_max, 1)
        )

    async def run(self) -> None:
        """Run the streams and refetchers until cancelled."""
        async with asyncio.TaskGroup() as group:
            for stream in self.streams.values():
                group.create_task(stream.run(), name=f"replication to {stream.peer.name}")
            group.create_task(self._refetcher.run(), name="refetching")
            group.create_task(self._hot_refetcher.run(), name="hot slot copies")

    def offer(self, effect: Effect) -> None:
        """Queue an engine effect for the peers that need it.

        A block goes to its slot's replicas and their substitutes. A delete goes to every member of
        the shard, because any of them may have accepted the store. If blocks stay in the writer's
        zone, the other zones get an invalidation for each overwrite.
        """
        if isinstance(effect, DropCold | PersistTombstone | ReadAhead | SegmentEvicted):
            return  # local effects
        if isinstance(effect, Refetch):
            (self._hot_refetcher if effect.is_extra else self._refetcher).offer(effect)
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._map.shard_members(self._shard)
        elif (record := self._driver.record(effect.namespace)) and record.policy.at_writer:
            for other in self.streams.values() if effect.overwrite else ():
                other.offer(DropOverwritten.of(effect))
            return
        else:
            targets = self._holders(effect)
            if effect.overwrite:
                self._invalidate_others(effect, {member.name for member in targets})
        for member in targets:
            stream = self.streams.get(member.name)
            if stream is not None:
                stream.offer(effect)

    def _invalidate_others(self, effect: Replicate, holders: set[str]) -> None:
        """While a member is away, all others log an overwrite, so that any can report it."""
        if all(stream.connected for stream in self.streams.values()):
            return
        for name, stream in self.streams.items():
            if stream.connected and name not in holders:
                stream.offer(DropOverwritten.of(effect))

    def _share_overwrites(self, broken: ReplicationStream) -> None:
        """Have the others log the overwrites that were queued before a member was known as away."""
        others = [stream for stream in self.streams.values() if stream.connected]
        for invalidation in broken.queue.overwrites():
            for stream in others:
                stream.offer(invalidation)

    def probe(self, peer: str) -> None:
        """Test the stream to a member of any shard whose heartbeat has failed."""
        if stream := self.streams.get(peer):
            stream.probe()

    def _holders(self, effect: Replicate) -> tuple[Member, ...]:
        """Return the members that should receive a block stored here.

        An overwrite in a hot slot goes to all members, because each may hold the old version.
        """
        if effect.overwrite and effect.slot in self.hot.slots:
            return self._map.shard_members(self._shard)
        targets = self._map.homes(self._shard, effect.slot, effect.replicas)
        if absent := self.absences.names:
            others = self._map.homes(self._shard, effect.slot, effect.replicas, absent)
            targets = tuple(dict.fromkeys((*targets, *others)))
        return targets

    async def resend(
        self, peer: str, namespace_id: NamespaceId, slots: Mapping[bytes, int]
    ) -> list[bytes]:
        """Queue the blocks in `slots` (key to slot) for a peer; return the keys found here.

        Raises:
            KvorumError: the namespace does not exist, or the engine rejected the request.
        """
        stream = self.streams.get(peer)
        if stream is None or not slots:
            return []
        record = self._driver.namespace(namespace_id)
        infos = await self._driver.apply(
            Stat(namespace_id, record.fingerprint.digest(), tuple(slots))
        )
        held = []
        for (key, slot), info in zip(slots.items(), infos, strict=True):
            if info.miss is None:
                held.append(key)
                replicas, size = record.policy.replicas, info.size_bytes
                stream.offer(Replicate(namespace_id, key, slot, replicas, 0, size, overwrite=False))
        stream.flush()
        return held

    def counters(self) -> dict[str, int]:
        """Return the refetch and hot slot counters."""
        return {
            "spread_slots": len(self.hot.served),
            "spread_blocks": self._hot_refetcher.refetched,
            "spread_unavailable_blocks": self._hot_refetcher.unavailable,
            "refetched_blocks": self._refetcher.refetched,
            "refetch_unavailable_blocks": self._refetcher.unavailable,
        }

    def count_lost(self, count: int) -> None:
        """Count effects that were dropped before they reached this process as overflows."""
        for stream in self.streams.values():
            stream.queue.overflowed += count
            stream.queue.lost_changes += count

    async def flush(self, timeout_s: float, *, or_stalled: bool = False) -> int:
        """Wait until the queues of all live peers are empty; return the entries left in any.

        With `or_stalled`, a peer that is down counts as live until its stream breaks or times out.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        while any(
            len(stream.queue) and (stream.is_up or (or_stalled and stream.connected))
            for stream in self.streams.values()
        ):
            left_s = deadline - asyncio.get_running_loop().time()
            if left_s <= 0:
                break
            await asyncio.sleep(min(left_s, FLUSH_POLL_S))
        return sum(len(stream.queue) for stream in self.streams.values())

    def lost_entries(self) -> int:
        """Return the entries that were dropped from a queue or rejected by a peer."""
        return sum(one.queue.overflowed + one.queue.refused for one in self.streams.values())

    def sent_bytes(self) -> Counter[NamespaceId]:
        """Return the bytes sent to other zones per namespace, after compression."""
        return sum((stream.traffic.wire_bytes for stream in self.streams.values()), Counter())

    def reports(self) -> list[cluster_pb2.PeerStatus]:
        """Return the status of every stream."""
        now_ms = self._clock.now_ms()
        reports = []
        for stream in self.streams.values():
            lag = stream.queue.lag(now_ms)
            reports.append(
                cluster_pb2.PeerStatus(
                    node=stream.peer.name,
                    zone=stream.peer.zone,
                    connected=stream.connected,
                    lag_entries=lag.entries,
                    lag_bytes=lag.bytes,
                    lag_ms=lag.ms,
                    overflowed_entries=stream.queue.overflowed,
                    capacity_entries=stream.queue.capacity_entries,
                    capacity_bytes=stream.queue.capacity_bytes,
                    payload_bytes=stream.traffic.payload_bytes,
                    wire_bytes=stream.traffic.wire_bytes.total(),
                )
            )
        return reports


def new_queue(config: NodeConfig) -> ReplicationQueue:
    """Return an empty replication queue for one peer."""
    return ReplicationQueue(
        config.pipe_entries_max,
        config.pipe_bytes_max,
        window_entries=min(_WINDOW_ENTRIES, config.pipe_entries_max - 1),
        window_bytes=config.window,
        batch_bytes=min(3 * config.window, config.memory // 16, config.pipe_bytes_max // 8),
    )
