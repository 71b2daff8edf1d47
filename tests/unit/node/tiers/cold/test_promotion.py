"""Reads from disk need no room in the arena, and start at the lookup."""

from __future__ import annotations

import asyncio
import os
import threading
from unittest import mock

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.core.keys import slot_of
from kvorum.node.engine.events.base import Condition, Miss, Policy
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    CorruptPart,
    Delete,
    EndRead,
    LocateParts,
    Snapshot,
    Tick,
)
from kvorum.node.engine.events.load import LimitWriters
from kvorum.node.engine.events.tiers import BeginPromote, Cold, Purpose
from kvorum.node.engine.eviction.evictor import NEW_MS
from kvorum.node.engine.tiers.read_buffers import UNREAD_MS
from kvorum.node.tiers.cold import promotion
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, key, open_tiered

ARENA_BLOCKS = 4 * MIB // 100_352


@pytest.fixture
async def tiered(tmp_path):
    """A node with blocks 0 to 99, of which the last 41 fit in its arena."""
    made = await open_tiered(tmp_path)
    await made.fill(range(100))
    yield made
    check_invariants(made.driver.engine)
    await made.tiers.close()


def open_read(tiered, numbers):
    items = [(key(number), 0, 0) for number in numbers]
    return tiered.driver.apply(BeginReadBatch(SPACE, OPAQUE.digest(), items))


def occupy_arena(tiered):
    """Keep every resident block from being evicted."""
    return open_read(tiered, range(100 - ARENA_BLOCKS, 100)).grant_id


async def test_blocks_are_read_through_buffers_when_nothing_can_be_evicted(tiered):
    occupy_arena(tiered)
    for number in range(50):
        assert await tiered.get(number) == payload(number, SIZE)
    assert tiered.count("buffered_blocks") == 50
    assert tiered.count("promoted_blocks") == tiered.count("refused_arena_full") == 0


async def test_nothing_is_read_into_an_arena_that_is_being_replaced(tiered):
    tiered.driver.apply(LimitWriters(frozenset()))
    for purpose in (Purpose.READ, Purpose.COPY):
        with pytest.raises(OverloadedError, match="replacing"):
            tiered.driver.apply(BeginPromote(SPACE, [key(0)], purpose, False))
    await tiered.tiers.promote(SPACE, [key(0)])
    assert isinstance(tiered.ask(0), Cold)
    tiered.driver.apply(LimitWriters(None))
    assert await tiered.get(0) == payload(0, SIZE)


async def test_namespace_at_its_quota_is_read_through_buffers(tmp_path):
    tiered = await open_tiered(tmp_path, policy=Policy(2, quota_bytes=11 * SIZE))
    await tiered.fill(range(30))
    open_read(tiered, range(20, 30))
    assert await tiered.get(0) == payload(0, SIZE)
    assert (tiered.count("buffered_blocks"), tiered.count("refused_quota")) == (1, 0)
    await tiered.tiers.close()


async def test_read_waits_for_a_buffer_and_leaves_open_reads_intact(tiered):
    occupy_arena(tiered)
    await tiered.tiers.promote(SPACE, [key(number) for number in range(20)])
    held = open_read(tiered, range(20))
    waiting = asyncio.ensure_future(tiered.get(20))
    await asyncio.sleep(0.02)
    assert not waiting.done()
    for number, span in enumerate(held.answers):
        assert tiered.driver.span(span.offset, span.size) == payload(number, SIZE)
    tiered.driver.apply(EndRead(held.grant_id))
    assert await waiting == payload(20, SIZE)


async def test_buffer_of_an_overwritten_or_deleted_block_is_not_served(tiered):
    grant_id = occupy_arena(tiered)
    await tiered.tiers.promote(SPACE, [key(0), key(1)])
    tiered.driver.apply(EndRead(grant_id))
    tiered.put(0, Condition.OVERWRITE, salt=1_000)
    tiered.driver.apply(Delete(SPACE, OPAQUE.digest(), (key(1),), (slot_of(key(1)),)))
    tiered.time.pass_ms(UNREAD_MS)
    tiered.driver.apply(Tick())
    await tiered.fill(range(100, 150))
    assert isinstance(tiered.ask(0), Cold)
    assert await tiered.get(0) == payload(1_000, SIZE)
    assert await tiered.get(1) is Miss.INVALIDATED


async def test_corrupt_buffer_is_read_from_disk_again(tiered):
    occupy_arena(tiered)
    await tiered.tiers.promote(SPACE, [key(0)])
    grant_id, [span] = open_read(tiered, [0])
    tiered.driver.span(span.offset, 1)[0] ^= 1
    assert tiered.driver.apply(CorruptPart(SPACE, key(0), 0, span.group, span.offset))
    tiered.driver.apply(EndRead(grant_id))
    assert await tiered.get(0) == payload(0, SIZE)


async def test_blocks_that_were_written_together_take_one_read(tiered):
    with mock.patch.object(os, "preadv", wraps=os.preadv) as read:
        await tiered.tiers.promote(SPACE, [key(number) for number in range(8)])
    assert read.call_count == 1
    for number in range(8):
        assert tiered.ask(number) == payload(number, SIZE)


