"""Virtual time, the event loop under it, and death between any two effects."""

import asyncio
import contextlib
import random
from collections.abc import Callable

import pytest

from tests.sim.disk import SimDisk
from tests.sim.process import CrashedError, HostClock, Process
from tests.sim.world import World


def process(world: World, clock: HostClock | None = None) -> Process:
    return Process(world, "p", clock or HostClock(), SimDisk(random.Random(0)), random.Random(0))


def spawn(one: Process, make: Callable[[], object]) -> None:
    one.world.at(one.world.now_s, lambda: one.loop.create_task(make()), one)  # type: ignore[arg-type]


def test_asyncio_runs_in_virtual_time() -> None:
    world = World(0)
    one = process(world)
    seen: list[float] = []

    async def nap() -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        await asyncio.sleep(100)
        seen.append(loop.time() - began_s)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await asyncio.Event().wait()
        seen.append(await loop.run_in_executor(None, lambda: 7))

    spawn(one, nap)
    world.run_until(200)
    assert seen == [pytest.approx(100), 7]


def test_a_process_dies_at_every_effect_and_no_handler_catches_it() -> None:
    """Goal: each of ten effects can be the last. Method: doom it at each in turn."""
    for last in range(1, 11):
        world = World(0)
        one = process(world)
        done: list[int] = []

        async def work(one: Process = one, done: list[int] = done) -> None:
            for number in range(10):
                with contextlib.suppress(Exception):  # a program that catches all it can
                    one.point(f"effect {number}")
                done.append(number)
                await asyncio.sleep(1)

        one.doom(last)
        spawn(one, work)
        world.run_until(100)
        assert done == list(range(last - 1))
        assert one.dead


def test_killed_process_has_no_effects_while_it_unwinds() -> None:
    world = World(0)
    one = process(world)
    outcomes: list[str] = []

    async def work() -> None:
        try:
            await asyncio.sleep(50)
        finally:
            try:
                one.point("a last will")
                outcomes.append("effect")
            except CrashedError:
                outcomes.append("none")

    spawn(one, work)
    world.at(10, one.kill)
    world.run_until(100)
    assert outcomes == ["none"]


def test_a_paused_process_runs_late_and_in_order() -> None:
    world = World(0)
    one = process(world)
    ran: list[tuple[float, int]] = []
    for number in range(5):
        world.at(number, lambda number=number: ran.append((world.now_s, number)), one)  # type: ignore[misc]
    world.at(1.5, lambda: one.pause(3.5))
    world.run_until(10)
    assert ran == [(0, 0), (1, 1), (3.5, 2), (3.5, 3), (4, 4)]


def test_a_clock_drifts_without_going_back_and_timers_follow_it() -> None:
    world = World(0)
    clock = HostClock()
    one = process(world, clock)
    fired: list[float] = []
    clock.drift(0.0, 0.5)
    before = one.monotonic_s()
    one.loop.call_later(1.0, lambda: fired.append(world.now_s))
    world.run_until(10)
    assert fired == [2.0]
    assert one.monotonic_s() == before + 5
    clock.drift(10.0, 2.0)
    assert one.monotonic_s() == before + 5
    wall_ms = one.wall_ms()
    clock.jump_ms = -5000
    assert one.wall_ms() == wall_ms - 5000


def test_events_at_equal_times_run_in_scheduling_order() -> None:
    world = World(0)
    order: list[int] = []
    for number in range(100):
        world.at(1.0 if number % 2 else 0.5, lambda number=number: order.append(number))  # type: ignore[misc]
    world.run_until(2.0)
    assert order == [*range(0, 100, 2), *range(1, 100, 2)]
