"""The control group's record of slot migrations: one entry per batch, and its commands.

`kvorum.placement.moves` defines the steps. Finished entries are kept until the next plan, so that
its progress can still be reported. Decoders raise `MalformedError` for invalid input.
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
from kvorum.placement.moves import BATCH_SLOTS_MAX, NEXT, SWITCHED, Batch, MoveStep, cancelled
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap

BATCHES_MAX: Final = limits.SLOTS


class MoveEntry(NamedTuple):
    """One batch of migrating slots.

    Attributes:
        number: its ID, greater than that of any earlier batch.
        changed_ms: log time at which it reached `step`.
    """

    number: int
    batch: Batch
    step: MoveStep
    changed_ms: int

    @property
    def name(self) -> bytes:
        """Its key in the table."""
        return name_of(self.number)

    @property
    def is_over(self) -> bool:
        """Whether the batch is finished."""
        return self.step is MoveStep.DONE

    def encode(self) -> bytes:
        """Encode the entry."""
        writer = Writer().u64(self.number).u8(self.step).u64(self.changed_ms)
        return _write_batch(writer, self.batch).finish()

    @classmethod
    def decode(cls, data: bytes) -> MoveEntry:
        """Decode an entry."""
        reader = Reader(data)
        number, step, changed_ms = reader.u64(), reader.choice(MoveStep), reader.u64()
        found = cls(number, _read_batch(reader), step, changed_ms)
        reader.end()
        return found


class Moves:
    """The batches of the latest migration plan."""

    def __init__(self, kind: int) -> None:
        self.table = Table(kind, MoveEntry.decode)

    def active(self) -> Iterator[MoveEntry]:
        """Yield the unfinished batches."""
        return (entry for entry in self.table.records() if not entry.is_over)

    def conflicts_with(self, slots: SlotMap) -> bool:
        """Whether `slots` gives a migrating slot an owner that conflicts with its batch."""
        return any(
            slots.owners[slot] != (batch.target if entry.step in SWITCHED else batch.source)
            for entry in self.active()
            for batch in (entry.batch,)
            for slot in batch.slots
        )

    def shards_in_use(self, slots: SlotMap | None) -> Mapping[int, int]:
        """Count each shard's slots and active batches. A shard with any keeps its last node."""
        counts = Counter(slots.counts() if slots is not None else {})
        for entry in self.active():
            counts.update(entry.batch[:2])
        return counts

    def plan(
        self, planned: Sequence[Batch], known: ClusterMap, revision: int, clock_ms: int
    ) -> tuple[Outcome, list[bytes]]:
        """Replace the previous plan with `planned`, unless a batch is still active.

        `revision` is the machine's revision beforehand; each change advances it by one.

        Returns:
            The outcome, and the keys of the changed entries in order.
        """
        if any(True for _ in self.active()):
            return Outcome.FORBIDDEN, []
        for batch in planned:
            if any(known.shard_of(slot) != batch.source for slot in batch.slots):
                return Outcome.CONDITION, []
            if not _zones(known, batch.source) <= _zones(known, batch.target):
                return Outcome.FORBIDDEN, []  # fewer zones would silently mean fewer replicas
        changed = [name for name, _ in self.table.items()]
        for name in changed:
            self.table.remove(name)
        for batch in planned:
            entry = MoveEntry(revision + len(changed) + 1, batch, MoveStep.PLANNED, clock_ms)
            self.table.put(entry.name, entry)
            changed.append(entry.name)
        return Outcome.OK, changed

    def next_entry(self, request: StepMove, clock_ms: int) -> tuple[Outcome, MoveEntry | None]:
        """Validate a step and return the resulting entry without storing it.

        A step that was already taken is ALREADY_STORED, so that a retry can continue.
        """
        entry = self.table.get(name_of(request.number))
        if entry is None:
            return Outcome.NOT_FOUND, None
        if entry.step is request.after:
            return Outcome.ALREADY_STORED, None
        if entry.step is not request.before:
            return Outcome.CONDITION, None
        if request.after not in NEXT[request.before]:
            return Outcome.FORBIDDEN, None
        return Outcome.OK, entry._replace(step=request.after, changed_ms=clock_ms)

    def cancel(self, numbers: Sequence[int], clock_ms: int) -> list[bytes]:
        """Cancel the given batches, or all if none is given; return the keys of those changed."""
        chosen = set(numbers)
        changed = []
        for entry in self.active():
            to = cancelled(entry.step)
            if to is not None and (not chosen or entry.number in chosen):
                self.table.put(entry.name, entry._replace(step=to, changed_ms=clock_ms))
                changed.append(entry.name)
        return changed


