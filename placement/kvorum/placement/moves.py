"""Moves: how slots go from one shard to another while the cluster serves. Pure.

    PLANNED ─▶ PREPARE ─▶ COPY ─▶ VERIFY ─▶ SWITCH ─▶ CLEAN ─▶ DONE
       │          └─────────┴────────┴─▶ CANCEL ──────────────▲
       └──────────────────────────────────────────────────────┘

A *batch* is slots that go together. The control group keeps the step that each batch is at; a
driver carries out the actions of that step, in order, and has the next step committed. Every action
may be repeated, by anybody: a driver that died leaves nothing behind but the step, and the next one
begins with that step's first action. The slots change their owner with the commit of SWITCH and not
before, so a batch can be cancelled until then, and only goes on from there.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final, NamedTuple

from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap

BATCH_SLOTS_MAX: Final = 1_024
"""Slots that go together: writes to so many wait at once while the strong tier switches.

However little is in it, a batch costs some twenty commits, comparisons between all members of two
shards, and a new map for every node and client.
"""
ACTIVE_MAX: Final = 8
"""Batches that are between PREPARE and SWITCH at one time."""


class MoveStep(enum.IntEnum):
    """What a batch is at. Numbers are part of the control group's log."""

    PLANNED = 1
    """It waits for its turn."""
    PREPARE = 2
    """Every node learns of it, and carries new stores and deletes to the new owner, too."""
    COPY = 3
    """The new owner is brought what was there before."""
    VERIFY = 4
    """What it lacks is looked for and brought; then writes to the strong tier wait."""
    SWITCH = 5
    """The new owner owns the slots; the old one gives up what it had of the strong tier."""
    CLEAN = 6
    """The old owner serves those who have not heard, then lets its copies go."""
    DONE = 7
    """It is over. The slots are the target's, or the source's if it was cancelled."""
    CANCEL = 8
    """The target gives up what it was brought."""


NEXT: Final[Mapping[MoveStep, frozenset[MoveStep]]] = {
    MoveStep.PLANNED: frozenset({MoveStep.PREPARE, MoveStep.DONE}),
    MoveStep.PREPARE: frozenset({MoveStep.COPY, MoveStep.CANCEL}),
    MoveStep.COPY: frozenset({MoveStep.VERIFY, MoveStep.CANCEL}),
    MoveStep.VERIFY: frozenset({MoveStep.SWITCH, MoveStep.CANCEL}),
    MoveStep.SWITCH: frozenset({MoveStep.CLEAN}),
    MoveStep.CLEAN: frozenset({MoveStep.DONE}),
    MoveStep.DONE: frozenset(),
    MoveStep.CANCEL: frozenset({MoveStep.DONE}),
}
"""The steps that may follow each."""

COPYING: Final = frozenset({MoveStep.PREPARE, MoveStep.COPY, MoveStep.VERIFY})
"""Steps at which source and target both take what is stored, and the source owns the slots."""
SWITCHED: Final = frozenset({MoveStep.SWITCH, MoveStep.CLEAN})
"""Steps at which the target owns the slots, and the source still serves them."""


class Action(enum.Enum):
    """What a driver does. Each may be repeated at any time while the batch is at its step."""

    SETTLE = enum.auto()
    """Wait until all members of both shards that are up act by the batch's step."""
    CARRY = enum.auto()
    """Have the source's members offer their blocks and deletes to the target's."""
    IMPORT = enum.auto()
    """Bring the target's group the strong tier's entries."""
    RESUME = enum.auto()
    """Let writes to the source's strong tier go on."""
    COMPARE = enum.auto()
    """Look for what the target lacks, and bring it, until next to nothing is missing."""
    FREEZE = enum.auto()
    """Let writes to the source's strong tier wait."""
    COMPLETE = enum.auto()
    """Bring the target's group the last entries; from then on it could answer as the source's."""
    LEAVE = enum.auto()
    """Have the target's group answer reads, then the source's give up the slots."""
    OPEN = enum.auto()
    """Let writes to the target's strong tier begin."""
    REST = enum.auto()
    """Wait until nobody comes with an older map, and the target holds every payload."""
    DROP = enum.auto()
    """Have members that do not own the slots hand on what they hold of them, and drop it."""
    FORGET = enum.auto()
    """Have the source's group forget its entries."""
    WITHDRAW = enum.auto()
    """Have the target's group forget what it was brought."""


