"""Which blocks are written to disk and in which order, and which a full disk keeps."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.node.engine.events.base import Condition
from kvorum.node.engine.events.blocks import EndRead, Pin
from kvorum.node.engine.events.tiers import BeginDemote, Cold
from kvorum.node.tiers.cold import demotion
from kvorum.node.tiers.cold.demotion import WriteBudget
from kvorum.node.tiers.settings import TieringSettings
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.sizes import file_bytes
from tests.unit.node.tiers.tiered_driver import SIZE, begin_restore, key, open_tiered


def put_prompt(tiered, numbers):
    for index, number in enumerate(numbers):
        tiered.put(number, index=index)
    tiered.time.pass_ms(10)


def write_order(tiered, **options):
    batch = tiered.driver.apply(BeginDemote(1 << 30, **options))
    tiered.driver.apply(EndRead(batch.grant_id))
    numbers = {key(number): number for number in range(100)}
    return [numbers[one.block.key] for one in batch.blocks]


async def settle(tiered):
    """Wait until the writers have nothing left that they would write."""
    while (written := tiered.tiers.next_round()) is not None and await written:
        pass
    await eventually_async(lambda: not tiered.tiers.demoter._writers)


async def test_a_store_is_written_although_the_arena_is_empty(tmp_path):
    tiered = await open_tiered(tmp_path)
    tiered.put(0)
    await eventually_async(lambda: tiered.count("unwritten_blocks") == 0)
    assert tiered.count("records") == 1
    await tiered.tiers.close()


async def test_backlog_is_written_as_whole_prompts_with_the_most_valuable_first(tmp_path):
    tiered = await open_tiered(tmp_path)
    for first in (0, 10, 20, 30, 40):
        put_prompt(tiered, range(first, first + 3))
    tiered.look_up(range(20, 23))
    tiered.driver.apply(Pin(SPACE, OPAQUE.digest(), (key(32),), True))
    assert write_order(tiered) == [30, 31, 32, 20, 21, 22, 0, 1, 2, 10, 11, 12, 40, 41, 42]
    assert write_order(tiered, is_final=True)[6:] == [40, 41, 42, 10, 11, 12, 0, 1, 2]
    await tiered.tiers.close()


async def test_next_turn_of_a_conversation_is_written_before_new_prompts(tmp_path):
    tiered = await open_tiered(tmp_path)
    put_prompt(tiered, range(2))
    await tiered.copied()
    put_prompt(tiered, range(10, 12))
    tiered.look_up(range(2))
    tiered.put(2, index=2)
    assert write_order(tiered) == [2, 10, 11]
    await tiered.tiers.close()


async def test_idle_demoter_sleeps_until_a_store_or_an_overwrite(tmp_path, monkeypatch):
    monkeypatch.setattr(demotion, "_RETRY_S", 3_600.0)
    tiered = await open_tiered(tmp_path)
    await eventually_async(lambda: tiered.tiers.demoter._changed._waiters)
    tiered.put(1)
    await eventually_async(lambda: tiered.count("demotion_copied_blocks") == 1)
    await eventually_async(lambda: tiered.tiers.demoter._changed._waiters)
    tiered.put(1, Condition.OVERWRITE, salt=1)
    await eventually_async(lambda: tiered.count("demotion_copied_blocks") == 2)
    await tiered.tiers.close()


async def test_sampled_backlog_is_written_whole(tmp_path, monkeypatch):
    monkeypatch.setattr("kvorum.node.engine.tiers.write_order._BACKLOG_MAX", 4)
    tiered = await open_tiered(tmp_path)
    for first in range(0, 40, 8):
        put_prompt(tiered, range(first, first + 8))
    await tiered.copied()
    assert tiered.count("records") == 40
    await tiered.tiers.close()


def test_budget_is_not_exceeded_in_any_day():
    budget, written, totals = WriteBudget(2_400_000), 0, []
    for minute in range(5 * 1_440):
        if minute // 1_440 != 2:  # an idle day earns no more than one burst
            written += max(int(budget.left_bytes(written, 60 * minute)), 0)
        totals.append(written)
    days = [after - before for before, after in zip([0, *totals], totals[1_439:], strict=False)]
    assert 2_350_000 < max(days) <= 2_400_000


async def test_writes_stop_at_the_daily_budget(tmp_path):
    settings = TieringSettings(period_s=0.005, daily_bytes_max=24 * 5 * SIZE)
    tiered = await open_tiered(tmp_path, settings=settings)
    for number in range(20):
        tiered.put(number)
    tiered.look_up([19])
    await settle(tiered)
    assert (tiered.count("records"), tiered.count("over_budget")) == (5, 1)
    for number in range(20, 60):  # the cache works on without the disk
        tiered.put(number)
    assert await tiered.get(19) == payload(19, SIZE)
    await tiered.tiers.close()


async def test_prompt_larger_than_the_arena_is_stored_whole(tmp_path):
    tiered = await open_tiered(tmp_path, memory=MIB)
    for number in range(30):
        tiered.put(number, index=number)
        await tiered.copied()
        check_invariants(tiered.driver.engine)
    assert tiered.look_up(range(30), lease_ms=10_000) == 30
    for number in range(30):
        assert await tiered.get(number) == payload(number, SIZE)
    assert tiered.count("refused_arena_full") == 0
    check_invariants(tiered.driver.engine)
    await tiered.tiers.close()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("blocks", [3, 20])
async def test_full_disk_keeps_the_head_of_a_prompt_in_use(tmp_path, blocks):
    """Method: a short prompt is copied out of its file, and a long one's files are spared."""
    tiered = await open_tiered(tmp_path, cold_bytes_max=16 * MIB)
    for index in range(blocks):
        tiered.put(index, index=index)
    await tiered.copied()
    for first in range(100, 500, 10):
        await tiered.fill(range(first, first + 10))
        tiered.time.pass_ms(1_000)
        if first % 50 == 0:  # rarely enough for it to leave the arena
            assert tiered.look_up(range(blocks)) == blocks
    assert isinstance(tiered.ask(0), Cold)
    assert not tiered.is_present(100)
    counters = tiered.driver.engine.status().counters
    assert counters["evicted_bytes"] == pytest.approx(counters["evicted_blocks"] * SIZE, rel=0.05)
    assert [await tiered.get(at) for at in range(blocks)] == [
        payload(at, SIZE) for at in range(blocks)
    ]
    assert tiered.count("device_bytes") < 1.2 * (400 + blocks) * SIZE
    assert file_bytes(tmp_path) <= 16 * MIB
    await tiered.tiers.close()


