"""Eviction on a full drive."""

from kvorum.node.tiers.cold.compaction import SparePolicy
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
