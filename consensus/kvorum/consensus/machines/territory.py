"""Territory: which slots a shard owns, and what it does with those that come or go.

A map of a later epoch says what a shard owns (`own`), but for slots that are on their way: these
change hands by turns (`turn`), so that their new owner takes no write before the former one has
given them up.
"""

from __future__ import annotations

from typing import Final

from kvorum.consensus.machines.gains import Gains
from kvorum.consensus.machines.passages import (
    WAITING,
    Passage,
    Passages,
    Stage,
    Turn,
    TurnSlots,
)
from kvorum.consensus.machines.result import Outcome
from kvorum.consensus.machines.shard_commands import Ownership, slot_bits

_NOTHING_OWNED: Final = Ownership(0, 1, 1, bytes(2_048))


class Territory:
    """See the module.

    Attributes:
        ownership: which slots the shard owns, at which epoch.
        gains: since when it owns those that no move brought.
        passages: slots that come or go, or did.
    """

    def __init__(self) -> None:
        self.ownership = _NOTHING_OWNED
        self.gains = Gains()
        self.passages = Passages()

    def answers(self, slot: int) -> bool:
        """Whether the shard answers reads of a slot."""
        return self.ownership.owns(slot) or self.passages.stage(slot) is Stage.SHOWN

    def is_awaited(self, slot: int) -> bool:
        """Whether writes of a slot have to wait, for a moment."""
        return self.passages.stage(slot) in WAITING

    def refusal(self, slot: int, epoch: int) -> Outcome:
        """Return whether a write that names an epoch may be taken, or why not."""
        if self.is_awaited(slot):
            return Outcome.HELD
        if not self.ownership.owns(slot):
            return Outcome.NOT_OWNER
        return Outcome.STALE_EPOCH if self.gains.came_after(slot, epoch) else Outcome.OK

    def own(self, told: Ownership) -> Outcome:
        """Go by what a map says, but for slots that are on their way."""
        if told == self.ownership:
            return Outcome.OK
        if told.epoch <= self.ownership.epoch:
            return Outcome.STALE_EPOCH
        if self.ownership.epoch and told.zones_target != self.ownership.zones_target:
            return Outcome.FORBIDDEN  # a group's members never change
        slots = int.from_bytes(told.slots, "little") ^ (self._unlike(told) & self._under_way())
        self._adopt(told._replace(slots=slots.to_bytes(len(told.slots), "little")))
        return Outcome.OK

    def is_switching_to(self, told: Ownership) -> bool:
        """Whether a map has news for this shard, and turns are about to bring all of it."""
        unlike = self._unlike(told)
        return bool(unlike) and not unlike & ~self._under_way()

    def _unlike(self, told: Ownership) -> int:
        return int.from_bytes(told.slots, "little") ^ int.from_bytes(self.ownership.slots, "little")

    def _under_way(self) -> int:
        return int.from_bytes(slot_bits(set(self.passages.under_way())), "little")

    def turn(self, asked: TurnSlots) -> Outcome:
        """Bring the passages of some slots on, of all or of none.

        A turn that was taken before is taken again, and changes nothing.
        """
        fence, slots, turn = asked[:3]
        if self.passages.is_overtaken(fence, slots):
            return Outcome.STALE_TOKEN
        owned = sum(map(self.ownership.owns, slots))
        if owned not in (0, len(slots)) or not self.ownership.epoch:
            return Outcome.FORBIDDEN
        outcome, stage = self._owned(asked) if owned else self._foreign(asked)
        if outcome is not Outcome.OK:
            return outcome
        if turn is Turn.ADMIT:
            self.passages.begin(slots, Passage(Stage.COMING, fence, asked.origin, asked.shift_ms))
        else:
            self.passages.advance(slots, fence, stage)
        return outcome

    def _owned(self, asked: TurnSlots) -> tuple[Outcome, Stage | None]:
        """Return what a turn comes to if the shard owns the slots, and the stage after it."""
        match asked.turn:
            case Turn.HOLD:
                return Outcome.OK, Stage.HELD
            case Turn.FREE:
                return Outcome.OK, Stage.CALM
            case Turn.LEAVE if asked.epoch:
                self._change(asked, owns=False)
                return Outcome.OK, Stage.LEFT
            case Turn.SHOW | Turn.OPEN:
                return Outcome.OK, None
            case _:
                return Outcome.FORBIDDEN, None

    def _foreign(self, asked: TurnSlots) -> tuple[Outcome, Stage | None]:
        """Return the same if it doesn't own them."""
        at = self.passages.are_at
        match asked.turn:
            case Turn.HOLD | Turn.FREE:
                return Outcome.NOT_OWNER, None
            case Turn.LEAVE if at(asked.slots, Stage.CALM, Stage.COMING, Stage.LEFT):
                return Outcome.OK, Stage.LEFT
            case Turn.ADMIT if at(asked.slots, Stage.CALM):
                return Outcome.OK, Stage.COMING
            case Turn.SHOW if at(asked.slots, Stage.COMING, Stage.SHOWN):
                return Outcome.OK, Stage.SHOWN
            case Turn.OPEN if asked.epoch and at(asked.slots, Stage.SHOWN):
                self._change(asked, owns=True)
                return Outcome.OK, Stage.CALM
            case _:
                return Outcome.FORBIDDEN, None

    def _change(self, asked: TurnSlots, *, owns: bool) -> None:
        """Own slots from now on, or no more, whatever maps before that epoch say."""
        before, changed = self.ownership, int.from_bytes(slot_bits(set(asked.slots)), "little")
        slots = int.from_bytes(before.slots, "little")
        slots = slots | changed if owns else slots & ~changed
        self.ownership = before._replace(
            # The map of that epoch may have more to say, and is still to be heard.
            epoch=max(before.epoch, asked.epoch - 1),
            slots=slots.to_bytes(len(before.slots), "little"),
        )
        if not owns:
            self.gains.note(before, self.ownership)

    def _adopt(self, ownership: Ownership) -> None:
        self.gains.note(self.ownership, ownership)
        self.ownership = ownership
