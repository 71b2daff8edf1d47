"""A cold tier that keeps only pins, as on a member without drives."""

from pathlib import Path

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.engine.events.blocks import Pin
from kvorum.node.tiers.cold import pin_directory
from kvorum.node.tiers.cold.segments.recovery import has_segments
from kvorum.node.tiers.settings import TieringSettings
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, key, open_tiered


@pytest.fixture
async def tiered(tmp_path):
    settings = TieringSettings(period_s=0.005, only_pins=True)
    opened = await open_tiered(tmp_path, memory=16 * MIB, cold_bytes_max=4 * MIB, settings=settings)
    await eventually_async(lambda: opened.tiers.demoter.knows_use)
    yield opened
    await opened.tiers.close()


def mark(tiered, *numbers, pinned):
    tiered.driver.apply(Pin(SPACE, OPAQUE.digest(), tuple(map(key, numbers)), pinned))
    tiered.tiers.demoter._on_pin_change()  # the engine reports changes only to a pin log


async def pin(tiered, *numbers):
    mark(tiered, *numbers, pinned=True)
    await tiered.tiers.demoter.write_pins(SPACE, list(map(key, numbers)), TIMEOUT_S)


def written(tiered, numbers):
    return [one for one in numbers if tiered.driver.engine.sources(SPACE, [key(one)])[0]]


async def test_a_pin_waits_for_its_block_and_ancestors_and_nothing_else_is_written(tiered):
    for number in range(4):
        tiered.put(number, index=number)
    tiered.put(10)
    await pin(tiered, 2)
    assert written(tiered, range(11)) == [0, 1, 2]


async def test_a_block_that_is_unpinned_during_its_write_leaves_the_disk(tiered, monkeypatch):
    drives = tiered.tiers._drives
    write = drives.write

    async def unpin_and_write(items):
        mark(tiered, 0, pinned=False)
        await eventually_async(lambda: not tiered.tiers.demoter._may_have_unpinned)
        return await write(items)

    monkeypatch.setattr(drives, "write", unpin_and_write)
    tiered.put(0)
    await pin(tiered, 0)
    await eventually_async(lambda: not tiered.count("records"))


async def test_a_full_disk_refuses_a_pin_and_keeps_the_earlier_ones(tiered):
    for number in range(70):
        tiered.put(number)
    await pin(tiered, *range(5))
    with pytest.raises(OverloadedError, match="no room"):
        await pin(tiered, *range(5, 70))
    assert written(tiered, range(5)) == [*range(5)]
    assert not tiered.tiers._drives.all[0].store.counters.lost_records


async def test_a_leased_block_stays_in_the_arena_although_it_still_has_a_copy(tiered):
    """A client may have mapped it. Nothing is awaited, so the copy is not dropped meanwhile."""
    tiered.put(0)
    await pin(tiered, 0)
    assert tiered.look_up([0], lease_ms=60_000) == 1
    mark(tiered, 0, pinned=False)
    for number in range(1, 250):
        tiered.put(number)
    assert tiered.ask(0) == payload(0, SIZE)


async def test_a_start_keeps_the_pin_directory_of_a_relative_state_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    directory = Path(pin_directory.NAME)
    first = await open_tiered(directory, state_dir=Path())
    await first.fill([0])
    await first.tiers.close()

    second = await open_tiered(directory, state_dir=Path())
    try:
        assert has_segments(directory)
        await eventually_async(lambda: second.is_present(0))
        assert await second.get(0) == payload(0, SIZE)
    finally:
        await second.tiers.close()