ACTIONS: Final[Mapping[MoveStep, tuple[Action, ...]]] = {
    MoveStep.PLANNED: (),
    MoveStep.PREPARE: (Action.SETTLE,),
    MoveStep.COPY: (Action.CARRY, Action.IMPORT),
    # It begins with RESUME because whoever drove it before may have died with writes waiting.
    MoveStep.VERIFY: (Action.RESUME, Action.COMPARE, Action.FREEZE, Action.COMPLETE),
    MoveStep.SWITCH: (Action.LEAVE, Action.OPEN),
    MoveStep.CLEAN: (Action.REST, Action.DROP, Action.FORGET),
    MoveStep.DONE: (),
    MoveStep.CANCEL: (Action.WITHDRAW, Action.RESUME, Action.SETTLE, Action.DROP),
}
"""What is done at each step, in order."""

HURRIED: Final = frozenset({Action.FREEZE, Action.COMPLETE})
"""Actions while writes wait: if one fails, its step begins anew, and so with letting them go on."""


class Batch(NamedTuple):
    """Slots that go from one shard to another together, in ascending order."""

    source: int
    target: int
    slots: tuple[int, ...]


class Fence(NamedTuple):
    """Travels with all that an action sends; who has seen a greater one for a batch refuses it.

    So nothing takes effect after what was ordered later: neither a message that was given up and is
    still on its way, nor one of a driver that was overtaken.

    Attributes:
        token: of the lease that the driver acts under.
        serial: counts what the driver tried under it.
    """

    token: int
    serial: int


class Moving(NamedTuple):
    """What is going on with one slot."""

    source: int
    target: int
    step: MoveStep


def served(slots: SlotMap, shard: int, moving: Iterable[tuple[Batch, MoveStep]]) -> SlotMap:
    """Return the owners of the slots as the members of a shard go by them.

    What is on its way from or to the shard counts as its own: not everybody hears at once whom to
    ask, so both serve it until the source lets its copies go.
    """
    ours = (one.slots for one, step in moving if step in COPYING | SWITCHED and shard in one[:2])
    return slots.given(chain.from_iterable(ours), shard)


def next_action(
    step: MoveStep, last: Action | None = None, *, is_done: bool = True
) -> Action | MoveStep | None:
    """Return what a driver does next with a batch.

    Args:
        step: that the control group says the batch is at.
        last: the action of that step that was tried last; None if there was none.
        is_done: whether it is done; a driver that doesn't know says no.

    Returns:
        An action, or the step that is to be committed; None if the batch is over. A batch that is
        PLANNED begins at once: whoever drives it sees to `may_begin`.
    """
    actions = ACTIONS[step]
    position = 0 if last is None else actions.index(last) + 1
    if not is_done and last is not None:
        position = 0 if last in HURRIED else position - 1
    if position < len(actions):
        return actions[position]
    return _AFTER.get(step)


_AFTER: Final[Mapping[MoveStep, MoveStep]] = {
    MoveStep.PLANNED: MoveStep.PREPARE,
    MoveStep.PREPARE: MoveStep.COPY,
    MoveStep.COPY: MoveStep.VERIFY,
    MoveStep.VERIFY: MoveStep.SWITCH,
    MoveStep.SWITCH: MoveStep.CLEAN,
    MoveStep.CLEAN: MoveStep.DONE,
    MoveStep.CANCEL: MoveStep.DONE,
}


def cancelled(step: MoveStep) -> MoveStep | None:
    """Return the step of a batch that is cancelled; None if it is too late for that."""
    if step is MoveStep.PLANNED:
        return MoveStep.DONE
    return MoveStep.CANCEL if step in COPYING else None


def batches(moves: Iterable[Move]) -> tuple[Batch, ...]:
    """Cut a plan into batches, so ordered that those next to one another differ in their source.

    Equal plans give equal batches.
    """
    slots: dict[tuple[int, int], list[int]] = {}
    for move in moves:
        slots.setdefault((move.source, move.target), []).append(move.slot)
    cut = [
        (start, Batch(source, target, tuple(sorted(found)[start : start + BATCH_SLOTS_MAX])))
        for (source, target), found in slots.items()
        for start in range(0, len(found), BATCH_SLOTS_MAX)
    ]
    return tuple(batch for _, batch in sorted(cut, key=lambda one: (one[0], one[1][:2][::-1])))


def may_begin(batch: Batch, active: Iterable[Batch]) -> bool:
    """Whether a planned batch may begin beside those that are between PREPARE and SWITCH.

    A source reads and sends for one batch at a time.
    """
    others = list(active)
    return len(others) < ACTIVE_MAX and all(batch.source != one.source for one in others)
