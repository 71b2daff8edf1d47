"""Copies the blocks of other nodes on demand, and keeps the copies consistent with them.

A mirror follows the invalidation log of every member of a shard, and fills only from nodes that it
follows. It drops the shard's blocks whenever it loses a member's log, and a namespace's blocks of
that shard if it has missed some of their invalidations.
"""

from __future__ import annotations

import abc
import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final, NoReturn

import grpc.aio

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import Peer
from kvorum.node.control.copies.fills import Filler, block_messages
from kvorum.node.engine.events.base import Effect, NamespaceId, Refetch
from kvorum.node.engine.events.cluster import Block, DropSlots, DropSuspects, Invalidate
from kvorum.node.ipc.mirror_messages import LEASE_S, POLL_S
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import edge_pb2

_LOG: Final = logging.getLogger(__name__)

WANTED_MAX: Final = 16_384
"""Blocks that wait to be filled. Further misses are ignored."""
FILL_BLOCKS_MAX: Final = 64
_BATCH_S: Final = 0.02
"""Pause between requests to a node, which batches them and bounds their rate."""
_RETRY_S: Final = 0.25
_ANY_CLOCK: Final = 2**64 - 1


class Source:
    """A core node.

    Attributes:
        until_s: the end of the lease on its log; infinity while no block depends on it.
        is_followed: whether blocks may be filled from it.
        queue: the blocks to request, each with the replicas to try next.
        filling: the running fill, its namespace and its slots.
    """

    def __init__(self, member: Member, peer: Peer, filler: Filler) -> None:
        self.member = member
        self.peer = peer
        self.filler = filler
        self.until_s = math.inf
        self.is_followed = False
        self.filled_bytes = 0
        self.queue: dict[Block, Sequence[Member]] = {}
        self.queued = asyncio.Event()
        self.filling: tuple[asyncio.Task[None], NamespaceId, set[int]] | None = None
        self.tasks: list[asyncio.Task[NoReturn]] = []


