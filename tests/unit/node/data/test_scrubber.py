"""Scrubber: finds flipped bits in blocks that are not read, and drops only corrupt data."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.node.data.scrubber import Scrubber
from kvorum.node.engine.events import Cold, Effect, Miss, Refetch
from tests.integration.support.settling import eventually_async
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.shelves import SIZE, Shelves, open_shelves
from tests.unit.offload import engines

FAST = 1 << 40


def flip_in_arena(shelves: Shelves, number: int) -> None:
    """Flip a bit of a block in the arena."""
    arena = shelves.driver._arena.view(0, shelves.driver._arena.capacity)
    at = bytes(arena).index(payload(number, SIZE)) + SIZE // 2
    arena[at] ^= 4


async def test_scrub_pass_verifies_every_block(tmp_path: Path) -> None:
    shelves = await open_shelves(tmp_path)
    for number in range(70):  # more than the arena holds
        shelves.put(number)
        await shelves.copied()
    scrubber = Scrubber(shelves.driver, shelves.tiers, FAST)
    assert await scrubber.run_pass() == 0
    status = shelves.driver.engine.status()
    assert status.counters["scrubbed_blocks"] == 70
    assert status.open_reads == 0
    assert status.lookup_misses + status.counters["read_misses"] == 0
    await shelves.tiers.close()


async def test_block_corrupt_in_the_arena_is_served_from_its_cold_copy(tmp_path: Path) -> None:
    shelves = await open_shelves(tmp_path)
    for number in range(5):
        shelves.put(number)
    await shelves.copied()
    flip_in_arena(shelves, 3)
    assert await Scrubber(shelves.driver, shelves.tiers, FAST).run_pass() == 1
    assert isinstance(shelves.ask(3), Cold)
    assert [await shelves.get(number) for number in range(5)] == [
        payload(number, SIZE) for number in range(5)
    ]
    await shelves.tiers.close()


@pytest.mark.parametrize("engine", [engines.Stub, engines.Lying])
async def test_offload_engine_verifies_blocks_but_its_wrong_checksums_drop_nothing(
    tmp_path: Path, engine: type[engines.Stub]
) -> None:
    with engines.offloading(engine()) as offloader:
        shelves = await open_shelves(tmp_path, offloader=offloader)
        for number in range(5):
            shelves.put(number)
        await shelves.copied()
        written = offloader.counts()["checksum"]
        assert written > 0
        flip_in_arena(shelves, 3)
        assert await Scrubber(shelves.driver, shelves.tiers, FAST).run_pass() == 1
        if engine is engines.Stub:  # once in the arena, and once on disk
            assert offloader.counts()["checksum"] == 3 * written
        assert (offloader.counts()["wrong"] > 0) == (engine is engines.Lying)
        assert await shelves.get(3) == payload(3, SIZE)
        await shelves.tiers.close()


async def test_block_corrupt_on_disk_is_dropped_and_refetched(tmp_path: Path) -> None:
    shelves = await open_shelves(tmp_path)
    effects: list[Effect] = []

    def record_and_apply(effect: Effect) -> None:
        effects.append(effect)
        shelves.tiers.apply_effect(effect)

    shelves.driver.on_effect = record_and_apply
    for number in range(60):
        shelves.put(number)
        await shelves.copied()
    assert isinstance(shelves.ask(0), Cold)
    wanted = payload(0, SIZE)
    for path in tmp_path.glob("*.seg"):
        data = path.read_bytes()
        if wanted in data:
            with path.open("r+b") as file:
                file.seek(data.index(wanted) + 7)
                file.write(bytes([wanted[7] ^ 1]))
    assert await Scrubber(shelves.driver, shelves.tiers, FAST).run_pass() == 1
    assert shelves.ask(0) is Miss.CHECKSUM
    assert [one.key for one in effects if isinstance(one, Refetch)]
    assert isinstance(shelves.ask(1), Cold), "its neighbours stay"
    await shelves.tiers.close()


async def test_scrubber_repeats_passes_until_it_is_closed(tmp_path: Path) -> None:
    shelves = await open_shelves(tmp_path)
    shelves.put(0)
    await shelves.copied()
    scrubber = Scrubber(shelves.driver, shelves.tiers, FAST, rest_s=0.001)
    scrubber.start()
    await eventually_async(lambda: shelves.driver.engine.status().counters["scrubbed_blocks"] >= 3)
    await scrubber.close()
    seen = shelves.driver.engine.status().counters["scrubbed_blocks"]
    await asyncio.sleep(0.02)
    assert shelves.driver.engine.status().counters["scrubbed_blocks"] == seen
    await shelves.tiers.close()
