"""Periodic jobs share their wake-ups. On virtual time."""

import asyncio

import pytest

from kvorum.system import periodic
from tests.unit.client import virtual
from tests.unit.client.virtual import stall, timed


async def times_of(period_s, count, delay_s=0.0):
    """Return the times of the next ticks after a delay, from the time of the call."""
    loop = asyncio.get_running_loop()
    start_s, times = loop.time(), []
    await asyncio.sleep(delay_s)
    for _ in range(count):
        await periodic.tick(period_s)
        times.append(round(loop.time() - start_s, 3))
    return times


@timed
async def test_jobs_that_start_at_different_times_tick_together():
    fast, slow = await asyncio.gather(times_of(0.25, 4), times_of(1, 2, delay_s=0.1))
    assert fast == [0.25, 0.5, 0.75, 1]
    assert slow == [1, 2]


@timed
async def test_jobs_of_one_instant_share_one_timer(monkeypatch):
    loop, timers = asyncio.get_running_loop(), []
    monkeypatch.setattr(loop, "call_at", lambda when, *_, **__: timers.append(when))
    for period_s in (0.5, 1, 0.5, 1):
        periodic.call_at_tick(period_s, print)
    assert len(timers) == 2


def test_each_loop_has_its_own_phase():
    async def first_tick(start_s):
        await asyncio.sleep(start_s)
        await periodic.tick(1)
        return round(asyncio.get_running_loop().time() % 1, 3)

    assert [virtual.run(first_tick(start_s)) for start_s in (0.1, 0.7)] == [0.1, 0.7]


@timed
async def test_a_timer_that_fires_early_does_not_repeat_its_tick(monkeypatch):
    loop = asyncio.get_running_loop()
    call_at = loop.call_at
    monkeypatch.setattr(loop, "call_at", lambda at, *args, **kw: call_at(at - 0.001, *args, **kw))
    await periodic.tick(1)
    start_s = loop.time()
    await periodic.tick(1)
    assert loop.time() - start_s == pytest.approx(1)


@timed
async def test_ticks_that_a_stall_missed_are_not_made_up():
    calls = []
    task = asyncio.create_task(periodic.every(1, lambda: calls.append(None)))
    await asyncio.sleep(0.5)
    stall(60)
    await asyncio.sleep(0.1)
    assert len(calls) == 1
    task.cancel()
    await asyncio.sleep(5)
    assert len(calls) == 1


@timed
async def test_wait_ends_with_the_event_or_the_tick_and_clears_the_event():
    loop, event = asyncio.get_running_loop(), asyncio.Event()
    start_s = loop.time()
    loop.call_later(0.3, event.set)
    assert await periodic.wait(event, 1)
    await asyncio.sleep(1)
    assert not event.is_set(), "the tick of a finished wait set the event"
    assert not await periodic.wait(event, 1)
    assert loop.time() - start_s == pytest.approx(2)
    assert not event.is_set()


@timed
async def test_a_failed_job_does_not_stop_the_others():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    periodic.call_at_tick(1, lambda: 1 / 0)
    with pytest.raises(KeyError):
        await periodic.every(1, {}.popitem)
    assert [type(context["exception"]) for context in errors] == [ZeroDivisionError]


@timed
async def test_a_job_can_cancel_another_of_the_same_tick():
    jobs, calls = [], []
    periodic.call_at_tick(1, lambda: jobs.pop().cancel())
    jobs.append(periodic.call_at_tick(1, lambda: calls.append(None)))
    await periodic.tick(1)
    assert not calls
