"""Schedules the actions and commits of slot migrations. Does no I/O.

The node that holds the migration lease takes orders from a `MoveDriver`, executes them and reports
the results. An order is an action on two shards or a step to commit. A new driver needs only the
control group's batches, read behind a barrier after acquiring the lease, so a crash loses no state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from kvorum.placement.moves import (
    ACTIVE_MAX,
    COPYING,
    FREEZE_ACTIONS,
    Action,
    Batch,
    Fence,
    MoveStep,
    may_begin,
    next_action,
)

FREEZE_MS: Final = 150
"""Time from FREEZE to the switch, after which writes resume and the attempt fails."""
FREEZE_MS_MAX: Final = 2_400
"""The limit grows fourfold per failed attempt up to this, so that a busy cluster can finish."""
RETRY_MS_MIN: Final = 50
RETRY_MS_MAX: Final = 5_000
"""Retry delays double with each failure, between these bounds."""

_URGENT: Final = frozenset({Action.RESUME, Action.LEAVE, Action.OPEN, Action.WITHDRAW})
"""Actions that writes may be blocked on; like commits, they are retried after the minimum delay."""
_BULKY: Final = frozenset({Action.COPY_BLOCKS, Action.IMPORT, Action.COMPARE, Action.DROP})
_MOVED: Final = frozenset({MoveStep.CLEAN, MoveStep.DONE})
"""Steps with almost nothing left to copy."""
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
"""A topological order of the steps."""


class Entry(Protocol):
    """A batch as recorded by the control group."""

    @property
    def number(self) -> int:
        """The batch's id."""
        ...

    @property
    def batch(self) -> Batch:
        """The slots, their source and their target."""
        ...

    @property
    def step(self) -> MoveStep:
        """The current step."""
        ...

    @property
    def changed_ms(self) -> int:
        """The log clock when the batch reached its step."""
        ...


class Order(NamedTuple):
    """Work to start now.

    Attributes:
        number: the batch's id.
        batch: the slots, their source and their target.
        step: the batch's current step.
        todo: an action, or the next step to commit.
        fence: sent with every message of an action; commits carry its token.
        bytes_per_s: the copy rate limit; 0 for actions that copy no payload.
        deadline_ms: later completion counts as a failure; None for no deadline.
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
    """A batch and its progress within the current step."""

    batch: Batch
    step: MoveStep
    last: Action | None = None
    is_done: bool = True
    order: Order | None = None
    failures: int = 0
    retry_at_ms: int = 0
    frozen_ms: int = 0
    failed_freezes: int = 0

    def enter_step(self, step: MoveStep) -> None:
        self.step, self.last, self.is_done, self.order = step, None, True, None
        self.failures = self.retry_at_ms = self.failed_freezes = 0

    def take(self, todo: Action | MoveStep, now_ms: int, *, is_done: bool) -> None:
        """Record an order's result and schedule the next one."""
        self.order = None
        self.failures = 0 if is_done else self.failures + 1
        pause_ms = 0 if is_done else _pause_ms(self.failures)
        if isinstance(todo, MoveStep):
            # SWITCH may still commit, and writes stay frozen until that is known.
            pause_ms = min(pause_ms, RETRY_MS_MIN)
        else:
            self.last, self.is_done = todo, is_done
        if todo in _URGENT:
            pause_ms = min(pause_ms, RETRY_MS_MIN)
        if todo in FREEZE_ACTIONS and not is_done:
            pause_ms = 0  # resume writes at once; back off after that
            self.failed_freezes += 1
        elif todo is Action.RESUME and is_done and self.failed_freezes:
            pause_ms = _pause_ms(self.failed_freezes)
        self.retry_at_ms = now_ms + pause_ms if pause_ms else 0


