"""Which copies a fetch of a remote hit starts. The test decides when each of them ends."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events.base import Miss
from kvorum.node.host import read_ahead
from kvorum.node.host.read_ahead import LEASE_S, ReadAhead

MIB = 1 << 20
GIB = 1 << 30


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


class Home:
    """A `ReadAhead` on a fake node. A key is its prompt's number and its position."""

    def __init__(self, capacity_bytes, block_tokens):
        fingerprint = SimpleNamespace(block_tokens=block_tokens, digest=lambda: b"")
        self.record = SimpleNamespace(id="n", created=1, fingerprint=fingerprint)
        self.ahead = ReadAhead(self, self.copy, capacity_bytes)
        self.started = []
        self.running = {}
        self.present = set()
        self.leased = set()
        self.fetches = []
        self.now_s = 0.0

    async def copy(self, _, slots):
        keys = list(slots)
        span = keys[0][0], keys[0][1], keys[-1][1] + 1
        self.started.append(span)
        self.running[span] = done = asyncio.Future()
        try:
            if await done:
                self.present.update(keys)
        finally:
            del self.running[span]

    async def apply(self, touch):
        self.leased.update(self.present.intersection(touch.keys))
        return [None if key in self.present else Miss.NEVER_STORED for key in touch.keys], 0

    def look_up(self, prompt, blocks, block_bytes=16 * MIB, first=0):
        keys = [bytes((prompt, at)) for at in range(blocks)]
        self.ahead.remember(self.record, keys, first, [block_bytes] * (blocks - first))

    async def fetch(self, prompt, start, end):
        slots = {bytes((prompt, at)): 0 for at in range(start, end)}
        self.fetches.append(asyncio.create_task(self.ahead.fetch(self.record, slots)))
        await settle()
        return self.fetches[-1]

    async def finish(self, *, has_arrived=True):
        """End the running copies, and those that start then."""
        while self.running:
            next(iter(self.running.values())).set_result(has_arrived)
            await settle()


@asynccontextmanager
async def new_home(capacity_bytes=256 * GIB, block_tokens=128):
    home = Home(capacity_bytes, block_tokens)
    with mock.patch.object(read_ahead, "time", SimpleNamespace(monotonic=lambda: home.now_s)):
        yield home
        home.ahead.close()
        for task in home.fetches:
            task.cancel()
        await settle()
        assert not home.running


async def test_a_lookup_copies_nothing_and_a_fetch_skips_what_the_engine_has():
    async with new_home() as home:
        home.look_up(1, 64)
        await settle()
        assert home.started == []
        await home.fetch(1, 48, 50)
        await home.finish()
        assert home.started == [(1, 48, 64)]


async def test_two_segments_run_at_a_time_up_to_the_limit_of_a_hit():
    async with new_home() as home:
        home.look_up(1, 200)
        windows = [await home.fetch(1, start, start + 2) for start in (0, 2, 4, 0)]
        assert list(home.running) == [(1, 0, 16), (1, 16, 32)]
        home.running[1, 0, 16].set_result(True)
        await settle()
        assert all(window.done() for window in windows)
        assert list(home.running) == [(1, 16, 32), (1, 32, 48)]
        await home.finish()
        assert home.started == [(1, start, start + 16) for start in (0, 16, 32, 48)]
        assert home.leased == home.present

        await home.fetch(1, 64, 66)
        await home.finish()
        assert home.started[4:] == [(1, start, start + 16) for start in (64, 80, 96, 112)]


async def test_blocks_that_are_segments_by_themselves_are_copied_together():
    async with new_home(block_tokens=2048) as home:
        home.look_up(1, 43, block_bytes=5 * MIB, first=3)
        await home.fetch(1, 3, 9)
        await home.finish()
        assert home.started == [(1, 3, 19), (1, 19, 35), (1, 35, 43)]


