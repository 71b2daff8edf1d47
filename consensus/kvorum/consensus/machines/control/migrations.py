"""Moves of slots as the control group keeps them: one entry for each batch, and its commands.

What the steps mean, and what is done at each, says `kvorum.placement.moves`. Entries of a plan stay
when they are over, until the next plan, so that everybody can say how it went.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.control.commands import LeaseGuard, read_guard
from kvorum.consensus.machines.control.tables import Table
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.core import limits
from kvorum.placement import Batch, ClusterMap, Move, MoveStep, SlotMap
from kvorum.placement.moves import BATCH_SLOTS_MAX, NEXT, SWITCHED, cancelled

BATCHES_MAX: Final = limits.SLOTS


class MoveEntry(NamedTuple):
    """One batch of slots.

    Attributes:
        number: its name; greater than that of any batch before.
        batch: which slots go from where to where.
        step: what it is at.
        changed_ms: the log's clock when it came to that step.
    """

    number: int
    batch: Batch
    step: MoveStep
    changed_ms: int

    @property
    def name(self) -> bytes:
        """What it is found under."""
        return name_of(self.number)

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to do."""
        return self.step is MoveStep.DONE

    def encode(self) -> bytes:
        """Return its bytes."""
        writer = Writer().u64(self.number).u8(self.step).u64(self.changed_ms)
        return _write_batch(writer, self.batch).finish()

    @classmethod
    def decode(cls, data: bytes) -> MoveEntry:
        """Return an entry from its bytes.

        Raises:
            MalformedError: they are none.
        """
        reader = Reader(data)
        number, step, changed_ms = reader.u64(), _step(reader.u8()), reader.u64()
        found = cls(number, _read_batch(reader), step, changed_ms)
        reader.end()
        return found


class Moves:
    """All batches of the latest plan.

    Attributes:
        table: entries by number.
    """

    def __init__(self, kind: int) -> None:
        self.table = Table(kind, MoveEntry.decode)

    def active(self) -> Iterator[MoveEntry]:
        """Yield the batches that are not over."""
        return (entry for entry in self.table.records() if not entry.is_over)

    def contradict(self, slots: SlotMap) -> bool:
        """Whether slots that are on their way would have another owner than their batch says."""
        return any(
            slots.owners[slot] != (batch.target if entry.step in SWITCHED else batch.source)
            for entry in self.active()
            for batch in (entry.batch,)
            for slot in batch.slots
        )

    def duties(self, slots: SlotMap | None) -> Mapping[int, int]:
        """Return what each shard has to do: the slots that it owns, and the batches it is part of.

        One that has anything to do keeps its last node.
        """
        counts = Counter(slots.counts() if slots is not None else {})
        for entry in self.active():
            counts.update(entry.batch[:2])
        return counts

    def plan(
        self, planned: Sequence[Batch], known: ClusterMap, revision: int, clock_ms: int
    ) -> tuple[Outcome, list[bytes]]:
        """Take batches in, as a whole, if none is under way; those of the plan before go.

        Args:
            planned: the batches.
            known: members and slots as they are.
            revision: of the machine before this; each change that follows is one further.
            clock_ms: the log's clock.

        Returns:
            The outcome, and the names of all entries that changed, in that order.
        """
        if any(True for _ in self.active()):
            return Outcome.FORBIDDEN, []
        for batch in planned:
            if any(known.shard_of(slot) != batch.source for slot in batch.slots):
                return Outcome.CONDITION, []
            if not _zones(known, batch.source) <= _zones(known, batch.target):
                return Outcome.FORBIDDEN, []  # fewer zones would silently mean fewer copies
        news = [name for name, _ in self.table.items()]
        for name in news:
            self.table.remove(name)
        for batch in planned:
            entry = MoveEntry(revision + len(news) + 1, batch, MoveStep.PLANNED, clock_ms)
            self.table.put(entry.name, entry)
            news.append(entry.name)
        return Outcome.OK, news

    def stepped(self, asked: StepMove, clock_ms: int) -> tuple[Outcome, MoveEntry | None]:
        """Return what a batch becomes by a step, without taking it, if it may.

        One that has taken the step is ALREADY_STORED: whoever asks again may go on.
        """
        entry = self.table.get(name_of(asked.number))
        if entry is None:
            return Outcome.NOT_FOUND, None
        if entry.step is asked.after:
            return Outcome.ALREADY_STORED, None
        if entry.step is not asked.before:
            return Outcome.CONDITION, None
        if asked.after not in NEXT[asked.before]:
            return Outcome.FORBIDDEN, None
        return Outcome.OK, entry._replace(step=asked.after, changed_ms=clock_ms)

    def cancel(self, numbers: Sequence[int], clock_ms: int) -> list[bytes]:
        """Send batches back, all if there are no numbers; return the names of those that can."""
        chosen = set(numbers)
        news = []
        for entry in self.active():
            to = cancelled(entry.step)
            if to is not None and (not chosen or entry.number in chosen):
                self.table.put(entry.name, entry._replace(step=to, changed_ms=clock_ms))
                news.append(entry.name)
        return news


