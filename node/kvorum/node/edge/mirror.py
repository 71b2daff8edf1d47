"""Fills an edge's cache from the core nodes, and keeps it consistent with them.

The edge follows the invalidation log of every core node, and fills only from nodes that it follows.
It drops the blocks of a shard whenever it loses a member's log or may have missed part of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.cluster.channels import PeerChannels, request_context, rpc_errors
from kvorum.node.driver import AsyncDriver
from kvorum.node.edge.core_service import block_messages
from kvorum.node.edge.events import LEASE_S, POLL_S, Block, Invalidate, ListUsed, SetEdgeLease
from kvorum.node.engine.events import (
    DropSlots,
    Effect,
    ListOccupiedSlots,
    NamespaceId,
    Pin,
    Refetch,
)
from kvorum.node.service.replication import ReplicaStream
from kvorum.placement import ClusterMap, Member
from kvorum.placement.edges import EdgeMap
from kvorum.v1 import edge_pb2, edge_pb2_grpc
from kvorum.v1.frames import fill_frames

_LOG: Final = logging.getLogger(__name__)

WANTED_MAX: Final = 16_384
"""Blocks that wait to be filled. Further misses are ignored."""
FILL_BLOCKS_MAX: Final = 64
FILL_S_MAX: Final = 30.0
REPORT_S: Final = 2.0
"""Interval at which the edge reports the blocks in use, and updates its pins."""
_BATCH_S: Final = 0.02
"""Pause between requests to a node, which batches them and bounds their rate."""
_RETRY_S: Final = 0.25
_ALL_SLOTS: Final = tuple(range(limits.SLOTS))


class _Source:
    """A core node.

    Attributes:
        until_s: the end of the lease on its log; infinity while no block depends on it.
        is_followed: whether blocks may be filled from it.
        queue: the blocks to request, each with the replicas to try next.
        filling: the running fill and its slots.
    """

    def __init__(self, member: Member, channels: PeerChannels) -> None:
        self.member = member
        self.stub = edge_pb2_grpc.EdgeServiceStub(channels.open(member))
        self.fill = fill_frames(channels.open(member))  # payload must not delay invalidations
        self.until_s = math.inf
        self.is_followed = False
        self.queue: dict[Block, Sequence[Member]] = {}
        self.queued = asyncio.Event()
        self.filling: tuple[asyncio.Task[None], set[int]] | None = None
        self.tasks: list[asyncio.Task[NoReturn]] = []


class Mirror:
    """The blocks of an edge node.

    Attributes:
        map: the cluster map of the core.
        counters: for the node's status.
    """

    def __init__(
        self,
        own: Member,
        cluster_map: ClusterMap,
        map_digest: bytes,
        driver: AsyncDriver,
        channels: PeerChannels,
    ) -> None:
        self.map = cluster_map
        self.counters = Counter[str]()
        self._own = own
        self._context = request_context(map_digest)
        self._driver = driver
        self._channels = channels
        self._sources: dict[Member, _Source] = {}
        self._assignment = EdgeMap(1.0, (own,))
        self._wanted: set[Block] = set()
        self._stale: set[int] = set()
        self._dropping = asyncio.Lock()
        self._control_until_s = 0.0
        self._members_changed = asyncio.Event()

    @property
    def lease_s(self) -> float:
        """Seconds for which the edge may serve without another renewal; 0 if it may not."""
        return max(self._until_s() - time.monotonic(), 0.0)

    @property
    def followed(self) -> int:
        """The number of core nodes whose invalidations the edge receives."""
        return sum(source.is_followed for source in self._sources.values())

    async def renew(self, until_s: float) -> None:
        """Extend the control group's lease. After a lapse, start with an empty cache."""
        if time.monotonic() >= self._control_until_s:
            await self._drop(_ALL_SLOTS)  # slots may have moved through shards that are gone
        self._control_until_s = until_s
        self._publish_lease()

    async def adopt(self, cluster_map: ClusterMap) -> None:
        """Switch to a newer map, and drop the slots whose shard or members have changed."""
        old, self.map = self.map, max(self.map, cluster_map, key=lambda one: one.epoch)
        left = {member.shard for member in set(old.members) - set(self.map.members)}
        owners = enumerate(zip(old.slots.owners, self.map.slots.owners, strict=True))
        await self._drop(slot for slot, (was, now) in owners if was != now or was in left)
        self._members_changed.set()

    async def assign(self, edges: Iterable[Member]) -> None:
        """Drop the slots that other edges serve now."""
        self._assignment = EdgeMap(1.0, (self._own, *edges))
        occupied = await self._driver.tell(ListOccupiedSlots(_ALL_SLOTS))
        await self._drop(slot for slot in occupied if not self._is_assigned(slot))

    def offer(self, effect: Effect) -> None:
        """Queue a block that a lookup missed or that was corrupt."""
        if not isinstance(effect, Refetch) or not self._is_assigned(effect.slot):
            return
        block = Block(effect.namespace, effect.key, effect.slot)
        if block not in self._wanted and len(self._wanted) < WANTED_MAX:
            self._wanted.add(block)
            self._enqueue(block, self.map.nearest(self._replicas(block), self._own.zone))

    async def run(self) -> NoReturn:
        """Follow the members of the map until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report_use(), name="use reports")
            while True:
                self._members_changed.clear()
                for member in self._sources.keys() - set(self.map.members):
                    source = self._sources.pop(member)
                    self._wanted.difference_update(source.queue)
                    for task in source.tasks:
                        task.cancel()
                    self._channels.reopen(member.name)  # closes its connections
                for member in set(self.map.members) - self._sources.keys():
                    source = self._sources[member] = _Source(member, self._channels)
                    source.tasks += map(
                        group.create_task, (self._follow(source), self._fill_queued(source))
                    )
                await self._members_changed.wait()

    def _is_assigned(self, slot: int) -> bool:
        edge = self._assignment.edge_of(slot)
        return edge is not None and edge.name == self._own.name

    def _replicas(self, block: Block) -> tuple[Member, ...]:
        record = self._driver.record(block.namespace)
        if record is None:
            return ()
        policy = record.policy
        count = limits.ZONES_MAX if policy.at_writer else policy.replicas
        return self.map.replicas(block.slot, count or limits.REPLICAS_DEFAULT)

    def _followed(self, member: Member) -> _Source | None:
        source = self._sources.get(member)
        return source if source is not None and source.is_followed else None

    # Invalidations

    def _until_s(self) -> float:
        return min([self._control_until_s, *(one.until_s for one in self._sources.values())])

    def _publish_lease(self) -> None:
        self._driver.post(SetEdgeLease(self._until_s()))

    async def _follow(self, source: _Source) -> NoReturn:
        """Apply a node's invalidations. Each response extends the lease from its request's time."""
        name, request = source.member.name, edge_pb2.ReadInvalidationsRequest(context=self._context)
        while True:
            # Given up a little early, so that the other shards are served without a pause.
            sent_s, give_up_s = time.monotonic(), source.until_s - POLL_S
            try:
                if sent_s >= give_up_s:
                    _LOG.warning("invalidations lost, dropping the shard's blocks: node=%s", name)
                    await self._unfollow(source)
                    request.incarnation = 0
                    continue
                with rpc_errors(name):
                    response = await source.stub.ReadInvalidations(
                        request,
                        timeout=min(give_up_s - sent_s, LEASE_S),
                        metadata=self._channels.metadata,
                    )
                await (self._unfollow(source) if response.reset else self._invalidate(response))
            except KvorumError as error:
                _LOG.debug("reading invalidations failed: node=%s: %s", name, error)
                await asyncio.sleep(_RETRY_S if source.is_followed else POLL_S)
                continue
            request.incarnation, request.position = response.incarnation, response.position
            source.until_s, source.is_followed = sent_s + LEASE_S, True
            self._publish_lease()
            await asyncio.sleep(_BATCH_S)

    async def _unfollow(self, source: _Source) -> None:
        source.is_followed = False
        owners, shard = self.map.slots.owners, source.member.shard
        await self._drop(slot for slot, owner in enumerate(owners) if owner == shard)
        source.until_s = math.inf
        self._publish_lease()

    async def _invalidate(self, response: edge_pb2.ReadInvalidationsResponse) -> None:
        blocks = tuple(
            Block(NamespaceId(some.tenant, some.namespace), block.key, block.slot)
            for some in response.blocks
            for block in some.blocks
        )
        if blocks:
            self._cancel_fills({block.slot for block in blocks})
            await self._driver.tell(Invalidate(blocks))
            self.counters["edge_invalidations"] += len(blocks)

    async def _drop(self, slots: Iterable[int]) -> None:
        """Drop all blocks of some slots. What an error interrupts, the next call completes."""
        async with self._dropping:
            self._stale.update(slots)
            self._cancel_fills(self._stale)
            while self._stale and (count := await self._driver.tell(DropSlots((*self._stale,)))):
                self.counters["edge_dropped_blocks"] += count
            self._stale.clear()

    def _cancel_fills(self, slots: set[int]) -> None:
        """Cancel the fills that may have read a block before it was invalidated.

        A cancelled task sends no further commit, and the engine applies events in order. The data
        process discards the blocks that it is still pulling.
        """
        for source in self._sources.values():
            if source.filling is not None and not slots.isdisjoint(source.filling[1]):
                source.filling[0].cancel()

    # Fills

    def _enqueue(self, block: Block, replicas: Sequence[Member]) -> None:
        for at, member in enumerate(replicas):
            if (source := self._followed(member)) is not None:
                source.queue[block] = replicas[at + 1 :]
                source.queued.set()
                return
        self._wanted.discard(block)

    async def _fill_queued(self, source: _Source) -> NoReturn:
        """Request the queued blocks in batches; those that do not arrive go to the next replica."""
        while True:
            await source.queued.wait()
            name = next(iter(source.queue)).namespace
            blocks = [*islice((b for b in source.queue if b.namespace == name), FILL_BLOCKS_MAX)]
            missing = {block: source.queue.pop(block) for block in blocks}
            if not source.queue:
                source.queued.clear()
            try:
                async with asyncio.TaskGroup() as group:
                    task = group.create_task(self._fill(source, missing))
                    source.filling = task, {block.slot for block in blocks}
            finally:
                source.filling = None
                self._wanted.difference_update(set(blocks) - missing.keys())
                for block, replicas in missing.items():
                    self._enqueue(block, replicas)
            await asyncio.sleep(_BATCH_S)

    async def _fill(self, source: _Source, missing: dict[Block, Sequence[Member]]) -> None:
        """Copy blocks from a node, and remove from `missing` those that it has."""
        shard = source.member.shard  # the map may have changed since they were queued
        blocks = [block for block in missing if self.map.shard_of(block.slot) == shard]
        if not blocks or not source.is_followed:
            return
        request = edge_pb2.FillRequest(context=self._context, blocks=block_messages(blocks)[0])
        peer = self._channels.bulk(source.member)
        if peer is not None:
            await peer.open()
            request.pulls = peer.pull_source() is not None
        stream = ReplicaStream(self._driver, quiet=True, peer=peer)
        call = source.fill(request, timeout=FILL_S_MAX, metadata=self._channels.metadata)
        try:
            with rpc_errors(source.member.name):
                async for frame in call:
                    await stream.receive(frame)
                    self.counters["edge_filled_bytes"] += frame.payload.nbytes
                    for entry in frame.head.entries:
                        missing.pop(blocks[entry.sequence - 1], None)
                        for part in entry.parts if entry.pulled else ():
                            self.counters["edge_filled_bytes"] += sum(part.frame_sizes)
                    if stream.pop_rejected():
                        missing.clear()  # probably no room, which another replica does not change
                        self.counters["edge_failed_fills"] += 1
                        call.cancel()
                        stream.abort()
                        await asyncio.sleep(_RETRY_S)
                        return
        except KvorumError as error:
            self.counters["edge_failed_fills"] += 1
            _LOG.debug("fill failed: node=%s: %s", source.member.name, error)
        finally:
            call.cancel()
            stream.abort()

    # Use reports and pins

    async def _report_use(self) -> NoReturn:
        while True:
            await asyncio.sleep(REPORT_S)
            with contextlib.suppress(KvorumError):  # the data process is busy
                used, by_source = await self._driver.tell(ListUsed()), defaultdict(list)
                for block in used.blocks:
                    for source in filter(None, map(self._followed, self._replicas(block))):
                        by_source[source, block.namespace].append(block)
                size, pins = limits.BATCH_ITEMS_MAX, dict[Block, bool]()
                async with asyncio.TaskGroup() as group:
                    for (source, _), blocks in by_source.items():
                        for at in range(0, len(blocks), size):
                            group.create_task(self._report(source, blocks[at : at + size], pins))
                pinned = set(used.pinned)
                changed = [b for b in used.blocks if b in pins and pins[b] != (b.key in pinned)]
                await self._pin([block for block in changed if not pins[block]], pinned=False)
                await self._pin([block for block in changed if pins[block]], pinned=True)

    async def _report(self, source: _Source, blocks: list[Block], pins: dict[Block, bool]) -> None:
        """Report blocks to one replica, and record in `pins` whether any replica pins them."""
        request = edge_pb2.ReportUseRequest(context=self._context, blocks=block_messages(blocks)[0])
        with contextlib.suppress(KvorumError), rpc_errors(source.member.name):
            response = await source.stub.ReportUse(
                request, timeout=REPORT_S, metadata=self._channels.metadata
            )
            pinned = set(response.pinned_keys)
            for block in blocks:
                pins[block] = pins.get(block, False) or block.key in pinned

    async def _pin(self, blocks: Iterable[Block], *, pinned: bool) -> None:
        """Pin or unpin each block by itself, so that those that fit in `pinned_max` succeed."""
        events = [
            Pin(block.namespace, record.fingerprint.digest(), (block.key,), pinned)
            for block in blocks
            if (record := self._driver.record(block.namespace)) is not None
        ]
        await self._driver.tell_all(events)