async def test_all_hits_share_a_quarter_of_the_arena_until_their_leases_end():
    async with new_home(GIB) as home:
        for prompt in (1, 2, 3):
            home.look_up(prompt, 64)
        await home.fetch(1, 14, 16)
        await home.fetch(2, 14, 16)
        await home.finish()
        assert home.started == [(1, 14, 30), (1, 30, 32), (2, 14, 16)]
        home.now_s += LEASE_S
        await home.fetch(3, 14, 16)
        await home.finish()
        assert home.started[3:] == [(3, 14, 30), (3, 30, 32)]


async def test_many_running_hits_each_get_less():
    async with new_home() as home:
        for prompt in range(8):
            home.look_up(prompt, 200)
            await home.fetch(prompt, 0, 2)
        await home.finish()
        ends = {prompt: end for prompt, _, end in home.started}
        assert (ends[0], ends[7]) == (64, 16)


async def test_slow_copies_shorten_the_distance_and_fast_ones_restore_it():
    async with new_home() as home:
        for prompt in range(4):
            home.look_up(prompt, 200)
            await home.fetch(prompt, 0, 2)
            home.now_s += 0 if prompt else 7
            await home.finish()
        ends = {prompt: end for prompt, _, end in home.started}
        assert ends == {0: 64, 1: 32, 2: 64, 3: 64}


async def test_the_copies_end_when_the_last_reader_gives_up():
    async with new_home() as home:
        home.look_up(1, 64)
        first, second = await home.fetch(1, 0, 2), await home.fetch(1, 0, 2)
        first.cancel()
        await settle()
        assert len(home.running) == 2
        second.cancel()
        await settle()
        assert (home.running, len(home.started)) == ({}, 2)


async def test_no_copy_starts_after_the_reader_has_left():
    async with new_home() as home:
        home.look_up(1, 64)
        await home.fetch(1, 0, 2)
        home.running[1, 0, 16].set_result(True)
        await settle()
        home.now_s += LEASE_S
        await home.finish()
        assert home.started[-1] == (1, 32, 48)


@pytest.mark.parametrize("error", [None, UnavailableError("the node has no lease")])
async def test_after_a_failed_copy_only_requested_blocks_are_copied(error):
    async with new_home() as home:
        home.look_up(1, 200)
        window = await home.fetch(1, 0, 2)
        if error is not None:
            home.running[1, 0, 16].set_exception(error)
            await settle()
        await home.finish(has_arrived=False)
        await window
        await home.fetch(1, 64, 66)
        await home.finish(has_arrived=False)
        assert home.started == [(1, 0, 16), (1, 16, 32), (1, 0, 2), (1, 64, 66)]


async def test_a_block_that_was_evicted_after_its_copy_is_copied_again():
    async with new_home() as home:
        home.look_up(1, 16)
        for start in (0, 8):
            await home.fetch(1, start, start + 2)
            await home.finish()
        assert home.started == [(1, 0, 16), (1, 8, 10)]


async def test_blocks_of_a_forgotten_lookup_are_copied_as_requested(monkeypatch):
    monkeypatch.setattr(read_ahead, "SOURCES_MAX", 20)
    async with new_home() as home:
        for prompt in (1, 2, 2):
            home.look_up(prompt, 16)
        await home.fetch(1, 0, 2)
        await home.fetch(2, 0, 2)
        assert home.started == [(1, 0, 2), (2, 0, 16)]


def test_engines_with_recent_remote_hits_divide_the_share_for_prefetches():
    ahead = Home(64 * GIB, 128).ahead
    with mock.patch.object(read_ahead.time, "monotonic", return_value=0.0) as now:
        assert [ahead.prefetch_share(engine) for engine in (1, 2, 1)] == [
            16 * GIB,
            8 * GIB,
            8 * GIB,
        ]
        now.return_value = 50.0
        assert ahead.prefetch_share(1) == 8 * GIB
        now.return_value = 70.0
        assert ahead.prefetch_share(1) == 16 * GIB
