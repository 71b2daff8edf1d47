"""Territory: which slots a shard owns, and what it does with those that come or go.

A map of a later epoch says what a shard owns (`own`), but for slots that are on their way: these
change hands by turns (`turn`), so that their new owner takes no write before the former one has
given them up.

Passages: how far each slot is on its way from one shard to another, as one of them sees it.

    source:  CALM ──HOLD──▶ HELD ──LEAVE──▶ LEFT ──(all of it is discarded)──▶ CALM
              ▲──────FREE────┘
    target:  CALM ──ADMIT─▶ COMING ──SHOW──▶ SHOWN ──OPEN──▶ CALM, and it owns the slot
              ▲─(all of it is discarded)── LEFT ◀──LEAVE──┘

Every turn may be taken again. Each carries a *fence*, as does all that is imported or discarded,
and a shard that has seen a greater one for a slot refuses it: nothing takes effect after what was
ordered later. That is why a passage stays when it is over.

Gains: since when a shard owns the slots that it has not always owned.

A write names the epoch at which it began. If its slot came to the shard later than that, the shard
has not seen all that happened to the slot since, nor kept what the write staged: it is refused. All
other writes go on, however often the map changes meanwhile.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.consensus.machines.shard.commands import Ownership, slot_bits
from kvorum.consensus.machines.snapshot import PIECE_BYTES
from kvorum.core import limits
from kvorum.placement.moves import BATCH_SLOTS_MAX, Fence

NOWHERE: Final = 2**32 - 1
"""In place of a shard's number: the slot did not come from another one."""
NUMBER_MAX: Final = 2**62
"""The greatest revision, epoch or time that a command may name."""
_SIGNED: Final = struct.Struct("<q")
_ROW: Final = struct.Struct("<HBQQIq")

_EPOCH_ROW: Final = struct.Struct("<HQ")

_NOTHING_OWNED: Final = Ownership(0, 1, 1, bytes(2_048))


class MigrationStage(enum.IntEnum):
    """How far a slot's passage is; numbers are part of snapshots."""

    CALM = 0
    """It is not on its way: its owner reads and writes it."""
    HELD = 1
    """Its owner answers reads, and writes wait."""
    LEFT = 2
    """Nobody reads or writes what is here of it, until it is discarded."""
    COMING = 3
    """Its next owner is brought its entries; whoever asks waits."""
    SHOWN = 4
    """Its next owner answers reads; writes wait until the former one has left it."""


WAITING: Final = frozenset({MigrationStage.HELD, MigrationStage.COMING, MigrationStage.SHOWN})
"""Stages at which writes wait; at others they are taken, or sent elsewhere."""


class Transition(enum.IntEnum):
    """What brings a passage on; numbers are never given to another meaning."""

    HOLD = 1
    FREE = 2
    LEAVE = 3
    ADMIT = 4
    SHOW = 5
    OPEN = 6


class SlotMigration(NamedTuple):
    """One slot's passage; the latest one if it is over.

    Attributes:
        stage: how far it is.
        fence: the greatest that was seen.
        origin: the shard that the slot came from, or `NOWHERE`. Payloads may still be there.
        shift_ms: what makes times of that shard's log times of this one's, if it is added.
    """

    stage: MigrationStage
    fence: Fence
    origin: int = NOWHERE
    shift_ms: int = 0


class TransitionSlots(NamedTuple):
    """The body of a `TURN_SLOTS`. What its turn does not need is 0.

    Attributes:
        fence: see `kvorum.placement.moves.Fence`.
        slots: which, in ascending order.
        turn: what happens to them.
        epoch: to give a slot up, or own it: of a map that has the slots at their new owner.
        origin: to admit slots: the shard that they come from.
        shift_ms: to admit slots: see `SlotMigration`.
        revision: to show slots: the revision of their former owner when writes waited already.
        clock_ms: to show slots: its log's clock at that time.
    """

    fence: Fence
    slots: Sequence[int]
    turn: Transition
    epoch: int = 0
    origin: int = 0
    shift_ms: int = 0
    revision: int = 0
    clock_ms: int = 0

    def encode(self) -> bytes:
        """Return its bytes."""
        writer = write_fenced(Writer(), self.fence, self.slots).u8(self.turn).u64(self.epoch)
        writer.u32(self.origin).raw(_SIGNED.pack(self.shift_ms))
        return writer.u64(self.revision).u64(self.clock_ms).finish()

    @classmethod
    def decode(cls, body: bytes) -> TransitionSlots:
        """Return it from its bytes.

        Raises:
            MalformedError: they are none.
        """
        reader = Reader(body)
        fence, slots = read_fenced(reader)
        turn, epoch, origin = _turn(reader.u8()), reader.u64(), reader.u32()
        (shift_ms,) = _SIGNED.unpack(reader.raw(_SIGNED.size))
        revision, clock_ms = reader.u64(), reader.u64()
        reader.end()
        if max(epoch, revision, clock_ms, abs(shift_ms)) > NUMBER_MAX:
            raise MalformedError("an epoch, a revision or a time is out of range")
        return cls(fence, slots, turn, epoch, origin, shift_ms, revision, clock_ms)


