"""The state machine of a live slot migration between two shards.

    PLANNED ─▶ PREPARE ─▶ COPY ─▶ VERIFY ─▶ SWITCH ─▶ CLEAN ─▶ DONE
       │          └─────────┴────────┴─▶ CANCEL ──────────────▲
       └──────────────────────────────────────────────────────┘

Slots move in *batches*. The control group records each batch's step; a driver runs that step's
actions in order and then commits the next step. Actions are idempotent, so after a crash the next
driver restarts the current step. Ownership changes when SWITCH commits, and a batch can be
cancelled until then.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final, NamedTuple

from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap

BATCH_SLOTS_MAX: Final = 1_024
"""Slots per batch; strong writes to all of them block together during the switch.

Even an empty batch costs about twenty commits, comparisons between all members of two shards, and a
new map for every node and client.
"""
ACTIVE_MAX: Final = 8
"""Most batches between PREPARE and SWITCH at one time."""


class MoveStep(enum.IntEnum):
    """A batch's migration step. The numbers are stored in the control group's log."""

    PLANNED = 1
    """Queued."""
    PREPARE = 2
    """Nodes start forwarding new stores and deletes to the target."""
    COPY = 3
    """Existing data is copied to the target."""
    VERIFY = 4
    """Missing data is found and copied; then strong writes are frozen."""
    SWITCH = 5
    """The target owns the slots; the source releases its strong-tier entries."""
    CLEAN = 6
    """The source serves clients with an old map, then drops its copies."""
    DONE = 7
    """Finished. The target owns the slots, or the source if the batch was cancelled."""
    CANCEL = 8
    """The target drops the copied data."""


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
"""The valid successors of each step."""

COPYING: Final = frozenset({MoveStep.PREPARE, MoveStep.COPY, MoveStep.VERIFY})
"""Steps in which the source owns the slots and both shards receive stores."""
SWITCHED: Final = frozenset({MoveStep.SWITCH, MoveStep.CLEAN})
"""Steps at which the target owns the slots, and the source still serves them."""


class Action(enum.Enum):
    """A driver's action. Each is idempotent while the batch stays at its step."""

    AWAIT_MEMBERS = enum.auto()
    """Wait until all live members of both shards have applied the batch's step."""
    COPY_BLOCKS = enum.auto()
    """Copy eventual-tier blocks and deletes from the source's members to the target's."""
    IMPORT = enum.auto()
    """Copy strong-tier entries to the target's group."""
    RESUME = enum.auto()
    """Unfreeze strong writes at the source."""
    COMPARE = enum.auto()
    """Find and copy what the target lacks, until almost nothing is missing."""
    FREEZE = enum.auto()
    """Freeze strong writes at the source."""
    COMPLETE = enum.auto()
    """Copy the last strong-tier entries, making the target's group complete."""
    LEAVE = enum.auto()
    """Enable reads at the target's group, then release the slots at the source's."""
    OPEN = enum.auto()
    """Enable strong writes at the target."""
    AWAIT_REQUESTS = enum.auto()
    """Wait until requests with an old map have stopped and the target holds every payload."""
    DROP = enum.auto()
    """Make members that do not own the slots hand off their remaining blocks and drop them."""
    FORGET = enum.auto()
    """Delete the entries from the source's group."""
    WITHDRAW = enum.auto()
    """Delete the imported entries from the target's group."""


ACTIONS: Final[Mapping[MoveStep, tuple[Action, ...]]] = {
    MoveStep.PLANNED: (),
    MoveStep.PREPARE: (Action.AWAIT_MEMBERS,),
    MoveStep.COPY: (Action.COPY_BLOCKS, Action.IMPORT),
    # Starts with RESUME because a previous driver may have crashed with writes frozen.
    MoveStep.VERIFY: (Action.RESUME, Action.COMPARE, Action.FREEZE, Action.COMPLETE),
    MoveStep.SWITCH: (Action.LEAVE, Action.OPEN),
    MoveStep.CLEAN: (Action.AWAIT_REQUESTS, Action.DROP, Action.FORGET),
    MoveStep.DONE: (),
    MoveStep.CANCEL: (Action.WITHDRAW, Action.RESUME, Action.AWAIT_MEMBERS, Action.DROP),
}
"""The actions of each step, in order."""

FREEZE_ACTIONS: Final = frozenset({Action.FREEZE, Action.COMPLETE})
"""Actions that run while writes are frozen. A failure restarts the step, which unfreezes them."""


class Batch(NamedTuple):
    """Slots that migrate together, in ascending order."""

    source: int
    target: int
    slots: tuple[int, ...]


class Fence(NamedTuple):
    """A fencing token sent with each action; a node rejects one below the highest that it has seen.

    This stops delayed messages of abandoned attempts and of replaced drivers.

    Attributes:
        token: the token of the driver's lease.
        serial: the attempt number under that lease.
    """

    token: int
    serial: int


class Moving(NamedTuple):
    """The migration state of one slot."""

    source: int
    target: int
    step: MoveStep


def served(slots: SlotMap, shard: int, moving: Iterable[tuple[Batch, MoveStep]]) -> SlotMap:
    """Return the slot map as a shard's members apply it.

    Slots migrating from or to the shard count as its own. Map changes reach clients with a delay,
    so both shards serve them until the source drops its copies.
    """
    ours = (one.slots for one, step in moving if step in COPYING | SWITCHED and shard in one[:2])
    return slots.given(chain.from_iterable(ours), shard)


def next_action(
    step: MoveStep, last: Action | None = None, *, is_done: bool = True
) -> Action | MoveStep | None:
    """Return a batch's next action or step to commit, or None if it is finished.

    `last` is the step's most recent action, and `is_done` says whether it certainly completed. For
    a PLANNED batch the caller must check `may_begin`.
    """
    actions = ACTIONS[step]
    position = 0 if last is None else actions.index(last) + 1
    if not is_done and last is not None:
        position = 0 if last in FREEZE_ACTIONS else position - 1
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
    """Return the step that cancelling leads to, or None if it is too late to cancel."""
    if step is MoveStep.PLANNED:
        return MoveStep.DONE
    return MoveStep.CANCEL if step in COPYING else None


def batches(moves: Iterable[Move]) -> tuple[Batch, ...]:
    """Split a plan into batches deterministically, alternating between sources."""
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
    """Whether a planned batch may start beside the active ones; a source sends one at a time."""
    others = list(active)
    return len(others) < ACTIVE_MAX and all(batch.source != one.source for one in others)