@dataclass(slots=True)
class MoveDriver:
    """Drives the batches of a plan, a few at a time.

    Args:
        token: the fencing token of the migration lease.
        bytes_per_s: the rate limit of all copies together.
    """

    token: int
    bytes_per_s: int
    _tasks: dict[int, _Task] = field(default_factory=dict)
    _serial: int = 0

    def sync(self, entries: Iterable[Entry]) -> None:
        """Update from all of the control group's batches; stale steps are ignored."""
        known = list(entries)
        for number in self._tasks.keys() - {entry.number for entry in known}:
            del self._tasks[number]
        for entry in known:
            task = self._tasks.get(entry.number)
            if task is None:
                self._tasks[entry.number] = _Task(entry.batch, entry.step)
            elif _RANKS[entry.step] > _RANKS[task.step]:
                task.enter_step(entry.step)

    def orders(self, now_ms: int) -> list[Order]:
        """Return the orders to start at monotonic time `now_ms`; none repeats until reported."""
        active = [task.batch for task in self._tasks.values() if _is_active(task)]
        found = []
        for number, task in sorted(self._tasks.items()):
            if task.order is not None or now_ms < task.retry_at_ms:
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
        """Whether an order is still current; an obsolete one may be cancelled at any point."""
        task = self._tasks.get(order.number)
        return task is not None and task.order == order

    def report(self, order: Order, now_ms: int, *, is_done: bool) -> None:
        """Report an order's result.

        Set `is_done` only if it certainly completed. A step that was already committed is done; a
        commit with an unknown outcome is not, and is ordered again.
        """
        if not self.is_wanted(order):
            return
        task = self._tasks[order.number]
        if order.deadline_ms is not None and now_ms > order.deadline_ms:
            is_done = False
        if isinstance(order.todo, MoveStep) and is_done:
            task.enter_step(order.todo)
        else:
            task.take(order.todo, now_ms, is_done=is_done)

    def wake_ms(self) -> int | None:
        """Return when to call `orders` again if nothing is reported, or None."""
        return min(
            (task.retry_at_ms for task in self._tasks.values() if _is_backing_off(task)),
            default=None,
        )

    def _order(self, number: int, task: _Task, todo: Action | MoveStep, now_ms: int) -> Order:
        self._serial += 1
        deadline_ms = None
        if todo is Action.FREEZE:
            task.frozen_ms = now_ms
        if todo in FREEZE_ACTIONS:
            deadline_ms = task.frozen_ms + min(
                FREEZE_MS * 4 ** min(task.failed_freezes, 4), FREEZE_MS_MAX
            )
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
        """Return one batch's share of the rate; each source copies one batch at a time."""
        sources = {task.batch.source for task in self._tasks.values() if task.step not in _MOVED}
        return max(1, self.bytes_per_s // max(1, min(len(sources), ACTIVE_MAX)))


class Progress(NamedTuple):
    """The progress of a plan.

    Attributes:
        slots: all slots in the plan.
        moved: those that have their new owner.
        cancelled: those that keep their old owner.
        eta_s: remaining time at the rate so far; None if it cannot be estimated yet.
    """

    slots: int
    moved: int
    cancelled: int
    eta_s: float | None


def progress(entries: Iterable[Entry], owners: tuple[int, ...], clock_ms: int) -> Progress:
    """Compute a plan's progress from its batches, the slot owners and the log clock."""
    known = list(entries)
    begun_ms = min((entry.changed_ms for entry in known), default=clock_ms)
    slots = moved = cancelled = recent = 0
    for entry in known:
        count = len(entry.batch.slots)
        slots += count
        if owners[entry.batch.slots[0]] == entry.batch.target:
            moved += count
            recent += count if entry.changed_ms > begun_ms else 0
        elif entry.step in {MoveStep.CANCEL, MoveStep.DONE}:
            cancelled += count
    left = slots - moved - cancelled
    if not left:
        return Progress(slots, moved, cancelled, 0.0)
    eta_s = left / recent * (clock_ms - begun_ms) / 1000 if recent else None
    return Progress(slots, moved, cancelled, eta_s)


def _is_active(task: _Task) -> bool:
    if task.step is MoveStep.PLANNED:
        return task.order is not None  # it is about to begin
    return task.step in COPYING or task.step is MoveStep.SWITCH


def _is_backing_off(task: _Task) -> bool:
    return task.order is None and task.retry_at_ms > 0


def _pause_ms(failures: int) -> int:
    return int(min(RETRY_MS_MAX, RETRY_MS_MIN * 2.0 ** min(failures - 1, 10)))
