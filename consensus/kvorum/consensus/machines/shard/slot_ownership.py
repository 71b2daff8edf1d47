"""The slots that a shard owns, and the per-slot state machine for migrations.

Ownership follows the cluster map (`own`), except for migrating slots. Those change owner through
transitions, so that the target accepts no write before the source has released them:

    source:  STABLE ─FREEZE─▶ FROZEN ─RELEASE─▶ RELEASED ─(discarded)─▶ STABLE
          STABLE ◀─UNFREEZE─ FROZEN
    target:  STABLE ─IMPORT─▶ IMPORTING ─SERVE_READS─▶ READABLE ─ACTIVATE─▶ STABLE, owned
          IMPORTING ─RELEASE─▶ RELEASED ─(discarded)─▶ STABLE

Transitions are idempotent. Every transition, import and discard carries a *fence*, and is rejected
if the shard has seen a greater one for the slot. A finished migration's state is kept for its
fence.

A write carries the epoch at which it started. If the shard gained the slot after that epoch, it has
neither the slot's history nor the staged payload, so it rejects the write. Other writes are
unaffected by map changes.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer, pack_chunks
from kvorum.consensus.machines.shard.commands import Ownership, slot_bits
from kvorum.consensus.machines.snapshot import PIECE_BYTES
from kvorum.core import limits
from kvorum.placement.moves import BATCH_SLOTS_MAX, Fence

NOWHERE: Final = 2**32 - 1
"""Origin of a slot that was not imported from another shard."""
NUMBER_MAX: Final = 2**62
"""The highest revision, epoch or time that a command may contain."""
_SIGNED: Final = struct.Struct("<q")
_ROW: Final = struct.Struct("<HBQQIq")

_EPOCH_ROW: Final = struct.Struct("<HQ")

_NOTHING_OWNED: Final = Ownership(0, 1, 1, bytes(2_048))


class MigrationStage(enum.IntEnum):
    """A slot's migration stage on one shard. The values are part of the snapshot format."""

    STABLE = 0
    """Not migrating. The owner serves reads and writes."""
    FROZEN = 1
    """The source serves reads, and writes wait."""
    RELEASED = 2
    """The local entries are neither read nor written, and await a discard."""
    IMPORTING = 3
    """The target is receiving entries, and requests wait."""
    READABLE = 4
    """The target serves reads. Writes wait until the source has released the slot."""


WAITING: Final = frozenset(
    {MigrationStage.FROZEN, MigrationStage.IMPORTING, MigrationStage.READABLE}
)
"""Stages in which writes wait. In others they are accepted or redirected."""


class Transition(enum.IntEnum):
    """A change of migration stage. The values are part of the log format and never reused."""

    FREEZE = 1
    UNFREEZE = 2
    RELEASE = 3
    IMPORT = 4
    SERVE_READS = 5
    ACTIVATE = 6


class SlotMigration(NamedTuple):
    """The state of a slot's current or last migration.

    Attributes:
        fence: the greatest fence seen.
        origin: the source shard, which may still hold payloads, or `NOWHERE`.
        shift_ms: the offset that converts the source's log time to this shard's.
    """

    stage: MigrationStage
    fence: Fence
    origin: int = NOWHERE
    shift_ms: int = 0


class TransitionSlots(NamedTuple):
    """The body of a `TURN_SLOTS`. Fields that the transition does not use are 0.

    Attributes:
        slots: in ascending order.
        epoch: for RELEASE and ACTIVATE, a map epoch at which the target owns the slots.
        origin, shift_ms: for IMPORT; see `SlotMigration`.
        revision, clock_ms: for SERVE_READS, the source's revision and log time once frozen.
    """

    fence: Fence
    slots: Sequence[int]
    transition: Transition
    epoch: int = 0
    origin: int = 0
    shift_ms: int = 0
    revision: int = 0
    clock_ms: int = 0

    def encode(self) -> bytes:
        """Encode the body."""
        writer = write_fenced(Writer(), self.fence, self.slots).u8(self.transition).u64(self.epoch)
        writer.u32(self.origin).raw(_SIGNED.pack(self.shift_ms))
        return writer.u64(self.revision).u64(self.clock_ms).finish()

    @classmethod
    def decode(cls, body: bytes) -> TransitionSlots:
        """Decode the body, or raise `MalformedError`."""
        reader = Reader(body)
        fence, slots = read_fenced(reader)
        transition, epoch, origin = reader.choice(Transition), reader.u64(), reader.u32()
        (shift_ms,) = _SIGNED.unpack(reader.raw(_SIGNED.size))
        revision, clock_ms = reader.u64(), reader.u64()
        reader.end()
        if max(epoch, revision, clock_ms, abs(shift_ms)) > NUMBER_MAX:
            raise MalformedError("an epoch, revision or time is out of range")
        return cls(fence, slots, transition, epoch, origin, shift_ms, revision, clock_ms)


