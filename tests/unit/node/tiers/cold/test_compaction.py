"""Eviction on a full drive."""

from tests.unit.node.tiers.blocks import MIB, open_cold_store


async def test_drive_that_is_too_small_for_the_blocks_in_use_keeps_the_pinned_ones(tmp_path):
    opened = await open_cold_store(tmp_path, bytes_max=4 * MIB, segment_bytes=MIB // 2)
    pinned = set(await opened.write(*range(12), size=100_000))

    def in_use(handles, since_ms):
        """Only pinned blocks are in use in the far future."""
        return [one for one in handles if one in pinned or since_ms < 1 << 60]

    for first in range(12, 72, 4):
        await opened.write(*range(first, first + 4), size=100_000)
        await opened.store.reclaim(in_use)
    assert opened.lost
    assert all(map(opened.store.catalog.find, pinned))
    await opened.store.close()
