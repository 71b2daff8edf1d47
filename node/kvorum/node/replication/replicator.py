"""Replicator: what is stored and deleted here goes to the other members of its shard.

Whoever owns the slot by now: what this shard took, it keeps in as many zones as it was asked to.

Refetching: what this node lost to damage, or is read much here, comes from another member.

Another member is asked to put the blocks into its pipe to this one, so that they arrive as any
other replica does: checked, in order with deletes, and never over something better.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.cluster.membership import AbsenceTracker, Membership, MemberState
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    DropCold,
    Effect,
    KeepTombstone,
    NamespaceId,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
    Stat,
)
from kvorum.node.engine.replication_queue import Pipe
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.replication.stream import ReplicationStream
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import common_pb2, replication_pb2, replication_pb2_grpc, status

_LOG: Final = logging.getLogger(__name__)

QUEUE_MAX: Final = 4_096
"""Blocks that wait to be fetched again; further ones are counted as not refetched."""

BYTES_S: Final = 32 << 20
"""Bytes that are fetched again each second at most: readers and stores come first."""

ANSWER_S: Final = 2.0
"""Seconds that a member may take to say what it has."""

ARRIVE_S: Final = 10.0
"""Seconds that its pipe may take to bring it."""

_BATCH_BLOCKS: Final = 64
_BATCH_BYTES: Final = 8 << 20
_POLL_S: Final = 0.02

FLUSH_POLL_S: Final = 0.02
_WINDOW_ENTRIES: Final = 256


class Refetcher:
    """Asks the other members of this node's shard for blocks, one batch after the other.

    Attributes:
        refetched: blocks that came.
        unavailable: blocks that no other member could bring, or for which the queue had no room.

    Args:
        members: whom to ask.
        channels: opens connections.
        driver: knows which blocks are here.
        lifecycle: who this node is.
        membership: who is up.
        bytes_per_s: what may be fetched each second.
    """

    def __init__(
        self,
        members: Sequence[Member],
        channels: PeerChannels,
        driver: AsyncDriver,
        lifecycle: Lifecycle,
        membership: Membership,
        bytes_per_s: int = BYTES_S,
    ) -> None:
        self.refetched = 0
        self.unavailable = 0
        self._metadata = channels.metadata
        self._driver = driver
        self._lifecycle = lifecycle
        self._membership = membership
        self._bytes_per_s = bytes_per_s
        self._waiting: dict[tuple[NamespaceId, bytes], Refetch] = {}
        self._coming: frozenset[bytes] = frozenset()
        self._wake = asyncio.Event()
        self._stubs: Mapping[str, replication_pb2_grpc.ReplicationServiceAsyncStub] = {
            member.name: replication_pb2_grpc.ReplicationServiceStub(channels.open(member))
            for member in members
        }

    def offer(self, lost: Refetch) -> None:
        """Have a block fetched as soon as its turn comes."""
        if lost.is_extra and lost.key in self._coming:
            return  # readers ask for it again and again until it is here
        if len(self._waiting) >= QUEUE_MAX:
            self.unavailable += 1
            return
        self._waiting[lost.namespace, lost.key] = lost
        self._wake.set()

    async def run(self) -> None:
        """Fetch what was offered until cancelled."""
        while True:
            await self._wake.wait()
            batch = self._take()
            self._coming = frozenset(one.key for one in batch)
            try:
                left = await self._fetch(batch)
            except KvorumError as error:  # of this node's engine
                _LOG.warning("blocks are not fetched: %s", error)
                left = batch
            self._coming = frozenset()
            self.refetched += len(batch) - len(left)
            self.unavailable += len(left)
            if not self._waiting:
                self._wake.clear()
            # Those that nobody has cost calls, if no bytes.
            owed_s = sum(one.size_bytes for one in batch) / self._bytes_per_s
            await asyncio.sleep(max(owed_s, _POLL_S))

    def _take(self) -> list[Refetch]:
        """Take blocks of one namespace from the queue."""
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
        """Ask one member after the other; return what none of them brought."""
        left = batch
        for name, stub in self._stubs.items():
            if not left:
                break
            if self._membership.state(name) not in (MemberState.UP, MemberState.DRAINING):
                continue
            try:
                response = await stub.Resend(
                    self._request(left), timeout=ANSWER_S, metadata=self._metadata
                )
            except grpc.aio.AioRpcError as error:
                reason = status.from_rpc_error(error, name)
                _LOG.warning("blocks are not sent: peer=%s: %s", name, reason)
                continue
            held = set(response.held)
            coming = [one for one in left if one.key in held]
            late = await self._wait_for(coming)
            left = [one for one in left if one.key not in held] + late
        return left

    async def _wait_for(self, coming: list[Refetch]) -> list[Refetch]:
        """Wait until blocks are here; return those that do not come in time."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + ARRIVE_S
        while coming:
            space = coming[0].namespace
            digest = self._driver.namespace(space).fingerprint.digest()
            found = await self._driver.tell(Stat(space, digest, tuple(one.key for one in coming)))
            coming = [one for one, info in zip(coming, found, strict=True) if info.miss is not None]
            if loop.time() > deadline_s:
                break
            if coming:
                await asyncio.sleep(_POLL_S)
        return coming

    def _request(self, wanted: Sequence[Refetch]) -> replication_pb2.ResendRequest:
        space = wanted[0].namespace
        return replication_pb2.ResendRequest(
            context=common_pb2.RequestContext(
                protocol_version=limits.PROTOCOL_VERSION,
                map_digest=self._lifecycle.identity.map_digest,
            ),
            caller=self._lifecycle.answerer(),
            tenant=space.tenant,
            namespace=space.name,
            blocks=[common_pb2.BlockRef(key=one.key, slot=one.slot) for one in wanted],
        )


