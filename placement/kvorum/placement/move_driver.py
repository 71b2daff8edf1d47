"""Driver: turns what the control group says of moves into what is to be done next. Pure.

Whoever holds the lease for moves asks a driver for orders, carries them out, and reports. An order
is an action at the members of two shards, or a step that is to be committed. A driver that is new
needs nothing but the batches as the control group has them (behind a read barrier, after it has got
the lease), so there is no state to lose.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from kvorum.placement.moves import (
    ACTIVE_MAX,
    COPYING,
    HURRIED,
    Action,
    Batch,
    Fence,
    MoveStep,
    may_begin,
    next_action,
)

HURRY_MS: Final = 150
"""Milliseconds in which a batch must have come from FREEZE to its switch, or writes go on again."""
HURRY_MS_MAX: Final = 2_400
"""The same after some attempts in vain: each has four times as long as the one before.

A cluster that is too busy for the first would never be rid of its slots.
"""
RETRY_MS_MIN: Final = 50
RETRY_MS_MAX: Final = 5_000
"""Milliseconds after which what failed is tried again; they double with each failure."""

_URGENT: Final = frozenset({Action.RESUME, Action.LEAVE, Action.OPEN, Action.WITHDRAW})
"""Actions that writes may be waiting for: tried again after the least pause, as commits are."""
_BULKY: Final = frozenset({Action.CARRY, Action.IMPORT, Action.COMPARE, Action.DROP})
_MOVED: Final = frozenset({MoveStep.CLEAN, MoveStep.DONE})
"""Steps at which next to nothing is left to copy."""
_RANKS: Final[Mapping[MoveStep, int]] = {
    step: rank
    for rank, step in enumerate(
        (
            MoveStep.PLANNED,
            MoveStep.PREPARE,
            MoveStep.COPY,
            MoveStep.VERIFY,
            MoveStep.CANCEL,
            MoveStep.SWITCH,
            MoveStep.CLEAN,
            MoveStep.DONE,
        )
    )
}
"""Each step comes after those that can lead to it."""


class Entry(Protocol):
    """A batch as the control group has it."""

    @property
    def number(self) -> int:
        """Its name."""
        ...

    @property
    def batch(self) -> Batch:
        """Which slots go from where to where."""
        ...

    @property
    def step(self) -> MoveStep:
        """What it is at."""
        ...

    @property
    def changed_ms(self) -> int:
        """The log's clock when it came to that step."""
        ...


class Order(NamedTuple):
    """Something to do now.

    Attributes:
        number: of the batch.
        batch: which slots go from where to where.
        step: what the batch is at.
        todo: an action, or the step that is to be committed after `step`.
        fence: goes with every message of an action; its token with a commit.
        bytes_per_s: how fast payload may be copied; 0 for an action that copies none.
        deadline_ms: when it must be done, or it counts as failed; None if it may take its time.
    """

    number: int
    batch: Batch
    step: MoveStep
    todo: Action | MoveStep
    fence: Fence
    bytes_per_s: int = 0
    deadline_ms: int | None = None


@dataclass(slots=True)
class _Task:
    """A batch, and how far its step is."""

    batch: Batch
    step: MoveStep
    last: Action | None = None
    is_done: bool = True
    order: Order | None = None
    failures: int = 0
    rest_until_ms: int = 0
    frozen_ms: int = 0
    thaws: int = 0

    def come_to(self, step: MoveStep) -> None:
        self.step, self.last, self.is_done, self.order = step, None, True, None
        self.failures = self.rest_until_ms = self.thaws = 0

    def take(self, todo: Action | MoveStep, now_ms: int, *, is_done: bool) -> None:
        """Remember what became of an order, and when the next one may follow."""
        self.order = None
        self.failures = 0 if is_done else self.failures + 1
        pause_ms = 0 if is_done else _pause_ms(self.failures)
        if isinstance(todo, MoveStep):
            # SWITCH may still come through: writes must not go on before that is known.
            pause_ms = min(pause_ms, RETRY_MS_MIN)
        else:
            self.last, self.is_done = todo, is_done
        if todo in _URGENT:
            pause_ms = min(pause_ms, RETRY_MS_MIN)
        if todo in HURRIED and not is_done:
            pause_ms = 0  # writes go on at once, and rest from it for a while after that
            self.thaws += 1
        elif todo is Action.RESUME and is_done and self.thaws:
            pause_ms = _pause_ms(self.thaws)
        self.rest_until_ms = now_ms + pause_ms if pause_ms else 0


