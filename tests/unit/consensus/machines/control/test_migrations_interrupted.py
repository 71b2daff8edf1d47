"""A migrating slot has exactly one owner, wherever its shards or drivers crash.

Method: the real control machine and driver run over modelled shards (`moving.py`). Each message is
a *point*. A fault at a point crashes one process, and the message in flight is lost, is applied
without a response, or arrives later. Clients write, read and store after every point, and check the
results.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.control.commands import LeaseGuard
from kvorum.placement.move_driver import MoveDriver, Order
from kvorum.placement.moves import MoveStep
from tests.unit.consensus.machines.moving import SLOT, World

POINTS_MAX = 300
WAITS_MAX = 8
"""The most consecutive messages for which one fault may block writes."""


class Dead(enum.Enum):
    """The process that crashes."""

    SOURCE = enum.auto()
    TARGET = enum.auto()
    DRIVER = enum.auto()
    ALL = enum.auto()


class Fault(NamedTuple):
    """A crash.

    Attributes:
        dead: the process that crashes.
        late: the number of points after which the message in flight arrives; None for never.
    """

    dead: Dead
    late: int | None


class CutOffError(Exception):
    """A message got no response."""


class Run:
    """Runs the migration to completion through faults.

    Args:
        faults: keyed by the point at which each occurs.
        cancel_at: the point at which the move is cancelled.
    """

    def __init__(self, faults: Mapping[int, Fault], cancel_at: int | None = None) -> None:
        self.world = World()
        self.point = 0
        self._now_ms = 0
        self._faults = faults
        self._cancel_at = cancel_at
        self._late: list[tuple[int, Callable[[], object]]] = []
        self._take_over()
        while not self.world.entry.is_over:
            self._go_on()
        for _, arrive in self._late:
            arrive()
        self.world.check_end()

    def _take_over(self) -> None:
        """Start a new driver whose only state is the log."""
        _, token = self.world.log.acquire("driver", lease="moves")
        self._driver = MoveDriver(token, bytes_per_s=1_000)

    def _go_on(self) -> None:
        driver, now_ms = self._driver, self._now_ms
        driver.sync(self.world.log.entries)
        orders = driver.orders(now_ms)
        if not orders:
            self._now_ms = driver.wake_ms() or now_ms
            assert self._now_ms > now_ms, "nothing is ever ordered again"
        for order in orders:
            try:
                is_done = self._carry_out(order)
            except CutOffError:
                is_done = False
            driver.report(order, self._now_ms, is_done=is_done)

    def _carry_out(self, order: Order) -> bool:
        if isinstance(order.todo, MoveStep):
            step, guard = order.todo, LeaseGuard("moves", order.fence.token)
            entry = self.world.entry
            done = self._send(lambda: self.world.log.step(entry, step, order.step, guard))
            return done in {Outcome.OK, Outcome.ALREADY_STORED}
        for message in self.world.messages(order.todo):
            self._send(partial(message.to.get, order.fence, message))
        return True

    def _send(self, arrive: Callable[[], object]) -> object:
        """Return the result of a message, unless a fault occurs.

        Raises:
            CutOffError: a fault occurred, and the message may or may not have arrived.
        """
        self.point += 1
        self._now_ms += 1
        answer: object = None
        assert self.point < POINTS_MAX, "it does not end"
        if self.point == self._cancel_at:
            self.world.log.cancel()
        fault = self._faults.get(self.point)
        if fault is None:
            answer = arrive()
            assert answer is not False, "what was ordered last is refused"
        elif fault.late is not None:
            self._late.append((self.point + fault.late, arrive))
        for one in [one for one in self._late if one[0] <= self.point]:
            self._late.remove(one)
            one[1]()
        self.world.use()
        if fault is not None:
            self._die(fault.dead)
            raise CutOffError
        return answer

    def _die(self, dead: Dead) -> None:
        for shard, name in ((self.world.source, Dead.SOURCE), (self.world.target, Dead.TARGET)):
            if dead in {name, Dead.ALL}:
                shard.applied_step = self.world.entry.step
        if dead in {Dead.DRIVER, Dead.ALL}:
            self._take_over()


UNDISTURBED = Run({})


def test_fault_free_move_blocks_writes_for_only_a_few_messages() -> None:
    assert UNDISTURBED.world.log.owner(SLOT) == 1
    assert UNDISTURBED.world.waited == 5


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("dead", Dead)
def test_move_completes_after_a_crash_at_any_point(dead: Dead) -> None:
    for point in range(1, UNDISTURBED.point + 1):
        for late in (None, 0, 1, 6):
            world = Run({point: Fault(dead, late)}).world
            assert world.log.owner(SLOT) == 1, (point, late)
            assert world.waited <= WAITS_MAX, (point, late)


def test_move_cancelled_at_any_point_rolls_back_or_completes() -> None:
    owners = [Run({}, at).world.log.owner(SLOT) for at in range(1, UNDISTURBED.point + 1)]
    assert owners == sorted(owners)
    assert set(owners) == {0, 1}


FAULTS = st.builds(Fault, st.sampled_from(Dead), st.none() | st.integers(0, 30))


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=60)
@given(st.dictionaries(st.integers(1, 60), FAULTS, max_size=12), st.none() | st.integers(1, 60))
def test_slot_has_one_owner_under_any_fault_sequence(
    faults: dict[int, Fault], cancel_at: int | None
) -> None:
    Run(faults, cancel_at)
