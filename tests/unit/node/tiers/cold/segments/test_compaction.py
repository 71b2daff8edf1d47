"""Eviction on a full drive."""

import asyncio

import pytest

from kvorum.node.tiers.cold.segments import compaction
from kvorum.node.tiers.cold.segments.compaction import SparePolicy
from tests.integration.support.settling import eventually_async
from tests.unit.node.tiers.blocks import MIB, open_cold_store


async def test_drive_that_is_too_small_for_the_blocks_in_use_keeps_the_pinned_ones(tmp_path):
    opened = await open_cold_store(tmp_path, bytes_max=4 * MIB, segment_bytes=MIB // 2)
    pinned = set(await opened.write(*range(12), size=100_000))

    def in_use(handles, since_ms):
        return [one for one in handles if one in pinned or since_ms is not None]

    for first in range(12, 72, 4):
        await opened.write(*range(first, first + 4), size=100_000)
        await opened.store.reclaim(in_use)
    assert opened.lost
    assert all(map(opened.store.catalog.find, pinned))
    await opened.store.close()


def test_files_are_spared_for_any_block_in_use_and_then_only_for_pins():
    used, pinned = 1, 2
    policy = SparePolicy(2, lambda records, _: [record for record in records if record == pinned])
    assert not policy.should_spare([])
    assert [policy.should_spare([used]) for _ in range(3)] == [True, True, False]
    assert [policy.should_spare([used, pinned]) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("last", ["drop", "close", "restore"])
async def test_the_event_that_makes_a_file_sparse_wakes_the_compactor(tmp_path, monkeypatch, last):
    monkeypatch.setattr(compaction, "_PERIOD_S", 0.0)
    settings = {"segment_bytes": MIB, "compact_bytes_s": 1 << 40}
    opened = await open_cold_store(tmp_path, **settings | {"compact_bytes_s": 0})
    if last != "restore":
        await opened.store.close()
        opened = await open_cold_store(tmp_path, **settings)
    handles = await opened.write(*range(10 if last == "close" else 30))
    await asyncio.sleep(0.01)  # the compactor finds nothing
    for handle in handles[1:-1]:
        opened.store.drop(handle)
    if last == "close":
        await asyncio.sleep(0.01)
        await opened.write(10, size=MIB // 2)
    elif last == "restore":
        await opened.store.close()
        opened = await open_cold_store(tmp_path, **settings)
    await eventually_async(lambda: opened.store.counters.compacted_records)
    await opened.store.close()