async def test_corrupt_record_costs_only_its_own_block_of_a_run(tiered, tmp_path):
    for path in tmp_path.glob("*.seg"):
        if (offset := path.read_bytes().find(payload(3, SIZE))) >= 0:
            with path.open("r+b") as file:
                file.seek(offset + SIZE // 2)
                file.write(b"damage")
    await tiered.tiers.promote(SPACE, [key(number) for number in range(8)])
    assert not tiered.is_present(3)
    for number in {*range(8)} - {3}:
        assert tiered.ask(number) == payload(number, SIZE)


async def test_run_that_exceeds_the_free_memory_continues_in_buffers(tiered):
    held = open_read(tiered, range(100 - ARENA_BLOCKS + 3, 100))
    await tiered.tiers.promote(SPACE, [key(number) for number in range(8)])
    assert tiered.count("promoted_blocks") == 3
    assert tiered.count("buffered_blocks") == 5
    for number in range(8):
        assert tiered.ask(number) == payload(number, SIZE)
    tiered.driver.apply(EndRead(held.grant_id))


async def test_copy_for_a_peer_evicts_nothing(tiered):
    evicted = tiered.count("chilled_blocks")
    for number in range(50):
        await tiered.tiers.promote(SPACE, [key(number)], Purpose.COPY)
        found = tiered.driver.snapshots(SPACE, [key(number)])[0]
        assert isinstance(found, Snapshot)
        assert tiered.driver.view(found.extents[0]) == payload(number, SIZE)
        tiered.driver.apply(EndRead(found.grant_id))
    assert tiered.count("chilled_blocks") == evicted


@pytest.mark.slow
@pytest.mark.smoke
async def test_leased_blocks_leave_the_arena_for_the_disk(tiered):
    for number in range(100):
        assert tiered.look_up([number], lease_ms=60_000) == 1
        assert await tiered.get(number) == payload(number, SIZE)
    assert tiered.count("buffered_blocks") == 0
    await tiered.fill(range(100, 200))
    assert all(map(tiered.is_present, range(200)))


async def test_lookup_with_a_lease_reads_ahead_up_to_a_quarter_of_the_arena(tiered):
    tiered.look_up([30])
    for number in range(30):
        tiered.look_up([number], lease_ms=10_000)
    await eventually_async(lambda: tiered.count("promoted_blocks") == 10)
    await asyncio.sleep(0.02)
    assert tiered.count("promoted_blocks") == 10
    await tiered.fill(range(100, 150))  # stores do not evict them before their reader comes
    for number in range(30):
        await eventually_async(lambda at=number: tiered.ask(at) == payload(at, SIZE))
    assert tiered.count("promotion_read_ahead_blocks") == 30
    assert isinstance(tiered.ask(30), Cold)


@pytest.mark.parametrize("arrival", ["store", "read"])
@pytest.mark.parametrize(("age_ms", "is_kept"), [(0, True), (NEW_MS, False)])
async def test_written_prefix_leaves_before_the_new_end_of_its_prompt(
    tiered, monkeypatch, arrival, age_ms, is_kept
):
    """Method: five prompts fill the arena, and the last block of each has no copy."""
    ends = [200 + 10 * prompt + 7 for prompt in range(5)]
    for end in ends:
        for index in range(7):
            tiered.put(end - 7 + index, index=index)
        await tiered.copied()
    monkeypatch.setattr(tiered.tiers.demoter, "_start_writers", lambda: None)
    for end in ends:
        tiered.put(end, index=7)
    tiered.time.pass_ms(age_ms)
    for number in range(4):
        if arrival == "store":
            tiered.put(300 + number)
        else:
            await tiered.tiers.promote(SPACE, [key(number)])
    assert all(tiered.look_up(range(end - 7, end + 1)) == 8 for end in ends) is is_kept


async def test_unread_block_is_not_located_because_only_a_request_releases_it(tiered):
    def located_size():
        return tiered.driver.apply(LocateParts(SPACE, [key(0)], until_ms=1)).sizes[0, 0]

    await tiered.tiers.promote(SPACE, [key(0)])
    assert located_size() == 0
    assert await tiered.get(0) == payload(0, SIZE)
    assert located_size() == SIZE


async def test_unread_blocks_become_evictable(tiered):
    await tiered.tiers.promote(SPACE, [key(0)])
    tiered.time.pass_ms(UNREAD_MS)
    tiered.driver.apply(Tick())
    await tiered.fill(range(100, 150))
    assert isinstance(tiered.ask(0), Cold)


@pytest.mark.slow
@pytest.mark.smoke
async def test_read_ahead_has_several_reads_in_flight(tmp_path, monkeypatch):
    monkeypatch.setattr(promotion, "_RUN_BLOCKS_MAX", 8)
    tiered = await open_tiered(tmp_path, memory=32 * MIB, cold_bytes_max=256 * MIB)
    await tiered.fill(range(420))
    real, readers, overlapping = os.preadv, set(), threading.Event()

    def wait_for_the_others(fd, views, offset):
        # Not a barrier, at which the reads after the first four would wait for four more.
        readers.add(threading.get_ident())
        if len(readers) >= 4:
            overlapping.set()
        assert overlapping.wait(20)
        return real(fd, views, offset)

    monkeypatch.setattr(os, "preadv", wait_for_the_others)
    tiered.tiers.read_ahead(SPACE, [key(number) for number in range(80)], Purpose.READ)
    await eventually_async(lambda: tiered.count("promoted_blocks") == 80)
    await tiered.tiers.close()