class SlotMigrations:
    """The passages of all slots that ever began one."""

    def __init__(self) -> None:
        self._passages: dict[int, SlotMigration] = {}

    def stage(self, slot: int) -> MigrationStage:
        """Return how far a slot's passage is."""
        passage = self._passages.get(slot)
        return MigrationStage.CALM if passage is None else passage.stage

    def find(self, slot: int) -> SlotMigration | None:
        """Return a slot's passage; None if it never had one."""
        return self._passages.get(slot)

    def under_way(self) -> Iterator[int]:
        """Yield the slots that are on their way."""
        calm = MigrationStage.CALM  # looking a member up takes longer than all the rest
        return (slot for slot, one in self._passages.items() if one.stage is not calm)

    def is_overtaken(self, fence: Fence, slots: Iterable[int]) -> bool:
        """Whether something with a greater fence was seen for one of the slots."""
        known = set(map(self._passages.get, slots))
        return any(passage is not None and passage.fence > fence for passage in known)

    def are_at(self, slots: Iterable[int], *stages: MigrationStage) -> bool:
        """Whether all slots are at one of some stages."""
        known = set(map(self._passages.get, slots))
        return all((MigrationStage.CALM if one is None else one.stage) in stages for one in known)

    def begin(self, slots: Iterable[int], passage: SlotMigration) -> None:
        """Let slots begin a passage, all the same one."""
        self._passages.update(dict.fromkeys(slots, passage))

    def advance(
        self, slots: Iterable[int], fence: Fence, stage: MigrationStage | None = None
    ) -> None:
        """Take note of a fence, and of the stage that slots come to, if they do."""
        calm = SlotMigration(MigrationStage.CALM, fence)
        for old, alike in groupby(slots, lambda slot: self._passages.get(slot, calm)):
            self.begin(
                alike, old._replace(fence=fence, stage=old.stage if stage is None else stage)
            )

    def encoded(self) -> list[bytes]:
        """Return it as the pieces of a section of a snapshot."""
        rows = [
            _ROW.pack(slot, one.stage, *one.fence, one.origin, one.shift_ms)
            for slot, one in sorted(self._passages.items())
        ]
        step = PIECE_BYTES // _ROW.size
        return [b"".join(rows[start : start + step]) for start in range(0, len(rows), step)]

    def take(self, data: bytes) -> None:
        """Take a piece of such a section.

        Raises:
            MalformedError: it is none.
        """
        if len(data) % _ROW.size:
            raise MalformedError("a passage is cut off")
        for slot, stage, token, serial, origin, shift_ms in _ROW.iter_unpack(data):
            if slot >= limits.SLOTS or stage > max(MigrationStage):
                raise MalformedError(f"the slot {slot} is at the stage {stage}")
            self._passages[slot] = SlotMigration(
                MigrationStage(stage), Fence(token, serial), origin, shift_ms
            )


def write_fenced(writer: Writer, fence: Fence, slots: Sequence[int]) -> Writer:
    """Write what every command about slots on their way begins with."""
    writer.u64(fence.token).u64(fence.serial).u16(len(slots))
    return writer.raw(struct.pack(f"<{len(slots)}H", *slots))


def read_fenced(reader: Reader) -> tuple[Fence, tuple[int, ...]]:
    """Read what such a command begins with: its fence, and which slots it is about.

    Raises:
        MalformedError: it does not begin so.
    """
    fence, count = Fence(reader.u64(), reader.u64()), reader.u16()
    if not 1 <= count <= BATCH_SLOTS_MAX:
        raise MalformedError(f"{count} slots")
    slots = struct.unpack(f"<{count}H", reader.raw(2 * count))
    if slots[-1] >= limits.SLOTS or any(slot >= after for slot, after in pairwise(slots)):
        raise MalformedError("the slots are out of order, or there are none such")
    return fence, slots