async def test_writes_end_when_the_disk_is_smaller_than_the_arena(tmp_path):
    tiered = await open_tiered(tmp_path, memory=16 * MIB, cold_bytes_max=6 * MIB)
    for number in range(120):
        tiered.put(number)
    await settle(tiered)
    await asyncio.sleep(0.05)
    assert tiered.count("demotion_copied_blocks") == 120
    tiered.look_up([0])
    await eventually_async(lambda: tiered.count("demotion_copied_blocks") == 121)
    await tiered.tiers.close()


async def test_blocks_in_use_return_to_the_arena_after_a_restart(tmp_path):
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(100))
    for number in range(70, 80):
        tiered.look_up([number])
    await tiered.tiers.close()
    again = await open_tiered(tmp_path)
    await eventually_async(lambda: again.count("warmed_blocks") == 10)
    resident = [number for number in range(100) if not isinstance(again.ask(number), Cold)]
    assert resident == list(range(70, 80))
    assert all(map(again.is_present, range(100)))
    await again.tiers.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_full_disk_evicts_nothing_before_it_knows_the_blocks_in_use(tmp_path):
    """The test's clock is behind the files' times, which must not protect the old files."""
    tiered = await open_tiered(tmp_path, memory=32 * MIB, cold_bytes_max=16 * MIB)
    await tiered.fill(range(120))
    tiered.look_up([0])
    await tiered.tiers.close()
    again = await open_tiered(tmp_path, memory=32 * MIB, cold_bytes_max=16 * MIB, restores=False)
    for number in range(200, 280):
        again.put(number)
    await asyncio.sleep(0.3)
    begin_restore(again.driver, again.tiers)
    await eventually_async(lambda: again.count("demotion_copied_blocks") == 80)
    assert not again.is_present(1)
    assert await again.get(0) == payload(0, SIZE)
    await again.tiers.close()


async def test_disk_that_does_not_keep_up_takes_no_repair(tmp_path):
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(60))
    assert tiered.tiers.repair_room_bytes > 32 * MIB
    for number in range(100, 130):
        tiered.put(number)
    tiered.tiers.next_round()
    assert (tiered.tiers.is_behind, tiered.tiers.repair_room_bytes) == (True, 0)
    await tiered.copied()
    assert not tiered.tiers.is_behind
    await tiered.tiers.close()


@pytest.mark.parametrize(("bytes_s", "blocks"), [(0, 1), (7 * SIZE, 3), (1e12, 5)])
async def test_a_round_grows_with_the_rate_of_its_drive(tmp_path, monkeypatch, bytes_s, blocks):
    """The largest round here is an eighth of the arena."""
    monkeypatch.setattr(demotion, "_ROUND_BYTES", SIZE)
    tiered = await open_tiered(tmp_path)
    [drive] = tiered.tiers._drives.all
    drive.written_bytes_s = bytes_s
    put_prompt(tiered, range(10))
    await tiered.tiers.next_round()
    assert tiered.tiers.demoter.counters.copied_blocks == blocks
    assert drive.written_bytes_s not in (0, bytes_s)
    await tiered.tiers.close()


async def test_a_block_that_is_corrupt_in_the_arena_gets_no_copy(tmp_path):
    tiered = await open_tiered(tmp_path)
    tiered.put(0)
    batch = tiered.driver.apply(BeginDemote(SIZE))
    tiered.driver.view(batch.blocks[0].extents[0])[5] ^= 1
    tiered.driver.apply(EndRead(batch.grant_id))
    await tiered.copied()
    assert not tiered.is_present(0)
    assert (tiered.tiers.demoter.counters.corrupt, tiered.count("records")) == (1, 0)
    await tiered.tiers.close()
