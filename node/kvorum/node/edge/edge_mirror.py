"""The mirror of an edge node, which follows all core nodes and reports the blocks in use."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.control.copies.fills import block_messages
from kvorum.node.control.copies.mirror import Mirror, Source
from kvorum.node.engine.events.blocks import Pin
from kvorum.node.engine.events.cluster import Block, ListOccupiedSlots
from kvorum.node.ipc.mirror_messages import ListUsed, SetLease
from kvorum.placement.edges import EdgeMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system import periodic
from kvorum.v1 import edge_pb2

REPORT_S: Final = 2.0
"""Interval at which the edge reports the blocks in use, and updates its pins."""


class EdgeMirror(Mirror):
    """The blocks of an edge node. It also needs the control group's lease."""

    _control_until_s = 0.0
    _assignment: EdgeMap | None = None

    @property
    def lease_s(self) -> float:
        """Seconds for which the edge may serve without another renewal; 0 if it may not."""
        return max(self._until_s() - time.monotonic(), 0.0)

    async def renew(self, until_s: float) -> None:
        """Extend the control group's lease. After a lapse, start with an empty cache."""
        if time.monotonic() >= self._control_until_s:
            await self._drop(ALL_SLOTS)  # slots may have moved through shards that are gone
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
        occupied = await self._driver.apply(ListOccupiedSlots(ALL_SLOTS))
        await self._drop(slot for slot in occupied if not self._is_assigned(slot))

    async def run(self) -> NoReturn:
        """Follow the members of the map until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report_use(), name="use reports")
            await super().run()

    def _members(self) -> Collection[Member]:
        return self.map.members

    def _is_assigned(self, slot: int) -> bool:
        edge = self._own if self._assignment is None else self._assignment.edge_of(slot)
        return edge is not None and edge.name == self._own.name

    def _holders(self, block: Block) -> tuple[Member, ...]:
        record = self._driver.record(block.namespace)
        if record is None:
            return ()
        policy = record.policy
        count = limits.ZONES_MAX if policy.at_writer else policy.replicas
        return self.map.replicas(block.slot, count or limits.REPLICAS_DEFAULT)

    def _until_s(self) -> float:
        return min(self._control_until_s, self._followed_until_s())

    def _publish_lease(self) -> None:
        self._driver.post(SetLease(self._until_s()))

    async def _report_use(self) -> NoReturn:
        while True:
            await periodic.tick(REPORT_S)
            with contextlib.suppress(KvorumError):  # the data process is busy
                used, by_source = await self._driver.apply(ListUsed()), defaultdict(list)
                for block in used.blocks:
                    for source in filter(None, map(self._followed, self._holders(block))):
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

    async def _report(self, source: Source, blocks: list[Block], pins: dict[Block, bool]) -> None:
        """Report blocks to one replica, and record in `pins` whether any replica pins them."""
        request = edge_pb2.ReportUseRequest(context=self._context, blocks=block_messages(blocks)[0])
        with contextlib.suppress(KvorumError):
            response = await source.peer.call(source.peer.edges.ReportUse, request, REPORT_S)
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
        await self._driver.apply_all(events)
