"""A model of a slot migration: the real control log and two modelled shards.

The shards perform each action as `kvorum.placement.moves` specifies. An action consists of
messages, and a test may interrupt it between any two of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import LeaseGuard
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.migrations import (
    MoveEntry,
    PlanMoves,
    StepMove,
    cancel_moves,
)
from kvorum.placement.moves import COPYING, SWITCHED, Action, Batch, Fence, MoveStep
from tests.unit.consensus.machines.controlling import Control

SLOT = 3


class Mover(Control):
    """A log in which slots move."""

    def plan(self, *batches: Batch, guard: LeaseGuard = LeaseGuard()) -> Outcome:  # noqa: B008  # frozen
        body = PlanMoves(self.machine.epoch, batches, guard).encode()
        return self.run(Kind.PLAN_MOVES, body).outcome

    def step(
        self,
        entry: MoveEntry,
        to: MoveStep,
        before: MoveStep | None = None,
        guard: LeaseGuard = LeaseGuard(),  # noqa: B008  # frozen
    ) -> Outcome:
        at = before or self.entry(entry.number).step
        return self.run(Kind.STEP_MOVE, StepMove(entry.number, at, to, guard).encode()).outcome

    def walk(self, entry: MoveEntry, to: MoveStep) -> None:
        while self.entry(entry.number).step is not to:
            assert self.step(entry, MoveStep(self.entry(entry.number).step + 1)) is Outcome.OK

    def cancel(self, *numbers: int) -> int:
        result = self.run(Kind.CANCEL_MOVES, cancel_moves(numbers))
        assert result.outcome is Outcome.OK
        return int.from_bytes(result.body, "little")

    @property
    def entries(self) -> list[MoveEntry]:
        return self.machine.moves.table.records()

    def entry(self, number: int) -> MoveEntry:
        (found,) = (one for one in self.entries if one.number == number)
        return found

    def owner(self, slot: int) -> int:
        assert self.machine.slots is not None
        return self.machine.slots.owner(slot)


class Message(NamedTuple):
    """The effect of a message on the receiving shard; its data is read when it is sent."""

    to: Shard
    do: Callable[[], object]


class Shard:
    """A shard: its replicated state and its blocks of the eventual tier.

    Both are replicated, so they survive the crash of a member. A restarted member learns the
    current step before it serves.

    Attributes:
        takes: whether it accepts strong writes of the slot.
        answers: whether it serves strong reads of the slot.
        value: the strong tier's last write; None if it has none.
        blocks: its blocks of the eventual tier.
        applied_step: the step that all its members have applied.
        fence: the highest fence that it has seen.
    """

    def __init__(self, *, owns: bool) -> None:
        self.takes = self.answers = owns
        self.value: int | None = None
        self.blocks: set[int] = set()
        self.applied_step = MoveStep.PLANNED
        self.fence = Fence(0, 0)

    def get(self, fence: Fence, message: Message) -> bool:
        """Apply a message, unless its fence is stale."""
        if fence < self.fence:
            return False
        self.fence = fence
        message.do()
        return True

    def change(self, **changes: object) -> Message:
        return Message(self, lambda: self.__dict__.update(changes))

    def add(self, blocks: set[int]) -> Message:
        return Message(self, lambda: self.blocks.update(blocks))

    def drop(self, blocks: set[int]) -> Message:
        return Message(self, lambda: self.blocks.difference_update(blocks))


class World:
    """One slot migrating from shard 0 to shard 1, and clients that use it continuously.

    Attributes:
        log: the control group's log.
        maps: the slot's owners in all maps that clients may still have.
        waited: the longest run of strong writes that no shard accepted.
    """

    def __init__(self) -> None:
        self.log = Mover(ControlMachine())
        self.log.bootstrap()
        assert self.log.plan(Batch(0, 1, (SLOT,))) is Outcome.OK
        self.source, self.target = Shard(owns=True), Shard(owns=False)
        self.maps = {0}
        self.waited = 0
        self._waits = 0
        self._written = 0
        self._stored = 0
        self.use()

    @property
    def entry(self) -> MoveEntry:
        return self.log.entries[0]

    def owner_and_other(self) -> tuple[Shard, Shard]:
        pair = self.source, self.target
        return pair if self.log.owner(SLOT) == 0 else pair[::-1]

    # ------------------------------------------------------------------ clients

    def use(self) -> None:
        """Write, read and store with every map that a client may have; check the results."""
        owner, _ = self.owner_and_other()
        self.maps.add(self.log.owner(SLOT))
        asked = [(self.source, self.target)[shard] for shard in sorted(self.maps)]
        takers = [shard for shard in asked if shard.takes]
        assert len(takers) <= 1, "two owners"
        self._waits = 0 if takers else self._waits + 1
        self.waited = max(self.waited, self._waits)
        for taker in takers:
            self._written += 1
            taker.value = self._written
        assert owner.answers, "no owner"
        assert all(shard.value == self._written for shard in asked if shard.answers), "a stale read"
        for shard in asked:
            shard.blocks.add(self._stored)
            if shard.applied_step in COPYING | SWITCHED:
                self.target.blocks.add(self._stored)
            self._stored += 1
        assert self.source.blocks | self.target.blocks == set(range(self._stored)), "a lost block"

    def check_end(self) -> None:
        """Check that only the owner has the slot, with everything that was stored."""
        assert self.entry.is_over
        owner, other = self.owner_and_other()
        assert (owner.takes, owner.answers, owner.value) == (True, True, self._written)
        assert (other.takes, other.answers, other.value) == (False, False, None)
        assert owner.blocks == set(range(self._stored))
        assert not other.blocks

    # ------------------------------------------------------------------ actions

    def messages(self, action: Action) -> list[Message]:
        """Return what an action sends, in order."""
        source, target = self.source, self.target
        value, step = source.value, self.entry.step
        owner, other = self.owner_and_other()
        old = set(other.blocks)
        half = {block for block in source.blocks if block % 2}
        return {
            Action.AWAIT_MEMBERS: [
                source.change(applied_step=step),
                target.change(applied_step=step),
            ],
            Action.COPY_BLOCKS: [target.add(half)],
            Action.IMPORT: [target.change(value=value)],
            Action.RESUME: [source.change(takes=True)],
            Action.COMPARE: [target.add(half), target.add(set(source.blocks))],
            Action.FREEZE: [source.change(takes=False)],
            Action.COMPLETE: [target.change(value=value), target.change(answers=True)],
            Action.LEAVE: [source.change(takes=False, answers=False)],
            Action.OPEN: [target.change(takes=True)],
            Action.AWAIT_REQUESTS: [Message(source, lambda: self.maps.discard(0))],
            Action.DROP: [owner.add(old), other.drop(old)],
            Action.FORGET: [source.change(value=None)],
            Action.WITHDRAW: [target.change(answers=False, value=None)],
        }[action]