class SlotMigrations:
    """Migration state of every slot that has ever migrated from or to this shard."""

    def __init__(self) -> None:
        self._migrations: dict[int, SlotMigration] = {}

    def stage(self, slot: int) -> MigrationStage:
        """Return a slot's migration stage."""
        migration = self._migrations.get(slot)
        return MigrationStage.STABLE if migration is None else migration.stage

    def find(self, slot: int) -> SlotMigration | None:
        """Return a slot's migration state, or None if it never migrated."""
        return self._migrations.get(slot)

    def active_slots(self) -> Iterator[int]:
        """Yield the slots that are migrating."""
        stable = MigrationStage.STABLE  # hoisted: the enum lookup would dominate the loop
        return (slot for slot, one in self._migrations.items() if one.stage is not stable)

    def is_fenced(self, fence: Fence, slots: Iterable[int]) -> bool:
        """Whether any of the slots has seen a greater fence."""
        known = set(map(self._migrations.get, slots))
        return any(migration is not None and migration.fence > fence for migration in known)

    def are_at(self, slots: Iterable[int], *stages: MigrationStage) -> bool:
        """Whether every slot is in one of `stages`."""
        known = set(map(self._migrations.get, slots))
        return all((MigrationStage.STABLE if one is None else one.stage) in stages for one in known)

    def begin(self, slots: Iterable[int], migration: SlotMigration) -> None:
        """Set the same migration state for all `slots`."""
        self._migrations.update(dict.fromkeys(slots, migration))

    def advance(
        self, slots: Iterable[int], fence: Fence, stage: MigrationStage | None = None
    ) -> None:
        """Record a fence and, if given, a new stage."""
        stable = SlotMigration(MigrationStage.STABLE, fence)
        for old, group in groupby(slots, lambda slot: self._migrations.get(slot, stable)):
            self.begin(
                group, old._replace(fence=fence, stage=old.stage if stage is None else stage)
            )

    def encoded(self) -> list[bytes]:
        """Return the state as snapshot chunks."""
        rows = [
            _ROW.pack(slot, one.stage, *one.fence, one.origin, one.shift_ms)
            for slot, one in sorted(self._migrations.items())
        ]
        return list(pack_chunks(rows, PIECE_BYTES))

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        if len(data) % _ROW.size:
            raise MalformedError("truncated slot migration")
        for slot, stage, token, serial, origin, shift_ms in _ROW.iter_unpack(data):
            if slot >= limits.SLOTS or stage > max(MigrationStage):
                raise MalformedError(f"invalid slot {slot} or stage {stage}")
            self._migrations[slot] = SlotMigration(
                MigrationStage(stage), Fence(token, serial), origin, shift_ms
            )


def write_fenced(writer: Writer, fence: Fence, slots: Sequence[int]) -> Writer:
    """Write the fence and slots that start every migration command."""
    writer.u64(fence.token).u64(fence.serial).u16(len(slots))
    return writer.raw(struct.pack(f"<{len(slots)}H", *slots))


def read_fenced(reader: Reader) -> tuple[Fence, tuple[int, ...]]:
    """Read the fence and slots of a migration command, or raise `MalformedError`."""
    fence, count = Fence(reader.u64(), reader.u64()), reader.u16()
    if not 1 <= count <= BATCH_SLOTS_MAX:
        raise MalformedError(f"invalid slot count {count}")
    slots = struct.unpack(f"<{count}H", reader.raw(2 * count))
    if slots[-1] >= limits.SLOTS or any(slot >= after for slot, after in pairwise(slots)):
        raise MalformedError("the slots are unsorted or out of range")
    return fence, slots


class OwnershipEpochs:
    """The epoch at which each slot was gained; absent for the shard's initial slots."""

    def __init__(self) -> None:
        self._since: dict[int, int] = {}

    def record(self, before: Ownership, after: Ownership) -> None:
        """Record a change of ownership."""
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

    def gained_after(self, slot: int, epoch: int) -> bool:
        """Whether the shard gained an owned slot after `epoch`."""
        return self._since.get(slot, 0) > epoch

    def encoded(self) -> list[bytes]:
        """Return the state as snapshot chunks."""
        rows = [_EPOCH_ROW.pack(slot, epoch) for slot, epoch in sorted(self._since.items())]
        return list(pack_chunks(rows, PIECE_BYTES))

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        if len(data) % _EPOCH_ROW.size:
            raise MalformedError("truncated slot epoch")
        self._since.update(_EPOCH_ROW.iter_unpack(data))
        if any(slot >= limits.SLOTS for slot in self._since):
            raise MalformedError("a slot is out of range")