def _turn(number: int) -> Transition:
    try:
        return Transition(number)
    except ValueError as error:
        raise MalformedError(f"the turn {number} is unknown") from error


class OwnershipEpochs:
    """Epochs by slot; none for the slots that the shard was born with."""

    def __init__(self) -> None:
        self._since: dict[int, int] = {}

    def note(self, before: Ownership, after: Ownership) -> None:
        """Take note of what a shard owns from now on."""
        if not before.epoch:
            return
        changed = int.from_bytes(before.slots, "little") ^ int.from_bytes(after.slots, "little")
        while changed:
            slot = changed.bit_length() - 1
            changed ^= 1 << slot
            if after.owns(slot):
                self._since[slot] = after.epoch
            else:
                self._since.pop(slot, None)

    def came_after(self, slot: int, epoch: int) -> bool:
        """Whether the shard got a slot that it owns later than at `epoch`."""
        return self._since.get(slot, 0) > epoch

    def encoded(self) -> list[bytes]:
        """Return it as the pieces of a section of a snapshot."""
        rows = [_EPOCH_ROW.pack(slot, epoch) for slot, epoch in sorted(self._since.items())]
        step = PIECE_BYTES // _EPOCH_ROW.size
        return [b"".join(rows[start : start + step]) for start in range(0, len(rows), step)]

    def take(self, data: bytes) -> None:
        """Take a piece of such a section.

        Raises:
            MalformedError: it is none.
        """
        if len(data) % _EPOCH_ROW.size:
            raise MalformedError("a slot's epoch is cut off")
        self._since.update(_EPOCH_ROW.iter_unpack(data))
        if any(slot >= limits.SLOTS for slot in self._since):
            raise MalformedError("there is no such slot")


class SlotOwnership:
    """See the module.

    Attributes:
        ownership: which slots the shard owns, at which epoch.
        gains: since when it owns those that no move brought.
        passages: slots that come or go, or did.
    """

    def __init__(self) -> None:
        self.ownership = _NOTHING_OWNED
        self.gains = OwnershipEpochs()
        self.passages = SlotMigrations()

    def answers(self, slot: int) -> bool:
        """Whether the shard answers reads of a slot."""
        return self.ownership.owns(slot) or self.passages.stage(slot) is MigrationStage.SHOWN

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

    def turn(self, asked: TransitionSlots) -> Outcome:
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
        if turn is Transition.ADMIT:
            self.passages.begin(
                slots, SlotMigration(MigrationStage.COMING, fence, asked.origin, asked.shift_ms)
            )
        else:
            self.passages.advance(slots, fence, stage)
        return outcome

    def _owned(self, asked: TransitionSlots) -> tuple[Outcome, MigrationStage | None]:
        """Return what a turn comes to if the shard owns the slots, and the stage after it."""
        match asked.turn:
            case Transition.HOLD:
                return Outcome.OK, MigrationStage.HELD
            case Transition.FREE:
                return Outcome.OK, MigrationStage.CALM
            case Transition.LEAVE if asked.epoch:
                self._change(asked, owns=False)
                return Outcome.OK, MigrationStage.LEFT
            case Transition.SHOW | Transition.OPEN:
                return Outcome.OK, None
            case _:
                return Outcome.FORBIDDEN, None

    def _foreign(self, asked: TransitionSlots) -> tuple[Outcome, MigrationStage | None]:
        """Return the same if it doesn't own them."""
        at = self.passages.are_at
        match asked.turn:
            case Transition.HOLD | Transition.FREE:
                return Outcome.NOT_OWNER, None
            case Transition.LEAVE if at(
                asked.slots, MigrationStage.CALM, MigrationStage.COMING, MigrationStage.LEFT
            ):
                return Outcome.OK, MigrationStage.LEFT
            case Transition.ADMIT if at(asked.slots, MigrationStage.CALM):
                return Outcome.OK, MigrationStage.COMING
            case Transition.SHOW if at(asked.slots, MigrationStage.COMING, MigrationStage.SHOWN):
                return Outcome.OK, MigrationStage.SHOWN
            case Transition.OPEN if asked.epoch and at(asked.slots, MigrationStage.SHOWN):
                self._change(asked, owns=True)
                return Outcome.OK, MigrationStage.CALM
            case _:
                return Outcome.FORBIDDEN, None

    def _change(self, asked: TransitionSlots, *, owns: bool) -> None:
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