@dataclass(slots=True)
class Driver:
    """Drives all batches of a plan, a few at a time.

    Args:
        token: of the lease that it acts under.
        bytes_per_s: what all copies together may take.
    """

    token: int
    bytes_per_s: int
    _tasks: dict[int, _Task] = field(default_factory=dict)
    _serial: int = 0

    def see(self, entries: Iterable[Entry]) -> None:
        """Take in all batches that the control group has; what they were before changes nothing."""
        known = list(entries)
        for number in self._tasks.keys() - {entry.number for entry in known}:
            del self._tasks[number]
        for entry in known:
            task = self._tasks.get(entry.number)
            if task is None:
                self._tasks[entry.number] = _Task(entry.batch, entry.step)
            elif _RANKS[entry.step] > _RANKS[task.step]:
                task.come_to(entry.step)

    def orders(self, now_ms: int) -> list[Order]:
        """Return what is to be begun now. Each order is given once, until it is reported.

        Args:
            now_ms: of a clock that only goes forward.
        """
        active = [task.batch for task in self._tasks.values() if _is_active(task)]
        found = []
        for number, task in sorted(self._tasks.items()):
            if task.order is not None or now_ms < task.rest_until_ms:
                continue
            if task.step is MoveStep.PLANNED and not may_begin(task.batch, active):
                continue
            todo = next_action(task.step, task.last, is_done=task.is_done)
            if todo is None:
                continue
            if task.step is MoveStep.PLANNED:
                active.append(task.batch)
            task.order = self._order(number, task, todo, now_ms)
            found.append(task.order)
        return found

    def is_wanted(self, order: Order) -> bool:
        """Whether an order still stands; one that doesn't may be broken off at any point."""
        task = self._tasks.get(order.number)
        return task is not None and task.order == order

    def report(self, order: Order, now_ms: int, *, is_done: bool) -> None:
        """Say what became of an order.

        Args:
            order: as it was given.
            now_ms: see `orders`.
            is_done: whether it is sure to be done, completely. A commit that had been made before
                is done; one whose outcome isn't known is not, and is ordered again.
        """
        if not self.is_wanted(order):
            return
        task = self._tasks[order.number]
        if order.deadline_ms is not None and now_ms > order.deadline_ms:
            is_done = False
        if isinstance(order.todo, MoveStep) and is_done:
            task.come_to(order.todo)
        else:
            task.take(order.todo, now_ms, is_done=is_done)

    def wake_ms(self) -> int | None:
        """Return when to ask for orders again though nothing was reported; None for never."""
        return min(
            (task.rest_until_ms for task in self._tasks.values() if _is_resting(task)), default=None
        )

    def _order(self, number: int, task: _Task, todo: Action | MoveStep, now_ms: int) -> Order:
        self._serial += 1
        deadline_ms = None
        if todo is Action.FREEZE:
            task.frozen_ms = now_ms
        if todo in HURRIED:
            deadline_ms = task.frozen_ms + min(HURRY_MS * 4 ** min(task.thaws, 4), HURRY_MS_MAX)
        return Order(
            number,
            task.batch,
            task.step,
            todo,
            Fence(self.token, self._serial),
            self._share() if todo in _BULKY else 0,
            deadline_ms,
        )

    def _share(self) -> int:
        """Return how fast one batch may copy: each source has one at a time that does."""
        sources = {task.batch.source for task in self._tasks.values() if task.step not in _MOVED}
        return max(1, self.bytes_per_s // max(1, min(len(sources), ACTIVE_MAX)))


class Progress(NamedTuple):
    """How far a plan is.

    Attributes:
        slots: of the plan.
        moved: those that have their new owner.
        cancelled: those that stay where they were.
        eta_s: seconds until the last slot has its new owner, if it goes on as it did; None if
            nothing can be said yet.
    """

    slots: int
    moved: int
    cancelled: int
    eta_s: float | None


def progress(entries: Iterable[Entry], owners: tuple[int, ...], clock_ms: int) -> Progress:
    """Return how far a plan is, from the control group's state alone.

    Args:
        entries: all batches of the plan.
        owners: the owner of each slot.
        clock_ms: the log's clock.
    """
    known = list(entries)
    begun_ms = min((entry.changed_ms for entry in known), default=clock_ms)
    slots = moved = cancelled = lately = 0
    for entry in known:
        count = len(entry.batch.slots)
        slots += count
        if owners[entry.batch.slots[0]] == entry.batch.target:
            moved += count
            lately += count if entry.changed_ms > begun_ms else 0
        elif entry.step in {MoveStep.CANCEL, MoveStep.DONE}:
            cancelled += count
    left = slots - moved - cancelled
    if not left:
        return Progress(slots, moved, cancelled, 0.0)
    eta_s = left / lately * (clock_ms - begun_ms) / 1000 if lately else None
    return Progress(slots, moved, cancelled, eta_s)


def _is_active(task: _Task) -> bool:
    if task.step is MoveStep.PLANNED:
        return task.order is not None  # it is about to begin
    return task.step in COPYING or task.step is MoveStep.SWITCH


def _is_resting(task: _Task) -> bool:
    return task.order is None and task.rest_until_ms > 0


def _pause_ms(failures: int) -> int:
    return int(min(RETRY_MS_MAX, RETRY_MS_MIN * 2.0 ** min(failures - 1, 10)))