def name_of(number: int) -> bytes:
    """Return a batch's key in the table."""
    return number.to_bytes(8, "big")


def moves_of(batch: Batch) -> list[Move]:
    """Expand a batch into single-slot moves."""
    return [Move(slot, batch.source, batch.target) for slot in batch.slots]


# Command bodies


class PlanMoves(NamedTuple):
    """The body of a `PLAN_MOVES`."""

    if_epoch: int
    batches: tuple[Batch, ...]
    guard: LeaseGuard = LeaseGuard()

    def encode(self) -> bytes:
        """Encode the body."""
        writer = Writer().text(self.guard.lease).u64(self.guard.token).u64(self.if_epoch)
        writer.u32(len(self.batches))
        for batch in self.batches:
            _write_batch(writer, batch)
        return writer.finish()

    @classmethod
    def decode(cls, body: bytes) -> PlanMoves:
        """Decode the body. No slot may be in two batches."""
        reader = Reader(body)
        guard, if_epoch = read_guard(reader), reader.u64()
        found = tuple(_read_batch(reader) for _ in range(reader.count(BATCHES_MAX, least=1)))
        reader.end()
        slots = [slot for batch in found for slot in batch.slots]
        if len(set(slots)) < len(slots):
            raise MalformedError("a slot is in more than one batch")
        return cls(if_epoch, found, guard)


class StepMove(NamedTuple):
    """The body of a `STEP_MOVE`, which applies only if the batch is at `before`."""

    number: int
    before: MoveStep
    after: MoveStep
    guard: LeaseGuard = LeaseGuard()

    def encode(self) -> bytes:
        """Encode the body."""
        writer = Writer().text(self.guard.lease).u64(self.guard.token)
        return writer.u64(self.number).u8(self.before).u8(self.after).finish()

    @classmethod
    def decode(cls, body: bytes) -> StepMove:
        """Decode the body."""
        reader = Reader(body)
        guard, number = read_guard(reader), reader.u64()
        found = cls(number, reader.choice(MoveStep), reader.choice(MoveStep), guard)
        reader.end()
        return found


def cancel_moves(numbers: Sequence[int] = ()) -> bytes:
    """Return the body of a `CANCEL_MOVES`. No numbers means all cancellable batches."""
    writer = Writer().u32(len(numbers))
    for number in numbers:
        writer.u64(number)
    return writer.finish()


def read_cancelled(body: bytes) -> list[int]:
    """Decode the batch numbers of a `CANCEL_MOVES`."""
    reader = Reader(body)
    numbers = [reader.u64() for _ in range(reader.count(BATCHES_MAX))]
    reader.end()
    return numbers


def _write_batch(writer: Writer, batch: Batch) -> Writer:
    writer.u32(batch.source).u32(batch.target).u16(len(batch.slots))
    return writer.raw(struct.pack(f"<{len(batch.slots)}H", *batch.slots))


def _read_batch(reader: Reader) -> Batch:
    source, target, count = reader.u32(), reader.u32(), reader.u16()
    if source == target or not 1 <= count <= BATCH_SLOTS_MAX:
        raise MalformedError(f"invalid batch: {count} slots from shard {source} to shard {target}")
    slots = struct.unpack(f"<{count}H", reader.raw(2 * count))
    if slots[-1] >= limits.SLOTS or any(slot >= after for slot, after in pairwise(slots)):
        raise MalformedError("a batch's slots are unsorted or out of range")
    return Batch(source, target, slots)


def _zones(known: ClusterMap, shard: int) -> set[str]:
    return {member.zone for member in known.shard_members(shard)}