def name_of(number: int) -> bytes:
    """Return what the batch of a number is found under."""
    return number.to_bytes(8, "big")


def moves_of(batch: Batch) -> list[Move]:
    """Return a batch as moves of single slots."""
    return [Move(slot, batch.source, batch.target) for slot in batch.slots]


# ------------------------------------------------------------------ bodies


class PlanMoves(NamedTuple):
    """The body of a `PLAN_MOVES`."""

    if_epoch: int
    batches: tuple[Batch, ...]
    guard: LeaseGuard = LeaseGuard()

    def encode(self) -> bytes:
        """Return its bytes."""
        writer = Writer().text(self.guard.lease).u64(self.guard.token).u64(self.if_epoch)
        writer.u32(len(self.batches))
        for batch in self.batches:
            _write_batch(writer, batch)
        return writer.finish()

    @classmethod
    def decode(cls, body: bytes) -> PlanMoves:
        """Return it from its bytes.

        Raises:
            MalformedError: they are none, or two batches have a slot in common.
        """
        reader = Reader(body)
        guard, if_epoch, count = read_guard(reader), reader.u64(), reader.u32()
        if not 1 <= count <= BATCHES_MAX:
            raise MalformedError(f"{count} batches")
        found = tuple(_read_batch(reader) for _ in range(count))
        reader.end()
        slots = [slot for batch in found for slot in batch.slots]
        if len(set(slots)) < len(slots):
            raise MalformedError("a slot moves twice")
        return cls(if_epoch, found, guard)


class StepMove(NamedTuple):
    """The body of a `STEP_MOVE`: takes effect only if the batch is at `before`."""

    number: int
    before: MoveStep
    after: MoveStep
    guard: LeaseGuard = LeaseGuard()

    def encode(self) -> bytes:
        """Return its bytes."""
        writer = Writer().text(self.guard.lease).u64(self.guard.token)
        return writer.u64(self.number).u8(self.before).u8(self.after).finish()

    @classmethod
    def decode(cls, body: bytes) -> StepMove:
        """Return it from its bytes.

        Raises:
            MalformedError: they are none.
        """
        reader = Reader(body)
        guard, number = read_guard(reader), reader.u64()
        found = cls(number, _step(reader.u8()), _step(reader.u8()), guard)
        reader.end()
        return found


def cancel_moves(numbers: Sequence[int] = ()) -> bytes:
    """Return the body of a `CANCEL_MOVES`; no numbers for all that can be cancelled."""
    writer = Writer().u32(len(numbers))
    for number in numbers:
        writer.u64(number)
    return writer.finish()


def read_cancelled(body: bytes) -> list[int]:
    """Return the numbers of a `CANCEL_MOVES`.

    Raises:
        MalformedError: the body is none.
    """
    reader = Reader(body)
    count = reader.u32()
    if count > BATCHES_MAX:
        raise MalformedError(f"{count} batches")
    numbers = [reader.u64() for _ in range(count)]
    reader.end()
    return numbers


def _write_batch(writer: Writer, batch: Batch) -> Writer:
    writer.u32(batch.source).u32(batch.target).u16(len(batch.slots))
    return writer.raw(struct.pack(f"<{len(batch.slots)}H", *batch.slots))


def _read_batch(reader: Reader) -> Batch:
    source, target, count = reader.u32(), reader.u32(), reader.u16()
    if source == target or not 1 <= count <= BATCH_SLOTS_MAX:
        raise MalformedError(f"{count} slots from {source} to {target}")
    slots = struct.unpack(f"<{count}H", reader.raw(2 * count))
    if slots[-1] >= limits.SLOTS or any(slot >= after for slot, after in pairwise(slots)):
        raise MalformedError("the slots of a batch are out of order, or there are none such")
    return Batch(source, target, slots)


def _step(number: int) -> MoveStep:
    try:
        return MoveStep(number)
    except ValueError as error:
        raise MalformedError(f"the step {number} is unknown") from error


def _zones(known: ClusterMap, shard: int) -> set[str]:
    return {member.zone for member in known.shard_members(shard)}
