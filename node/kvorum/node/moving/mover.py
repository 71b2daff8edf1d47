"""Mover: drives the moves of slots, whenever it is this node that has the lease for it.

`placement.driving` decides what is to be done next. Here it is carried out, and steps are committed
to the control group. A mover has no state of its own: whoever gets the lease next begins each batch
at the step that the control group knows.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final, Protocol

from kvorum.consensus.machines import ControlMachine, Kind, Outcome
from kvorum.consensus.machines.moves import StepMove
from kvorum.core.errors import KvorumError
from kvorum.node.groups import Groups
from kvorum.node.groups.changes import Changes
from kvorum.node.groups.group import Group
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.moving.lease import MoveLease
from kvorum.node.moving.throttle import throttle_of
from kvorum.placement import Action, MoveStep
from kvorum.placement.driving import Driver, Order

_LOG: Final = logging.getLogger(__name__)

COMMIT_S: Final = 2.0
"""Seconds that committing a step may take before it is asked for again."""
_BARRIER_S: Final = 5.0
_LOOK_S: Final = 1.0


class Carrier(Protocol):
    """Carries out the actions of one tier."""

    async def carry_out(self, order: Order) -> bool:
        """Carry an action out; return whether it is sure to be done, completely.

        It is cancelled when the order does not stand any more, and may be given again at any time.

        Raises:
            KvorumError: it is not done, or that is not known.
        """
        ...


EVENTUAL: Final = frozenset({Action.SETTLE, Action.CARRY, Action.COMPARE, Action.REST, Action.DROP})
"""Actions that blocks of the eventual tier need."""
STRONG: Final = frozenset(Action) - {Action.SETTLE, Action.CARRY, Action.DROP}
"""Actions that blocks and values of the strong tier need."""


class Mover:
    """Drives moves.

    Args:
        groups: this node's; if it is no member of the control group, it drives nothing.
        lifecycle: who this node is, and whether it drains.
        eventual: carries out the actions `EVENTUAL`.
        strong: carries out the actions `STRONG`, behind those of the eventual tier.
    """

    def __init__(
        self, groups: Groups, lifecycle: Lifecycle, eventual: Carrier, strong: Carrier
    ) -> None:
        self._groups = groups
        self._lifecycle = lifecycle
        self._carriers = ((eventual, EVENTUAL), (strong, STRONG))
        self._failed: dict[int, str] = {}
        self._frozen_ms: dict[int, int] = {}

    async def run(self) -> None:
        """Drive whatever there is to drive until cancelled; at once over if that is never us."""
        control = self._groups.control
        if control is None:
            return
        lease = MoveLease(control, self._lifecycle.identity.member.name)
        async for _ in Changes(control).rounds():
            if self._lifecycle.draining or not lease.is_wanted():
                continue
            try:
                if await lease.acquire():
                    _LOG.info("drives moves: token=%d", lease.token)
                    await self._lead(control, lease)
            except KvorumError as error:
                _LOG.info("does not drive moves: %s", error)

    async def _lead(self, control: Group[ControlMachine], lease: MoveLease) -> None:
        """Drive until all is over or the lease is lost."""
        keeping = asyncio.ensure_future(lease.keep())
        driving = asyncio.ensure_future(self._drive(control, lease))
        try:
            await asyncio.wait((keeping, driving), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (keeping, driving):
                task.cancel()
            await asyncio.gather(keeping, driving, return_exceptions=True)
        if driving.cancelled():
            keeping.result()  # raises why
        driving.result()
        await lease.release()

    async def _drive(self, control: Group[ControlMachine], lease: MoveLease) -> None:
        await control.barrier(_BARRIER_S)
        driver, wake = Driver(lease.token, throttle_of(control.machine)), asyncio.Event()
        under_way: dict[asyncio.Task[bool], Order] = {}
        forget = control.subscribe(lambda _: wake.set())
        try:
            while any(control.machine.moves.active()) and not self._lifecycle.draining:
                wake.clear()
                driver.see(control.machine.moves.table.records())
                driver.bytes_per_s = throttle_of(control.machine)
                _collect(driver, under_way)
                for order in driver.orders(_now_ms()):
                    task = asyncio.ensure_future(self._do(control, lease, order))
                    task.add_done_callback(lambda _: wake.set())
                    under_way[task] = order
                await _rest(wake, driver.wake_ms())
        finally:
            forget()
            self._frozen_ms.clear()
            for task in under_way:
                task.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)

    async def _do(self, control: Group[ControlMachine], lease: MoveLease, order: Order) -> bool:
        """Do what is ordered; return whether it is sure to be done."""
        ends_s = None if order.deadline_ms is None else order.deadline_ms / 1000
        if order.todo is Action.FREEZE:
            self._frozen_ms[order.number] = _now_ms()
        try:
            async with asyncio.timeout_at(ends_s):
                if isinstance(order.todo, MoveStep):
                    is_done = await self._commit(control, lease, order, order.todo)
                else:
                    is_done = await self._act(order, order.todo)
        except (KvorumError, TimeoutError) as error:
            self._note(order, f"{type(error).__name__}: {error}")
            return False
        except Exception:  # noqa: BLE001  # a defect must end neither this node nor its successor
            _LOG.exception("a move failed: batch=%d todo=%s", order.number, order.todo.name)
            return False
        if is_done:
            self._failed.pop(order.number, None)
            _LOG.debug("done: batch=%d todo=%s", order.number, order.todo.name)
            if order.todo in (Action.OPEN, Action.RESUME) and order.number in self._frozen_ms:
                waited_ms = _now_ms() - self._frozen_ms.pop(order.number)
                _LOG.info("writes waited: batch=%d ms=%d", order.number, waited_ms)
        return is_done

    async def _act(self, order: Order, action: Action) -> bool:
        for carrier, actions in self._carriers:
            if action in actions and not await carrier.carry_out(order):
                self._note(order, "it takes longer")
                return False
        return True

    async def _commit(
        self, control: Group[ControlMachine], lease: MoveLease, order: Order, after: MoveStep
    ) -> bool:
        body = StepMove(order.number, order.step, after, lease.guard).encode()
        result = await control.submit(Kind.STEP_MOVE, body, COMMIT_S)
        if result.outcome in (Outcome.OK, Outcome.ALREADY_STORED):
            _LOG.info("slots move: batch=%d step=%s", order.number, after.name)
            return True
        self._note(order, result.outcome.name)  # it was cancelled, or another node drives
        return False

    def _note(self, order: Order, why: str) -> None:
        """Log what changed, not every attempt."""
        text = f"{order.todo.name}: {why}"
        if self._failed.get(order.number) != text:
            self._failed[order.number] = text
            _LOG.info("a move waits: batch=%d todo=%s", order.number, text)


def _collect(driver: Driver, under_way: dict[asyncio.Task[bool], Order]) -> None:
    """Report what has ended, and break off what is not wanted any more."""
    for task, order in list(under_way.items()):
        if task.done():
            del under_way[task]
            is_done = not task.cancelled() and task.result()
            driver.report(order, _now_ms(), is_done=is_done)
        elif not driver.is_wanted(order):
            task.cancel()


async def _rest(wake: asyncio.Event, until_ms: int | None) -> None:
    """Wait until something happens, or it is time."""
    until_s = asyncio.get_running_loop().time() + _LOOK_S
    try:
        async with asyncio.timeout_at(
            until_s if until_ms is None else min(until_s, until_ms / 1000)
        ):
            await wake.wait()
    except TimeoutError:
        pass


def _now_ms() -> int:
    return round(asyncio.get_running_loop().time() * 1000)
