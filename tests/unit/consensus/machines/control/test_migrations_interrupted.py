"""A slot moves while its shards and drivers die at every point: never two owners, never none.

Method: the real control machine and the real driver over modelled shards (`moving.py`).
Whatever is sent is a *point*. A fault strikes at one: somebody dies, and the message that was on
its way is lost, has taken effect without anybody knowing, or arrives later. Clients write, read and
store after every point, and check what they get.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.consensus.machines import Outcome
from kvorum.consensus.machines.control.commands import LeaseGuard
from kvorum.placement import MoveStep
from kvorum.placement.move_driver import MoveDriver, Order
from tests.unit.consensus.machines.moving import SLOT, World

POINTS_MAX = 300
WAITS_MAX = 8
"""Messages for which writes may wait at one time if one fault strikes."""


class Dead(enum.Enum):
    """Who dies."""

    SOURCE = enum.auto()
    TARGET = enum.auto()
    DRIVER = enum.auto()
    ALL = enum.auto()


class Fault(NamedTuple):
    """A death.

    Attributes:
        dead: who dies.
        late: after how many points the message arrives that was on its way; None for never.
    """

    dead: Dead
    late: int | None


class CutOffError(Exception):
    """A message was not answered."""


class Run:
    """Drives the world to its end through faults.

    Args:
        faults: by the point at which each strikes.
        cancel_at: the point at which somebody cancels the move.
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
        """Begin as a driver that knows nothing but the log."""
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
        """Return what a message comes to, unless a fault strikes.

        Raises:
            CutOffError: one did, and nobody knows whether it arrived.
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
                shard.heard = self.world.entry.step
        if dead in {Dead.DRIVER, Dead.ALL}:
            self._take_over()


UNDISTURBED = Run({})


def test_a_move_that_nothing_disturbs_lets_writes_wait_for_a_few_messages_only() -> None:
    assert UNDISTURBED.world.log.owner(SLOT) == 1
    assert UNDISTURBED.world.waited == 5


@pytest.mark.parametrize("dead", Dead)
def test_every_interrupted_prefix_is_finished(dead: Dead) -> None:
    for point in range(1, UNDISTURBED.point + 1):
        for late in (None, 0, 1, 6):
            world = Run({point: Fault(dead, late)}).world
            assert world.log.owner(SLOT) == 1, (point, late)
            assert world.waited <= WAITS_MAX, (point, late)


def test_a_move_that_is_cancelled_anywhere_goes_back_or_is_finished() -> None:
    owners = [Run({}, at).world.log.owner(SLOT) for at in range(1, UNDISTURBED.point + 1)]
    assert owners == sorted(owners)
    assert set(owners) == {0, 1}


FAULTS = st.builds(Fault, st.sampled_from(Dead), st.none() | st.integers(0, 30))


@settings(max_examples=60)
@given(st.dictionaries(st.integers(1, 60), FAULTS, max_size=12), st.none() | st.integers(1, 60))
def test_no_series_of_faults_confuses_owners(
    faults: dict[int, Fault], cancel_at: int | None
) -> None:
    Run(faults, cancel_at)
