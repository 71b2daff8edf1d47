"""Scrubber: finds flipped bits in blocks that are not read, and drops only corrupt data."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.node.data.scrubber import Scrubber
from kvorum.node.engine.events.base import Effect, Miss, Refetch
from kvorum.node.engine.events.tiers import Cold
from tests.integration.support.settling import eventually_async
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, TieredDriver, open_tiered
from tests.unit.offload import engines

FAST = 1 << 40


def flip_in_arena(tiered: TieredDriver, number: int) -> None:
    """Flip a bit of a block in the arena."""
    arena = tiered.driver._arena.view(0, tiered.driver._arena.capacity)
    at = bytes(arena).index(payload(number, SIZE)) + SIZE // 2
    arena[at] ^= 4


@pytest.mark.slow
@pytest.mark.smoke
async def test_scrub_pass_verifies_every_block(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    for number in range(70):  # more than the arena holds
        tiered.put(number)
        await tiered.copied()
    scrubber = Scrubber(tiered.driver, tiered.tiers, FAST)
    assert await scrubber.run_pass() == 0
    status = tiered.driver.engine.status()
    assert status.counters["scrubbed_blocks"] == 70
    assert status.open_reads == 0
    assert status.lookup_misses + status.counters["read_misses"] == 0
    await tiered.tiers.close()


async def test_block_corrupt_in_the_arena_is_served_from_its_cold_copy(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    for number in range(5):
        tiered.put(number)
    await tiered.copied()
    flip_in_arena(tiered, 3)
    assert await Scrubber(tiered.driver, tiered.tiers, FAST).run_pass() == 1
    assert isinstance(tiered.ask(3), Cold)
    assert [await tiered.get(number) for number in range(5)] == [
        payload(number, SIZE) for number in range(5)
    ]
    await tiered.tiers.close()


@pytest.mark.parametrize("engine", [engines.Stub, engines.WrongResults])
async def test_offload_engine_verifies_blocks_but_its_wrong_checksums_drop_nothing(
    tmp_path: Path, engine: type[engines.Stub]
) -> None:
    with engines.offloading(engine()) as offloader:
        tiered = await open_tiered(tmp_path, offloader=offloader)
        for number in range(5):
            tiered.put(number)
        await tiered.copied()
        written = offloader.counts()["checksum"]
        assert written > 0
        flip_in_arena(tiered, 3)
        assert await Scrubber(tiered.driver, tiered.tiers, FAST).run_pass() == 1
        if engine is engines.Stub:  # once in the arena, and once on disk
            assert offloader.counts()["checksum"] == 3 * written
        assert (offloader.counts()["wrong"] > 0) == (engine is engines.WrongResults)
        assert await tiered.get(3) == payload(3, SIZE)
        await tiered.tiers.close()


async def test_block_corrupt_on_disk_is_dropped_and_refetched(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    effects: list[Effect] = []

    def record_and_apply(effect: Effect) -> None:
        effects.append(effect)
        tiered.tiers.apply_effect(effect)

    tiered.driver.on_effect = record_and_apply
    for number in range(60):
        tiered.put(number)
        await tiered.copied()
    assert isinstance(tiered.ask(0), Cold)
    wanted = payload(0, SIZE)
    for path in tmp_path.glob("*.seg"):
        data = path.read_bytes()
        if wanted in data:
            with path.open("r+b") as file:
                file.seek(data.index(wanted) + 7)
                file.write(bytes([wanted[7] ^ 1]))
    assert await Scrubber(tiered.driver, tiered.tiers, FAST).run_pass() == 1
    assert tiered.ask(0) is Miss.CHECKSUM
    assert [one.key for one in effects if isinstance(one, Refetch)]
    assert isinstance(tiered.ask(1), Cold), "its neighbours stay"
    await tiered.tiers.close()


async def test_scrubber_repeats_passes_until_it_is_closed(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    tiered.put(0)
    await tiered.copied()
    scrubber = Scrubber(tiered.driver, tiered.tiers, FAST, rest_s=0.001)
    scrubber.start()
    await eventually_async(lambda: tiered.driver.engine.status().counters["scrubbed_blocks"] >= 3)
    await scrubber.close()
    seen = tiered.driver.engine.status().counters["scrubbed_blocks"]
    await asyncio.sleep(0.02)
    assert tiered.driver.engine.status().counters["scrubbed_blocks"] == seen
    await tiered.tiers.close()
