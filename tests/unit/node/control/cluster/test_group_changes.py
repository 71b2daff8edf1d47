"""A group's followers get changes immediately, and empty updates at most once a second."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.interface import AppliedThrough, Event
from kvorum.consensus.machines.command import NO_SESSION, Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import create_namespace
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.node.control.cluster.control_view import ControlFeed, ControlUpdate
from kvorum.node.control.cluster.group import KEEPALIVE_S
from kvorum.node.member.strong.named_values import NamedValueStore, WatchUpdate
from tests.unit.node.fake_node import OPAQUE

COMMANDS = 200
TIMEOUT_S = 60.0


class Control:
    """A replica that applies commands immediately."""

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
        """Apply many commands that are refused, yielding to followers after each."""
        for _ in range(COMMANDS):
            self.create("one")
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.smoke
async def test_control_feed_coalesces_empty_updates_into_keepalives() -> None:
    control = Control()
    assert control.create("one") is Outcome.OK
    steps: list[ControlUpdate] = []

    async def follow() -> None:
        async for step in ControlFeed(cast("Any", control)).updates(0):
            steps.append(step)  # noqa: PERF401  # one at a time

    began = time.monotonic()
    following = asyncio.create_task(follow())
    async with asyncio.timeout(TIMEOUT_S):
        while not steps:
            await asyncio.sleep(0)
        await control.change_nothing()
        control.create("two")
        while steps[-1].revision != control.machine.revision:
            await asyncio.sleep(0)
        changed = len([step for step in steps if step.changes])
        assert changed == 2
        assert len(steps) <= changed + (time.monotonic() - began) / KEEPALIVE_S
        while steps[-1].changes:  # a keepalive follows when nothing changes
            await asyncio.sleep(0.01)
    following.cancel()


@pytest.mark.slow
@pytest.mark.smoke
async def test_named_value_watch_coalesces_unrelated_changes_into_keepalives() -> None:
    control = Control()
    updates_seen: list[WatchUpdate] = []
    named_values = NamedValueStore(
        cast("Any", SimpleNamespace(group=control)), *[cast("Any", None)] * 2
    )

    async def watch() -> None:
        async for one in named_values.watch(cast("Any", SimpleNamespace(number=1)), "", 0):
            updates_seen.append(one)  # noqa: PERF401  # one at a time

    began = time.monotonic()
    watching = asyncio.create_task(watch())
    async with asyncio.timeout(TIMEOUT_S):
        while not updates_seen:
            await asyncio.sleep(0)
        await control.change_nothing()
        assert len(updates_seen) <= 1 + (time.monotonic() - began) / KEEPALIVE_S
        last = control.machine.revision
        while updates_seen[-1].revision != last:  # so that a resumed watch starts from here
            await asyncio.sleep(0.01)
    watching.cancel()