class SlotOwnership:
    """Decides which slots a shard serves.

    Attributes:
        ownership: the owned slots and their epoch.
        epochs: when slots were gained by a map change rather than a migration.
        migrations: the state of migrating and migrated slots.
    """

    def __init__(self) -> None:
        self.ownership = _NOTHING_OWNED
        self.epochs = OwnershipEpochs()
        self.migrations = SlotMigrations()

    def serves_reads(self, slot: int) -> bool:
        """Whether the shard serves reads of a slot."""
        return self.ownership.owns(slot) or self.migrations.stage(slot) is MigrationStage.READABLE

    def blocks_writes(self, slot: int) -> bool:
        """Whether writes to a slot must wait for its migration."""
        return self.migrations.stage(slot) in WAITING

    def check_write(self, slot: int, epoch: int) -> Outcome:
        """Return OK if a write that started at `epoch` may be applied, else the reason."""
        if self.blocks_writes(slot):
            return Outcome.HELD
        if not self.ownership.owns(slot):
            return Outcome.NOT_OWNER
        return Outcome.STALE_EPOCH if self.epochs.gained_after(slot, epoch) else Outcome.OK

    def own(self, assigned: Ownership) -> Outcome:
        """Adopt the ownership from a cluster map, except for migrating slots."""
        if assigned == self.ownership:
            return Outcome.OK
        if assigned.epoch <= self.ownership.epoch:
            return Outcome.STALE_EPOCH
        if self.ownership.epoch and assigned.zones_target != self.ownership.zones_target:
            return Outcome.FORBIDDEN  # a group's members never change
        slots = int.from_bytes(assigned.slots, "little") ^ (
            self._differing(assigned) & self._migrating()
        )
        self._adopt(assigned._replace(slots=slots.to_bytes(len(assigned.slots), "little")))
        return Outcome.OK

    def is_switching_to(self, assigned: Ownership) -> bool:
        """Whether `assigned` differs from the current ownership, and only in migrating slots."""
        differing = self._differing(assigned)
        return bool(differing) and not differing & ~self._migrating()

    def _differing(self, assigned: Ownership) -> int:
        return int.from_bytes(assigned.slots, "little") ^ int.from_bytes(
            self.ownership.slots, "little"
        )

    def _migrating(self) -> int:
        return int.from_bytes(slot_bits(set(self.migrations.active_slots())), "little")

    def transition(self, request: TransitionSlots) -> Outcome:
        """Apply a transition to all of its slots or to none. Repeating one changes nothing."""
        fence, slots, transition = request[:3]
        if self.migrations.is_fenced(fence, slots):
            return Outcome.STALE_TOKEN
        owned = sum(map(self.ownership.owns, slots))
        if owned not in (0, len(slots)) or not self.ownership.epoch:
            return Outcome.FORBIDDEN
        outcome, stage = self._owned(request) if owned else self._foreign(request)
        if outcome is not Outcome.OK:
            return outcome
        if transition is Transition.IMPORT:
            self.migrations.begin(
                slots,
                SlotMigration(MigrationStage.IMPORTING, fence, request.origin, request.shift_ms),
            )
        else:
            self.migrations.advance(slots, fence, stage)
        return outcome

    def _owned(self, request: TransitionSlots) -> tuple[Outcome, MigrationStage | None]:
        """Return the outcome and next stage of a transition on owned slots."""
        match request.transition:
            case Transition.FREEZE:
                return Outcome.OK, MigrationStage.FROZEN
            case Transition.UNFREEZE:
                return Outcome.OK, MigrationStage.STABLE
            case Transition.RELEASE if request.epoch:
                self._change(request, owns=False)
                return Outcome.OK, MigrationStage.RELEASED
            case Transition.SERVE_READS | Transition.ACTIVATE:
                return Outcome.OK, None
            case _:
                return Outcome.FORBIDDEN, None

    def _foreign(self, request: TransitionSlots) -> tuple[Outcome, MigrationStage | None]:
        """Return the outcome and next stage of a transition on slots that are not owned."""
        at = self.migrations.are_at
        match request.transition:
            case Transition.FREEZE | Transition.UNFREEZE:
                return Outcome.NOT_OWNER, None
            case Transition.RELEASE if at(
                request.slots,
                MigrationStage.STABLE,
                MigrationStage.IMPORTING,
                MigrationStage.RELEASED,
            ):
                return Outcome.OK, MigrationStage.RELEASED
            case Transition.IMPORT if at(request.slots, MigrationStage.STABLE):
                return Outcome.OK, MigrationStage.IMPORTING
            case Transition.SERVE_READS if at(
                request.slots, MigrationStage.IMPORTING, MigrationStage.READABLE
            ):
                return Outcome.OK, MigrationStage.READABLE
            case Transition.ACTIVATE if request.epoch and at(
                request.slots, MigrationStage.READABLE
            ):
                self._change(request, owns=True)
                return Outcome.OK, MigrationStage.STABLE
            case _:
                return Outcome.FORBIDDEN, None

    def _change(self, request: TransitionSlots, *, owns: bool) -> None:
        """Gain or release slots, overriding any map before the command's epoch."""
        before, changed = self.ownership, int.from_bytes(slot_bits(set(request.slots)), "little")
        slots = int.from_bytes(before.slots, "little")
        slots = slots | changed if owns else slots & ~changed
        self.ownership = before._replace(
            # One less, so that the map of that epoch, which may have other changes, still applies.
            epoch=max(before.epoch, request.epoch - 1),
            slots=slots.to_bytes(len(before.slots), "little"),
        )
        if not owns:
            self.epochs.record(before, self.ownership)

    def _adopt(self, ownership: Ownership) -> None:
        self.epochs.record(self.ownership, ownership)
        self.ownership = ownership