@dataclass(frozen=True, slots=True)
class PeerReport:
    """The pipe to one peer at one moment; see `kvorum.v1.PeerStatus`."""

    node: str
    zone: str
    connected: bool
    lag_entries: int
    lag_bytes: int
    lag_ms: int
    overflowed_entries: int
    refused_entries: int
    capacity_entries: int
    capacity_bytes: int
    payload_bytes: int
    wire_bytes: int


class Replicator:
    """One link to each other member of this node's shard.

    Attributes:
        links: by the member's name.
        absences: in whose place others stand in.
        hot: the slots whose blocks other members may have as well.

    Args:
        config: bounds of the pipes.
        cluster_map: who the members of this node's shard are.
        driver: reads blocks.
        channels: opens connections.
        lifecycle: who this node is.
        membership: who is up.
    """

    def __init__(
        self,
        config: NodeConfig,
        cluster_map: ClusterMap,
        driver: AsyncDriver,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        own = lifecycle.identity.member
        self._map = cluster_map
        self._shard = own.shard
        self._driver = driver
        self._clock = driver.clock
        self.links = {
            peer.name: ReplicationStream(
                peer, pipe_of(config), channels, driver, lifecycle, membership
            )
            for peer in cluster_map.shard_members(own.shard)
            if peer != own
        }
        peers = [link.peer for link in self.links.values()]
        self.absences = AbsenceTracker(peers, membership, config.heal_after_s)
        self.hot = membership.hot
        self._refetching = Refetcher(peers, channels, driver, lifecycle, membership)
        self._spreading = Refetcher(
            peers, channels, driver, lifecycle, membership, max(config.spread_max, 1)
        )

    async def run(self) -> None:
        """Carry the history to every peer until cancelled."""
        async with asyncio.TaskGroup() as group:
            for link in self.links.values():
                group.create_task(link.run(), name=f"link {link.peer.name}")
            group.create_task(self._refetching.run(), name="refetching")
            group.create_task(self._spreading.run(), name="spreading copies")

    def offer(self, effect: Effect) -> None:
        """Queue what the engine asks to be carried.

        A block goes to the members that hold its slot, and to those who stand in for them. A delete
        goes to every member of the shard: one that took a store in another's place holds the block,
        too.
        """
        if isinstance(effect, DropCold | KeepTombstone | SegmentEvicted):
            return  # no peer's business
        if isinstance(effect, Refetch):
            (self._spreading if effect.is_extra else self._refetching).offer(effect)
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._map.shard_members(self._shard)
        else:
            targets = self._holders(effect)
        for member in targets:
            link = self.links.get(member.name)
            if link is not None:
                link.offer(effect)

    def _holders(self, effect: Replicate) -> tuple[Member, ...]:
        """Return the members that should hold a block that was stored here.

        In place of an older one that is all members of the shard if the slot is hot, for all of
        them may have that.
        """
        record = self._driver.record(effect.namespace)
        if record is not None and record.policy.at_writer:
            return ()
        if effect.overwrite and effect.slot in self.hot.slots:
            return self._map.shard_members(self._shard)
        targets = self._map.homes(self._shard, effect.slot, effect.replicas)
        if away := self.absences.names:
            others = self._map.homes(self._shard, effect.slot, effect.replicas, away)
            targets = tuple(dict.fromkeys((*targets, *others)))
        return targets

    async def resend(
        self, peer: str, space: NamespaceId, slots: Mapping[bytes, int]
    ) -> list[bytes]:
        """Send blocks, named with their slots, to a peer that lost them; return which are here.

        Raises:
            KvorumError: the engine refuses, or there is no such namespace.
        """
        link = self.links.get(peer)
        if link is None or not slots:
            return []
        record = self._driver.namespace(space)
        told = await self._driver.tell(Stat(space, record.fingerprint.digest(), tuple(slots)))
        held = []
        for (key, slot), info in zip(slots.items(), told, strict=True):
            if info.miss is None:
                held.append(key)
                replicas, size = record.policy.replicas, info.size_bytes
                link.offer(Replicate(space, key, slot, replicas, 0, size, overwrite=False))
        return held

    def counters(self) -> dict[str, int]:
        """Return what became of blocks that others were asked for, by name; and the hot slots."""
        return {
            "spread_slots": len(self.hot.here),
            "spread_blocks": self._spreading.refetched,
            "spread_unavailable_blocks": self._spreading.unavailable,
            "refetched_blocks": self._refetching.refetched,
            "refetch_unavailable_blocks": self._refetching.unavailable,
        }

    def lost(self, count: int) -> None:
        """Count steps of the history that never came here: any peer may lack them."""
        for link in self.links.values():
            link.pipe.overflowed += count

    async def flush(self, timeout_s: float) -> int:
        """Wait until every peer that is up has everything; return the entries that any lacks."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while any(len(link.pipe) and link.is_up for link in self.links.values()):
            left_s = deadline - asyncio.get_running_loop().time()
            if left_s <= 0:
                break
            await asyncio.sleep(min(left_s, FLUSH_POLL_S))
        return sum(len(link.pipe) for link in self.links.values())

    def carried(self) -> Counter[NamespaceId]:
        """Return the payload bytes that went to the peers, all in other zones, by namespace.

        As they travelled, which is what they cost.
        """
        return sum((link.traffic.wire_bytes for link in self.links.values()), Counter())

    def reports(self) -> list[PeerReport]:
        """Return the state of every pipe."""
        now_ms = self._clock.now_ms()
        reports = []
        for link in self.links.values():
            lag = link.pipe.lag(now_ms)
            reports.append(
                PeerReport(
                    node=link.peer.name,
                    zone=link.peer.zone,
                    connected=link.connected,
                    lag_entries=lag.entries,
                    lag_bytes=lag.bytes,
                    lag_ms=lag.ms,
                    overflowed_entries=link.pipe.overflowed,
                    refused_entries=link.pipe.refused,
                    capacity_entries=link.pipe.capacity_entries,
                    capacity_bytes=link.pipe.capacity_bytes,
                    payload_bytes=link.traffic.payload_bytes,
                    wire_bytes=link.traffic.wire_bytes.total(),
                )
            )
        return reports


def pipe_of(config: NodeConfig) -> Pipe:
    """Return an empty pipe to one peer."""
    return Pipe(
        config.pipe_entries_max,
        config.pipe_bytes_max,
        window_entries=min(_WINDOW_ENTRIES, config.pipe_entries_max - 1),
        window_bytes=config.window,
    )
