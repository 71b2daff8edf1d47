"""Who follows a group hears of news at once, and of nothing once a second at most."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from kvorum.consensus.interface import AppliedThrough, Event
from kvorum.consensus.machines import ControlMachine, Kind, NamespacePolicy, Outcome, Result
from kvorum.consensus.machines.command import NO_SESSION
from kvorum.consensus.machines.control.commands import create_namespace
from kvorum.node.groups.control_view import ControlFeed, ControlUpdate
from kvorum.node.groups.group import KEEPALIVE_S
from kvorum.node.strong.named_values import NamedValueStore, WatchUpdate
from tests.unit.node.stand import OPAQUE

COMMANDS = 200
PATIENCE_S = 60.0


class Control:
    """A replica whose machine takes commands at once."""

    def __init__(self) -> None:
        self.machine = ControlMachine()
        self.callbacks: list[Callable[[Event], None]] = []

    def subscribe(self, callback: Callable[[Event], None]) -> Callable[[], None]:
        self.callbacks.append(callback)
        return lambda: None

    def create(self, name: str) -> Outcome:
        index = self.machine.applied + 1
        body = create_namespace("t", name, OPAQUE.canonical(), NamespacePolicy(2))
        result = self.machine.apply(index, NO_SESSION.command(Kind.CREATE_NAMESPACE, body))
        for callback in self.callbacks:
            callback(AppliedThrough(index))
        return Result.decode(result).outcome

    async def change_nothing(self) -> None:
        """Apply many commands that are refused, and let whoever follows see each."""
        for _ in range(COMMANDS):
            self.create("one")
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            await asyncio.sleep(0)


async def test_steps_that_change_nothing_are_not_told_one_by_one() -> None:
    control = Control()
    assert control.create("one") is Outcome.OK
    steps: list[ControlUpdate] = []

    async def follow() -> None:
        async for step in ControlFeed(cast("Any", control)).updates(0):
            steps.append(step)  # noqa: PERF401  # one at a time

    began = time.monotonic()
    following = asyncio.create_task(follow())
    async with asyncio.timeout(PATIENCE_S):
        while not steps:
            await asyncio.sleep(0)
        await control.change_nothing()
        control.create("two")
        while steps[-1].revision != control.machine.revision:
            await asyncio.sleep(0)
        news = len([step for step in steps if step.changes])
        assert news == 2
        assert len(steps) <= news + (time.monotonic() - began) / KEEPALIVE_S
        while steps[-1].changes:  # nothing happens, and that is told too
            await asyncio.sleep(0.01)
    following.cancel()


async def test_watchers_of_values_do_not_hear_of_what_is_none_of_theirs() -> None:
    control = Control()
    told: list[WatchUpdate] = []
    named_values = NamedValueStore(
        cast("Any", SimpleNamespace(group=control)), *[cast("Any", None)] * 2
    )

    async def watch() -> None:
        async for one in named_values.watch(cast("Any", SimpleNamespace(number=1)), "", 0):
            told.append(one)  # noqa: PERF401  # one at a time

    began = time.monotonic()
    watching = asyncio.create_task(watch())
    async with asyncio.timeout(PATIENCE_S):
        while not told:
            await asyncio.sleep(0)
        await control.change_nothing()
        assert len(told) <= 1 + (time.monotonic() - began) / KEEPALIVE_S
        last = control.machine.revision
        while told[-1].revision != last:  # who goes on elsewhere begins behind what it has seen
            await asyncio.sleep(0.01)
    watching.cancel()
