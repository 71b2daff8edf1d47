"""Copies blocks of namespaces with local placement between zones; see docs/design/zones.md.

A copy is made when a client reads or pins a block that its zone lacks. Anti-entropy also offers the
other zones the pinned and the most used blocks, within a budget.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

from kvorum.core.config.zone_prices import CopyBudget
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Refetch, Replicate
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.cluster import ListMostUsed
from kvorum.node.engine.status import ListUsage
from kvorum.node.member.groups.prices import ClusterPrices
from kvorum.node.member.replication.comparison import ReplicaComparer
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1.zone_traffic import restored_bytes


class ZoneCopies:
    """Makes this node's copies, and keeps its budget."""

    def __init__(
        self,
        config: NodeConfig,
        driver: EngineClient,
        replicator: Replicator,
        prices: ClusterPrices,
    ) -> None:
        self._driver = driver
        self._replicator = replicator
        self._prices = prices
        self._budget = CopyBudget(config.pinned_bytes_max)
        self._copied_bytes = 0
        self._refused_pins = 0
        # At the last complete offer to a peer: its incarnation, and the lookup hits here.
        self._offered: dict[NamespaceId, dict[str, tuple[int, int]]] = {}
        self._records: tuple[NamespaceRecord, ...] = ()  # when `_offered` was last pruned

    def counters(self) -> dict[str, int]:
        """Return the bytes charged to the budget, and the pinned blocks that did not fit in it."""
        return {"zone_copy_bytes": self._copied_bytes, "zone_copy_refused_pins": self._refused_pins}

    async def fetch(
        self, record: NamespaceRecord, slots: Mapping[bytes, int], timeout_s: float, *, to_pin: bool
    ) -> None:
        """Copy the absent blocks in `slots` (key to slot) from the other zones that have them."""
        digest = record.fingerprint.digest()
        infos = await self._driver.apply(Stat(record.id, digest, tuple(slots)))
        absent = tuple(key for key, info in zip(slots, infos, strict=True) if info.miss is not None)
        if not absent or (to_pin and not self._budget.allows(1, is_pinned=True)):
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                wanted = [Refetch(record.id, key, slots[key], 1, 0) for key in absent]
                await self._replicator.fetch_now(wanted)
        if to_pin:
            arrived = await self._driver.apply(Stat(record.id, digest, absent))
            self._charge(sum(info.size_bytes for info in arrived))

    async def offer(
        self,
        record: NamespaceRecord,
        stream: ReplicationStream,
        comparer: ReplicaComparer,
        throttle: BackfillThrottle,
    ) -> bool:
        """Send a peer the pinned and the most used blocks that it lacks, while the budget lasts.

        Returns:
            Whether there was nothing to send.

        Raises:
            KvorumError: the comparison failed.
        """
        status = await self._driver.totals()
        self._budget.earn(restored_bytes(status.counters), self._prices.current)

        async def send(block: Replicate, *, is_pinned: bool) -> bool:
            if fits := self._budget.allows(block.size_bytes, is_pinned=is_pinned):
                self._charge(block.size_bytes)
                await throttle.offer(stream, block)
            return fits

        lacks_pinned = False
        async for pinned in comparer.pins.send(record.id, ALL_SLOTS, periodic=True):
            for block in pinned:
                lacks_pinned = True
                self._refused_pins += not await send(block, is_pinned=True)
        uses = await self._driver.apply(ListUsage(1, record.id))
        offered = self._offered_of(record.id)
        state = stream.peer_incarnation, sum(use.lookup_hits for use in uses)
        if offered.get(stream.peer.name) == state:
            return not lacks_pinned  # a full peer evicts copies, and would get them in every round
        used = await self._driver.apply(ListMostUsed(record.id))
        if used and self._budget.allows(used[0].size_bytes, is_pinned=False):
            await stream.wait_acknowledged()  # queued blocks would look missing
            lacking = comparer.compare(record.id, {block.slot for block in used}, releasing=True)
            keys = {block.key async for found in lacking for block in found}
            for block in used:
                if block.key in keys and not await send(block, is_pinned=False):
                    return False
            offered[stream.peer.name] = state
        return not lacks_pinned and not used

    def _offered_of(self, name: NamespaceId) -> dict[str, tuple[int, int]]:
        if (records := self._driver.records()) is not self._records:
            self._records = records
            live = {record.id for record in records if not record.deleted}
            self._offered = {x: offered for x, offered in self._offered.items() if x in live}
        return self._offered.setdefault(name, {})

    def _charge(self, size_bytes: int) -> None:
        self._budget.spend(size_bytes)
        self._copied_bytes += size_bytes
