"""A fake control group for migration tests: a real state machine that applies immediately."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from kvorum.consensus.interface import AppliedThrough, Event
from kvorum.consensus.machines.command import Kind, Result
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import UnavailableError
from kvorum.node.member.migration.coordinator import MigrationCoordinator, TierMigrator
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Action, MoveStep
from tests.integration.support.settling import eventually_async
from tests.unit.consensus.machines.moving import Mover as Log


class Control:
    """Stands in for the replicas of all nodes; commands fail while `is_cut` is set."""

    def __init__(self) -> None:
        self.log = Log(ControlMachine())
        self.log.bootstrap()
        self.machine = self.log.machine
        self.is_leader = True
        self.is_cut = False
        self.callbacks: list[Callable[[Event], None]] = []

    @property
    def now_ms(self) -> int:
        return 1_000_000 + round(asyncio.get_running_loop().time() * 1000)

    def subscribe(self, callback: Callable[[Event], None]) -> Callable[[], None]:
        self.callbacks.append(callback)
        return lambda: self.callbacks.remove(callback)

    async def barrier(self, _: float) -> None:
        if self.is_cut:
            raise UnavailableError("no leader")

    async def submit(self, kind: Kind, body: bytes, _: float) -> Result:
        await self.barrier(0)
        result = self.log.run(kind, body, stamp_ms=self.now_ms)
        for callback in tuple(self.callbacks):
            callback(AppliedThrough(self.machine.applied))
        return result

    async def wait_finished(self) -> None:
        await eventually_async(lambda: not any(self.machine.moves.active()))


class FakeMigrator(TierMigrator):
    """Records actions and completes them at once, except those in `fails`, `blocks` or `errors`."""

    def __init__(self) -> None:
        self.done: list[tuple[MoveStep, Action]] = []
        self.tokens: set[int] = set()
        self.fails: set[Action] = set()
        self.blocks: set[Action] = set()
        self.errors: dict[Action, Exception] = {}
        self.blocked = 0
        self.cancelled_actions = 0

    async def carry_out(self, order: Order) -> bool:
        assert isinstance(order.todo, Action)
        self.tokens.add(order.fence.token)
        if order.todo in self.errors:
            raise self.errors[order.todo]
        if order.todo in self.blocks:
            self.blocked += 1
            try:
                await asyncio.Event().wait()
            finally:
                self.cancelled_actions += 1
        self.done.append((order.step, order.todo))
        return order.todo not in self.fails


def make_coordinator(
    control: Control, name: str, eventual: TierMigrator, strong: TierMigrator
) -> MigrationCoordinator:
    """Return the migration coordinator of a node that has a replica of the control group."""
    identity = SimpleNamespace(member=SimpleNamespace(name=name))
    lifecycle = SimpleNamespace(draining=False, identity=identity)
    groups = SimpleNamespace(control=control)
    return MigrationCoordinator(cast("Any", groups), cast("Any", lifecycle), eventual, strong)
