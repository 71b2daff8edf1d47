"""Passages: how far each slot is on its way from one shard to another, as one of them sees it.

    source:  CALM ──HOLD──▶ HELD ──LEAVE──▶ LEFT ──(all of it is discarded)──▶ CALM
              ▲──────FREE────┘
    target:  CALM ──ADMIT─▶ COMING ──SHOW──▶ SHOWN ──OPEN──▶ CALM, and it owns the slot
              ▲─(all of it is discarded)── LEFT ◀──LEAVE──┘

Every turn may be taken again. Each carries a *fence*, as does all that is imported or discarded,
and a shard that has seen a greater one for a slot refuses it: nothing takes effect after what was
ordered later. That is why a passage stays when it is over.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.consensus.machines.snapshot import PIECE_BYTES
from kvorum.core import limits
from kvorum.placement.moves import BATCH_SLOTS_MAX, Fence

NOWHERE: Final = 2**32 - 1
"""In place of a shard's number: the slot did not come from another one."""
NUMBER_MAX: Final = 2**62
"""The greatest revision, epoch or time that a command may name."""
_SIGNED: Final = struct.Struct("<q")
_ROW: Final = struct.Struct("<HBQQIq")


class Stage(enum.IntEnum):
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


WAITING: Final = frozenset({Stage.HELD, Stage.COMING, Stage.SHOWN})
"""Stages at which writes wait; at others they are taken, or sent elsewhere."""


class Turn(enum.IntEnum):
    """What brings a passage on; numbers are never given to another meaning."""

    HOLD = 1
    FREE = 2
    LEAVE = 3
    ADMIT = 4
    SHOW = 5
    OPEN = 6


class Passage(NamedTuple):
    """One slot's passage; the latest one if it is over.

    Attributes:
        stage: how far it is.
        fence: the greatest that was seen.
        origin: the shard that the slot came from, or `NOWHERE`. Payloads may still be there.
        shift_ms: what makes times of that shard's log times of this one's, if it is added.
    """

    stage: Stage
    fence: Fence
    origin: int = NOWHERE
    shift_ms: int = 0


class TurnSlots(NamedTuple):
    """The body of a `TURN_SLOTS`. What its turn does not need is 0.

    Attributes:
        fence: see `kvorum.placement.moves.Fence`.
        slots: which, in ascending order.
        turn: what happens to them.
        epoch: to give a slot up, or own it: of a map that has the slots at their new owner.
        origin: to admit slots: the shard that they come from.
        shift_ms: to admit slots: see `Passage`.
        revision: to show slots: the revision of their former owner when writes waited already.
        clock_ms: to show slots: its log's clock at that time.
    """

    fence: Fence
    slots: Sequence[int]
    turn: Turn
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
    def decode(cls, body: bytes) -> TurnSlots:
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


class Passages:
    """The passages of all slots that ever began one."""

    def __init__(self) -> None:
        self._passages: dict[int, Passage] = {}

    def stage(self, slot: int) -> Stage:
        """Return how far a slot's passage is."""
        passage = self._passages.get(slot)
        return Stage.CALM if passage is None else passage.stage

    def find(self, slot: int) -> Passage | None:
        """Return a slot's passage; None if it never had one."""
        return self._passages.get(slot)

    def under_way(self) -> Iterator[int]:
        """Yield the slots that are on their way."""
        calm = Stage.CALM  # looking a member up takes longer than all the rest
        return (slot for slot, one in self._passages.items() if one.stage is not calm)

    def is_overtaken(self, fence: Fence, slots: Iterable[int]) -> bool:
        """Whether something with a greater fence was seen for one of the slots."""
        known = set(map(self._passages.get, slots))
        return any(passage is not None and passage.fence > fence for passage in known)

    def are_at(self, slots: Iterable[int], *stages: Stage) -> bool:
        """Whether all slots are at one of some stages."""
        known = set(map(self._passages.get, slots))
        return all((Stage.CALM if one is None else one.stage) in stages for one in known)

    def begin(self, slots: Iterable[int], passage: Passage) -> None:
        """Let slots begin a passage, all the same one."""
        self._passages.update(dict.fromkeys(slots, passage))

    def advance(self, slots: Iterable[int], fence: Fence, stage: Stage | None = None) -> None:
        """Take note of a fence, and of the stage that slots come to, if they do."""
        calm = Passage(Stage.CALM, fence)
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
            if slot >= limits.SLOTS or stage > max(Stage):
                raise MalformedError(f"the slot {slot} is at the stage {stage}")
            self._passages[slot] = Passage(Stage(stage), Fence(token, serial), origin, shift_ms)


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


def _turn(number: int) -> Turn:
    try:
        return Turn(number)
    except ValueError as error:
        raise MalformedError(f"the turn {number} is unknown") from error
