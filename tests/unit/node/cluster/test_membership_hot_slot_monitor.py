"""Spreading: who hears that a slot is hot, and whose word ends with it."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.node.cluster import membership as hot_slot_monitor
from kvorum.node.cluster.membership import HotSlotMonitor, HotSlots, Membership
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.placement import ClusterFile, SlotMap
from tests.integration.support.settling import eventually_async
from tests.unit.node.stand import stand

FILE = ClusterFile.local(3, 2, range(7000, 7006), bytes(32), "p" * 16, "a" * 16)
OURS, THEIRS = (FILE.map.slots.owners.index(shard) for shard in (0, 1))


async def _untold(_: SlotMap) -> None:
    """There is no data process."""


async def test_the_engine_hears_of_this_shards_hot_slots_until_those_who_say_so_are_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hot_slot_monitor, "MEASURE_S", 0.001)
    made, hot = stand(), HotSlots()
    membership = Membership(FILE.map, "kvorum-a-0", made.driver.clock, 3_000, hot)
    membership.record_response("kvorum-b-0", 1, draining=False)
    hot.record_report("kvorum-b-0", (OURS, THEIRS))
    running = asyncio.ensure_future(
        HotSlotMonitor(membership, ServedSlots(0, FILE.map, _untold), made.near).run()
    )
    try:
        await eventually_async(lambda: hot.served == (OURS,))
        assert made.driver.engine._state.hot_misses.slots == {OURS}
        made.time.pass_ms(3_001)
        await eventually_async(lambda: hot.served == ())
        assert hot.slots == made.driver.engine._state.hot_misses.slots == set()
    finally:
        running.cancel()


async def test_a_node_that_takes_no_part_looks_at_nothing() -> None:
    membership = Membership(FILE.map, "kvorum-a-0", stand().driver.clock, 3_000)
    async with asyncio.timeout(10):
        await HotSlotMonitor(membership, ServedSlots(0, FILE.map, _untold), stand().near).run()