class Mirror(abc.ABC):
    """The copies of an edge node, or those that a core node has of other shards' hot slots.

    Attributes:
        map: the cluster map of the core.
        counters: for the node's status.
    """

    def __init__(
        self,
        own: Member,
        cluster_map: ClusterMap,
        map_digest: bytes,
        driver: EngineClient,
        channels: PeerChannels,
    ) -> None:
        self.map = cluster_map
        self.counters = Counter[str]()
        self._own = own
        self._context = request_context(map_digest)
        self._driver = driver
        self._channels = channels
        self._sources: dict[Member, Source] = {}
        self._opened: dict[Member, grpc.aio.Channel] = {}
        self._wanted: set[Block] = set()
        self._stale: set[int] = set()
        self._dropping = asyncio.Lock()
        self._members_changed = asyncio.Event()

    @property
    def followed(self) -> int:
        """The number of nodes whose invalidations it receives."""
        return sum(source.is_followed for source in self._sources.values())

    def offer(self, effect: Effect) -> None:
        """Queue a block that a lookup missed or that was corrupt."""
        if not isinstance(effect, Refetch) or not self._is_assigned(effect.slot):
            return
        block = Block(effect.namespace, effect.key, effect.slot)
        if block not in self._wanted and len(self._wanted) < WANTED_MAX:
            self._wanted.add(block)
            self._enqueue(block, self.map.nearest(self._holders(block), self._own.zone))

    async def run(self) -> NoReturn:
        """Follow the members until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._members_changed.clear()
                members = self._members()
                for member in self._sources.keys() - set(members):
                    source = self._sources.pop(member)
                    self._wanted.difference_update(source.queue)
                    for task in source.tasks:
                        task.cancel()
                    if member not in self.map.members:
                        self._channels.reopen(member.name)  # closes its connections
                for member in [one for one in members if one not in self._sources]:
                    peer, payload = self._channels.peer(member), self._payload_channel(member)
                    filler = Filler(member, self._driver, self._channels, payload)
                    source = self._sources[member] = Source(member, peer, filler)
                    source.tasks += map(
                        group.create_task, (self._follow(source), self._fill_queued(source))
                    )
                await self._members_changed.wait()

    @abc.abstractmethod
    def _members(self) -> Collection[Member]:
        """Return the nodes to follow."""

    @abc.abstractmethod
    def _is_assigned(self, slot: int) -> bool:
        """Return whether blocks of a slot may be copied."""

    @abc.abstractmethod
    def _holders(self, block: Block) -> Iterable[Member]:
        """Return the nodes that a block may be copied from."""

    @abc.abstractmethod
    def _publish_lease(self) -> None:
        """Send the data process the time until which it may serve."""

    def _watched(self) -> tuple[int, ...]:
        """Return the slots whose invalidations are needed; none for all."""
        return ()

    def _holds_copies(self, slot: int) -> bool:  # noqa: ARG002  # for subclasses
        """Return whether this node's blocks of a slot are only copies, which may be dropped."""
        return True

    def _slots_of(self, shard: int) -> Iterable[int]:
        """Return the slots of a shard that may have copies."""
        return [slot for slot, owner in enumerate(self.map.slots.owners) if owner == shard]

    def _pause_s(self, size_bytes: int) -> float:  # noqa: ARG002  # for subclasses
        """Return the pause after a fill of this size."""
        return 0.0

    def _payload_channel(self, member: Member) -> grpc.aio.Channel:
        if member not in self._opened:
            self._opened[member] = self._channels.open(member)
        return self._opened[member]

    def _followed(self, member: Member) -> Source | None:
        source = self._sources.get(member)
        return source if source is not None and source.is_followed else None

    # Invalidations

    def _followed_until_s(self) -> float:
        return min((one.until_s for one in self._sources.values()), default=math.inf)

    async def _follow(self, source: Source) -> NoReturn:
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
                request.slots[:] = watched = self._watched()
                peer, timeout_s = source.peer, min(give_up_s - sent_s, LEASE_S)
                response = await peer.call(peer.edges.ReadInvalidations, request, timeout_s)
                if not set(watched).issuperset(self._watched()):
                    continue  # the response omits a slot that was assigned meanwhile
                if response.reset and not response.lost:
                    await self._unfollow(source)
                else:
                    await self._invalidate(response)
                    await self._drop_namespaces(source, response.lost)
            except KvorumError as error:
                _LOG.debug("reading invalidations failed: node=%s: %s", name, error)
                await asyncio.sleep(_RETRY_S if source.is_followed else POLL_S)
                continue
            request.incarnation, request.position = response.incarnation, response.position
            source.until_s, source.is_followed = sent_s + LEASE_S, True
            self._publish_lease()
            await asyncio.sleep(_BATCH_S)

    async def _unfollow(self, source: Source) -> None:
        source.is_followed = False
        await self._drop(self._slots_of(source.member.shard))
        source.until_s = math.inf
        self._publish_lease()

    async def _invalidate(self, response: edge_pb2.ReadInvalidationsResponse) -> None:
        blocks = tuple(
            Block(NamespaceId(some.tenant, some.namespace), block.key, block.slot)
            for some in response.blocks
            for block in some.blocks
            if self._holds_copies(block.slot)
        )
        if blocks:
            for name, run in groupby(blocks, attrgetter("namespace")):
                self._cancel_fills({block.slot for block in run}, name)
            await self._driver.apply(Invalidate(blocks))
            self.counters["edge_invalidations"] += len(blocks)

    async def _drop_namespaces(self, source: Source, lost: Iterable[edge_pb2.EdgeBlocks]) -> None:
        for some in lost:
            name = NamespaceId(some.tenant, some.namespace)
            _LOG.warning("invalidations lost, dropping a namespace's blocks: %s/%s", *name)
            slots = tuple(filter(self._holds_copies, self._slots_of(source.member.shard)))
            self._cancel_fills(set(slots), name)
            event = DropSuspects(name, slots, (_ANY_CLOCK,) * len(slots))
            while count := await self._driver.apply(event):
                self.counters["edge_dropped_blocks"] += count

    async def _drop(self, slots: Iterable[int]) -> None:
        """Drop all blocks of some slots. What an error interrupts, the next call completes."""
        async with self._dropping:
            self._stale.update(slots)
            self._cancel_fills(self._stale)
            while (stale := tuple(filter(self._holds_copies, self._stale))) and (
                count := await self._driver.apply(DropSlots(stale))
            ):
                self.counters["edge_dropped_blocks"] += count
            self._stale.clear()

    def _cancel_fills(self, slots: set[int], only: NamespaceId | None = None) -> None:
        """Cancel the fills that may have read a block before it was invalidated.

        A cancelled task sends no further commit, and the engine applies events in order. The data
        process discards the blocks that it is still pulling.
        """
        for source in self._sources.values():
            if source.filling is None:
                continue
            task, name, filled = source.filling
            if only in (None, name) and not slots.isdisjoint(filled):
                task.cancel()

    # Fills

    def _enqueue(self, block: Block, replicas: Sequence[Member]) -> None:
        for at, member in enumerate(replicas):
            if (source := self._followed(member)) is not None:
                source.queue[block] = replicas[at + 1 :]
                source.queued.set()
                return
        self._wanted.discard(block)

    async def _fill_queued(self, source: Source) -> NoReturn:
        """Request the queued blocks in batches; those that do not arrive go to the next replica."""
        while True:
            await source.queued.wait()
            name = next(iter(source.queue)).namespace
            blocks = [*islice((b for b in source.queue if b.namespace == name), FILL_BLOCKS_MAX)]
            missing = {block: source.queue.pop(block) for block in blocks}
            if not source.queue:
                source.queued.clear()
            filled_bytes = source.filled_bytes
            try:
                async with asyncio.TaskGroup() as group:
                    task = group.create_task(self._fill(source, missing))
                    source.filling = task, name, {block.slot for block in blocks}
            finally:
                source.filling = None
                self._wanted.difference_update(set(blocks) - missing.keys())
                for block, replicas in missing.items():
                    self._enqueue(block, replicas)
            await asyncio.sleep(max(self._pause_s(source.filled_bytes - filled_bytes), _BATCH_S))

    async def _fill(self, source: Source, missing: dict[Block, Sequence[Member]]) -> None:
        """Copy blocks from a node, and remove from `missing` those that it has."""
        shard = source.member.shard  # the map may have changed since they were queued
        blocks = [
            block
            for block in missing
            if self.map.shard_of(block.slot) == shard and self._is_assigned(block.slot)
        ]
        if not blocks or not source.is_followed:
            return
        request = edge_pb2.FillRequest(context=self._context, blocks=block_messages(blocks)[0])

        def on_block(position: int, size_bytes: int) -> None:
            missing.pop(blocks[position], None)
            self.counters["edge_filled_bytes"] += size_bytes
            source.filled_bytes += size_bytes

        try:
            if await source.filler.fill(request, on_block):
                return
            missing.clear()  # probably no room, which another replica does not change
            self.counters["edge_failed_fills"] += 1
            await asyncio.sleep(_RETRY_S)
        except KvorumError as error:
            self.counters["edge_failed_fills"] += 1
            _LOG.debug("fill failed: node=%s: %s", source.member.name, error)
