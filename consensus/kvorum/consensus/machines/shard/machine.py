"""A shard group's state machine: its manifests, named values and slot ownership.

Why garbage collection is safe: a payload is staged with a deadline, and a commit that references it
has a deadline no later than that. `may_collect` requires that log time has passed the deadline and
that nothing references the payload. Any commit earlier in the log has then been applied, and any
later one is rejected as late on every replica.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

from kvorum.consensus.machines.base import SECTION_FIRST, Handler, Machine, Views
from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import (
    NO_DEADLINE,
    Header,
    Kind,
    Outcome,
    Result,
    advance_clock,
)
from kvorum.consensus.machines.encoding import (
    MalformedError,
    Reader,
    Writer,
    pack_chunks,
    unpack_rows,
)
from kvorum.consensus.machines.shard import manifests, named_values
from kvorum.consensus.machines.shard.commands import (
    CommitItem,
    Condition,
    ConfirmItem,
    DeleteItem,
    ItemResult,
    NamedDelete,
    NamedPut,
    Ownership,
    decode_commit,
    decode_confirm,
    decode_delete,
    encode_item_results,
)
from kvorum.consensus.machines.shard.manifests import Manifest, Manifests, manifest_key
from kvorum.consensus.machines.shard.named_values import (
    NamedValue,
    NamedValues,
    Reference,
    named_key,
)
from kvorum.consensus.machines.shard.slot_export import (
    BLOCK,
    IMPORTED,
    NAMED,
    SECTIONS,
    decode_manifest_row,
    decode_named_row,
    encode_slot_set,
    part_of,
)
from kvorum.consensus.machines.shard.slot_ownership import (
    NUMBER_MAX,
    MigrationStage,
    SlotOwnership,
    Transition,
    TransitionSlots,
    read_fenced,
)
from kvorum.consensus.machines.snapshot import PIECE_BYTES, Sections

DISCARD_ENTRIES: Final = 4_096
"""Entries scanned by one `DISCARD`, rounded up to a whole partition."""

GENERATION_DELETED: Final = 2**32 - 1
"""The generation of a deleted namespace, higher than that of any block."""
INVALIDATIONS_MAX: Final = 65_536
BLOCKS_TABLE: Final = 0
NAMED_TABLE: Final = 1

_OWNERSHIP: Final = SECTION_FIRST
_FLOORS: Final = SECTION_FIRST + 1
_MANIFESTS: Final = SECTION_FIRST + 2
_NAMED: Final = SECTION_FIRST + 3
_EPOCHS: Final = SECTION_FIRST + 4
_MIGRATIONS: Final = SECTION_FIRST + 5
_FLOOR: Final = struct.Struct("<IIQ")
_PARTS_BY_TABLE: Final = {BLOCKS_TABLE: manifests.PARTS, NAMED_TABLE: named_values.NAMED_PARTS}


@dataclass(slots=True)
class Removals:
    """What has left the state, but may still be in a replica's files. It is not replicated.

    Attributes:
        entries: blocks and named values that were deleted, expired or migrated.
        namespaces: deleted namespaces.
        overwrites: named values that replaced another.
        are_unknown: the state was restored from a snapshot, which does not record removals.
    """

    entries: int = 0
    namespaces: int = 0
    overwrites: int = 0
    are_unknown: bool = False


def _transition_slots(machine: ShardMachine, body: bytes) -> Result:
    """Apply a `TURN_SLOTS`. The result always contains the machine's revision and log time."""
    request = TransitionSlots.decode(body)
    outcome = machine.slot_ownership.transition(request)
    if outcome is Outcome.OK:
        machine.next_revision()
        if request.transition is Transition.SERVE_READS:
            _catch_up(machine, request)
    return Result(outcome, Writer().u64(machine.revision).u64(machine.clock_ms).finish())


def _catch_up(machine: ShardMachine, request: TransitionSlots) -> None:
    """Catch up with the source shard, so that no version repeats and nothing expired returns."""
    machine.revision = max(machine.revision, request.revision)
    migration = machine.slot_ownership.migrations.find(request.slots[0])
    shift_ms = migration.shift_ms if migration is not None else 0
    machine.clock_ms = advance_clock(machine.clock_ms, request.clock_ms + shift_ms)


def _import_entries(machine: ShardMachine, body: bytes) -> Result:
    """Apply an `IMPORT`."""
    reader = Reader(body)
    fence, slots = read_fenced(reader)
    kind, rows = reader.u8(), list(unpack_rows(reader.rest()))
    if kind not in (BLOCK, NAMED):
        raise MalformedError(f"unknown entry kind {kind}")
    blocks = [decode_manifest_row(*row) for row in rows] if kind == BLOCK else []
    values = [decode_named_row(*row) for row in rows] if kind == NAMED else []
    if not {one.slot for _, one in (*blocks, *values) if one is not None} <= set(slots):
        raise MalformedError("an imported entry is outside the batch's slots")
    migrations = machine.slot_ownership.migrations
    if migrations.is_fenced(fence, slots):
        return Result(Outcome.STALE_TOKEN)
    migration = migrations.find(slots[0])
    if migration is None or not migrations.are_at(slots, MigrationStage.IMPORTING):
        return Result(Outcome.FORBIDDEN)
    migrations.advance(slots, fence)
    machine.next_revision()
    has_room = True
    for key, manifest in blocks:
        has_room &= _put_block(machine, key, manifest, migration.shift_ms)
    for key, value in values:
        if value is None:
            _remove_value(machine, key, slots)
        else:
            has_room &= _put_value(machine, key, value, migration.shift_ms)
    return Result(Outcome.OK if has_room else Outcome.CAPACITY)


def _put_block(machine: ShardMachine, key: bytes, found: Manifest, shift_ms: int) -> bool:
    """Import a manifest, with only local zones; return False if the table is full."""
    if not machine.manifests.has_room_for(key):
        return False
    old = machine.manifests.stored(key)
    zones = old.zones if old is not None and old.version == found.version else 0
    local = found._replace(zones=zones, changed_ms=_clamp_time(found.changed_ms + shift_ms))
    machine.feed.add(Change(machine.revision, BLOCK, key, machine.manifests.put(key, local)))
    return True


def _remove_value(machine: ShardMachine, key: bytes, slots: Collection[int]) -> None:
    old = machine.named.stored(key)
    if old is not None and old.slot in slots:
        machine.named.remove(key)
        machine.removals.entries += 1


def _put_value(machine: ShardMachine, key: bytes, found: NamedValue, shift_ms: int) -> bool:
    """Import a named value; return False if the table is full."""
    reference = found.reference
    local = found._replace(
        data=found.data if reference is None else reference._replace(zones=0).encode(),
        expires_ms=max(_clamp_time(found.expires_ms + shift_ms), 1) if found.expires_ms else 0,
        changed_ms=max(_clamp_time(found.changed_ms + shift_ms), 0),
    )
    if not machine.named.has_room_for(key, local):
        return False
    machine.named.put(key, local)
    machine.feed.add(Change(machine.revision, IMPORTED, key, local.encode()))
    return True


def _clamp_time(time_ms: int) -> int:
    """Clamp a time to the range that a record can store."""
    return max(-NUMBER_MAX, min(time_ms, NUMBER_MAX))


def _discard_entries(machine: ShardMachine, body: bytes) -> Result:
    """Apply a `DISCARD`."""
    reader = Reader(body)
    (fence, slots), number = read_fenced(reader), reader.u16()
    reader.end()
    if number >= SECTIONS:
        raise MalformedError(f"invalid section {number}")
    migrations = machine.slot_ownership.migrations
    if migrations.is_fenced(fence, slots):
        return Result(Outcome.STALE_TOKEN)
    if not migrations.are_at(slots, MigrationStage.RELEASED):
        return Result(Outcome.FORBIDDEN)
    migrations.advance(slots, fence)
    bits, scanned = encode_slot_set(slots), 0
    while number < SECTIONS and scanned < DISCARD_ENTRIES:
        table, part = part_of(machine, number)
        number += 1
        if size := table.part_size(part):
            scanned += size
            for key, _ in table.of_slots(part, bits):
                table.remove(key)
                machine.removals.entries += 1
    if number == SECTIONS:
        migrations.advance(slots, fence, MigrationStage.STABLE)
        number = 0
    return Result(Outcome.OK, Writer().u16(number).u64(machine.clock_ms).finish())


class ShardMachine(Machine):
    """The state machine of a shard's group. Linearizable reads need a read barrier.

    Attributes:
        slot_ownership: the slots that it owns or is migrating.
        quotas: byte limit per namespace in this shard; absent if unlimited.
        manifests: the strong tier's blocks.
        named: the strong tier's named values.
        removals: counted since the node last replaced this attribute.
    """

    name: ClassVar[str] = "shard"

    def __init__(self) -> None:
        super().__init__()
        self.slot_ownership = SlotOwnership()
        self.quotas: dict[int, int] = {}
        self.manifests = Manifests()
        self.named = NamedValues(self.manifests.floors)
        self.removals = Removals()

    def handlers(self) -> Mapping[int, Handler]:
        """See `Machine.handlers`."""
        return {
            Kind.COMMIT: self._commit,
            Kind.DELETE: self._delete,
            Kind.CONFIRM: self._confirm,
            Kind.SET_NAMESPACE: self._set_namespace,
            Kind.OWN: self._own,
            Kind.SWEEP: self._sweep,
            Kind.TURN_SLOTS: lambda _, body: _transition_slots(self, body),
            Kind.IMPORT: lambda _, body: _import_entries(self, body),
            Kind.DISCARD: lambda _, body: _discard_entries(self, body),
            Kind.PUT_NAMED: self._put_named,
            Kind.DELETE_NAMED: self._delete_named,
        }

    # Reads

    @property
    def ownership(self) -> Ownership:
        """The slots that the shard owns, and their epoch."""
        return self.slot_ownership.ownership

    def block(self, namespace: int, key: bytes) -> Manifest | None:
        """Return a block's readable manifest, or None."""
        return self.manifests.find(manifest_key(namespace, key))

    def value(self, namespace: int, name: str) -> NamedValue | None:
        """Return a readable named value, or None."""
        return self.named.find(named_key(namespace, name), self.clock_ms)

    def would_shrink(self, namespace: int, name: str, size_bytes: int) -> bool:
        """Whether a value of this size would replace a larger one, and so free space."""
        found = self.value(namespace, name)
        return found is not None and size_bytes < found.size_bytes

    def is_deleted(self, namespace: int) -> bool:
        """Whether a namespace was deleted, so that nothing of it can be read or committed."""
        return self.manifests.floors.get(namespace) == GENERATION_DELETED

    def may_collect(self, namespace: int, key: bytes, write_id: bytes, deadline_ms: int) -> bool:
        """Whether a block's staged payload is unreferenced and can never be committed.

        `key`, `write_id` and `deadline_ms` are those with which the payload was staged.
        """
        if self.clock_ms <= deadline_ms:
            return False
        found = self.block(namespace, key)
        return found is None or found.write_id != write_id

    def may_collect_named(
        self, namespace: int, name: str, write_id: bytes, deadline_ms: int
    ) -> bool:
        """Like `may_collect`, for the payload of a named value."""
        if self.clock_ms <= deadline_ms:
            return False
        found = self.value(namespace, name)
        reference = found.reference if found is not None else None
        return reference is None or reference.write_id != write_id

    # Blocks

    def _commit(self, header: Header, body: bytes) -> Result:
        epoch, items = decode_commit(body)
        if header.deadline_ms == NO_DEADLINE:
            raise MalformedError(
                "a commit needs a deadline, or its payload could already be collected"
            )
        results = [self._commit_one(item, epoch) for item in items]
        return Result(Outcome.OK, encode_item_results(results))

    def _commit_one(self, item: CommitItem, epoch: int) -> ItemResult:
        rejection = self._check_write(item.namespace, item.generation, item.slot, epoch)
        if rejection is not Outcome.OK:
            return ItemResult(rejection)
        key = manifest_key(item.namespace, item.key)
        failed = self._check_commit(item, key)
        if failed is not None:
            return failed
        written = Manifest(self.next_revision(), *item[4:], changed_ms=self.clock_ms)
        self._put(key, written)
        return ItemResult(Outcome.OK, written.version, written.zones)

    def _check_commit(self, item: CommitItem, key: bytes) -> ItemResult | None:
        present = self.manifests.find(key)
        version = present.version if present is not None else 0
        if item.zones.bit_count() < self.ownership.zones_min:
            return ItemResult(Outcome.FORBIDDEN)
        if present is not None and item.condition == Condition.IF_ABSENT:
            return ItemResult(Outcome.ALREADY_STORED, version, present.zones)
        if item.condition == Condition.IF_VERSION and version != item.if_version:
            return ItemResult(Outcome.CONDITION, version)
        if not self.manifests.has_room_for(key):
            return ItemResult(Outcome.CAPACITY)
        grown = item.size_bytes - (present.size_bytes if present is not None else 0)
        return None if self._has_quota(item.namespace, grown) else ItemResult(Outcome.QUOTA)

    def _has_quota(self, namespace: int, grown_bytes: int) -> bool:
        quota = self.quotas.get(namespace)
        if quota is None or grown_bytes <= 0:
            return True
        return self.manifests.usage(namespace).size_bytes + grown_bytes <= quota

    def _delete(self, _header: Header, body: bytes) -> Result:
        epoch, items = decode_delete(body)
        results = [self._delete_one(item, epoch) for item in items]
        return Result(Outcome.OK, encode_item_results(results))

    def _delete_one(self, item: DeleteItem, epoch: int) -> ItemResult:
        rejection = self.slot_ownership.check_write(item.slot, epoch)
        if rejection is not Outcome.OK:
            return ItemResult(rejection)
        key = manifest_key(item.namespace, item.key)
        present = self.manifests.find(key)
        if present is None:
            return ItemResult(Outcome.NOT_FOUND)
        if item.condition == Condition.IF_VERSION and present.version != item.if_version:
            return ItemResult(Outcome.CONDITION, present.version, present.zones)
        tombstone = Manifest(
            version=self.next_revision(), digest=bytes(32), size_bytes=0, parts=0, zones=0,
            slot=present.slot, generation=present.generation, group=0, write_id=bytes(16),
            changed_ms=self.clock_ms, deleted=1,
        )  # fmt: skip
        self._put(key, tombstone)
        self.removals.entries += 1
        return ItemResult(Outcome.OK, tombstone.version)

    def _confirm(self, _header: Header, body: bytes) -> Result:
        results = [self._confirm_one(item) for item in decode_confirm(body)]
        return Result(Outcome.OK, encode_item_results(results))

    def _confirm_one(self, item: ConfirmItem) -> ItemResult:
        key = manifest_key(item.namespace, item.key)
        present = self.manifests.find(key)
        if present is None:
            return ItemResult(Outcome.NOT_FOUND)
        if present.version != item.version:
            return ItemResult(Outcome.CONDITION, present.version, present.zones)
        zones = (present.zones | item.gained) & ~item.lost
        if zones != present.zones:  # same payload, so the version is unchanged
            self.next_revision()
            self._put(key, present._replace(zones=zones))
        return ItemResult(Outcome.OK, present.version, zones)

    def _put(self, key: bytes, manifest: Manifest) -> None:
        record = self.manifests.put(key, manifest)
        self.feed.add(Change(self.revision, BLOCK, key, record))

    # Named values

    def _put_named(self, header: Header, body: bytes) -> Result:
        put = NamedPut.decode(body)
        if isinstance(put.data, Reference) and header.deadline_ms == NO_DEADLINE:
            raise MalformedError(
                "a commit needs a deadline, or its payload could already be collected"
            )
        rejection = self._check_write(put.namespace, put.generation, put.slot, put.epoch)
        if rejection is not Outcome.OK:
            return Result(rejection)
        if (
            isinstance(put.data, Reference)
            and put.data.zones.bit_count() < self.ownership.zones_min
        ):
            return Result(Outcome.FORBIDDEN)
        key = named_key(put.namespace, put.name)
        if put.condition != Condition.OVERWRITE:
            present = self.named.find(key, self.clock_ms)
            version = present.version if present is not None else 0
            expected = put.if_version if put.condition == Condition.IF_VERSION else 0
            if version != expected:
                return _versioned(Outcome.CONDITION, version)
        is_reference = isinstance(put.data, Reference)
        data = put.data.encode() if isinstance(put.data, Reference) else put.data
        expires_ms = self.clock_ms + put.ttl_ms if put.ttl_ms else 0
        value = NamedValue(
            self.revision + 1, expires_ms, self.clock_ms, put.generation, put.slot,
            int(is_reference), data,
        )  # fmt: skip
        if not self.named.has_room_for(key, value):
            return Result(Outcome.CAPACITY)
        self.next_revision()
        count = len(self.named)
        record = self.named.put(key, value)
        if len(self.named) == count:
            self.removals.overwrites += 1
        self.feed.add(Change(self.revision, NAMED, key, record))
        return _versioned(Outcome.OK, value.version)

    def _delete_named(self, _header: Header, body: bytes) -> Result:
        delete = NamedDelete.decode(body)
        rejection = self.slot_ownership.check_write(delete.slot, delete.epoch)
        if rejection is not Outcome.OK:
            return Result(rejection)
        key = named_key(delete.namespace, delete.name)
        present = self.named.find(key, self.clock_ms)
        if present is None:
            return _versioned(Outcome.NOT_FOUND, 0)
        if delete.condition == Condition.IF_VERSION and present.version != delete.if_version:
            return _versioned(Outcome.CONDITION, present.version)
        self._remove_named(key)
        return _versioned(Outcome.OK, self.revision)

    def _remove_named(self, key: bytes) -> None:
        self.named.remove(key)
        self.removals.entries += 1
        self.feed.add(Change(self.next_revision(), NAMED, key, b""))

    # Namespaces, ownership and sweeping

    def _set_namespace(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        namespace, generation, quota_bytes = reader.u32(), reader.u32(), reader.u64()
        reader.end()
        floor = self.manifests.floors.get(namespace, 0)
        if generation < floor:
            return Result(Outcome.STALE_GENERATION, Writer().u32(floor).finish())
        if namespace not in self.manifests.floors and (
            len(self.manifests.floors) >= INVALIDATIONS_MAX
        ):
            return Result(Outcome.CAPACITY)
        self.next_revision()
        self.manifests.raise_floor(namespace, generation)
        if floor < generation == GENERATION_DELETED:
            self.removals.namespaces += 1
        self.quotas.pop(namespace, None)
        if quota_bytes and generation != GENERATION_DELETED:
            self.quotas[namespace] = quota_bytes
        return Result(Outcome.OK)

    def _own(self, _header: Header, body: bytes) -> Result:
        assigned, before = Ownership.decode(body), self.ownership
        outcome = self.slot_ownership.own(assigned)
        if outcome is Outcome.STALE_EPOCH:
            return Result(outcome, Writer().u64(before.epoch).finish())
        if self.ownership != before:
            self.next_revision()
            self.manifests.zones_target = assigned.zones_target
        return Result(outcome)

    def _sweep(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        table, part = reader.u8(), reader.u16()
        reader.end()
        if part >= _PARTS_BY_TABLE.get(table, 0):
            raise MalformedError(f"invalid partition {part} of table {table}")
        if table == BLOCKS_TABLE:
            count = self.manifests.sweep(part, self.clock_ms)
        else:
            removed = self.named.sweep(part, self.clock_ms)
            for key, value in removed:
                self.next_revision()
                if self.ownership.owns(value.slot):  # otherwise the owner may have a newer value
                    self.feed.add(Change(self.revision, NAMED, key, b""))
            count = len(removed)
            self.removals.entries += count
        return Result(Outcome.OK, Writer().u32(count).finish())

    def _check_write(self, namespace: int, generation: int, slot: int, epoch: int) -> Outcome:
        misplaced = self.slot_ownership.check_write(slot, epoch)
        if misplaced is not Outcome.OK:
            return misplaced
        floor = self.manifests.floors.get(namespace, 0)
        # `GENERATION_DELETED` is reserved: no floor could ever invalidate such a block.
        if generation < floor or generation == GENERATION_DELETED:
            return Outcome.STALE_GENERATION
        return Outcome.OK

    # Snapshots

    def sections(self, views: Views, *, frozen: bool) -> Sections:
        """See `Machine.sections`."""
        blocks, values = self.manifests.view(frozen=frozen), self.named.view(frozen=frozen)
        views += [blocks, values]
        return [
            (_OWNERSHIP, [self.ownership.encode()]),
            (_FLOORS, self._encoded_floors()),
            (_MANIFESTS, manifests.encoded(blocks, PIECE_BYTES)),
            (_NAMED, named_values.encoded(values, PIECE_BYTES)),
            (_EPOCHS, self.slot_ownership.epochs.encoded()),
            (_MIGRATIONS, self.slot_ownership.migrations.encoded()),
        ]

    def _encoded_floors(self) -> list[bytes]:
        rows = [
            _FLOOR.pack(namespace, generation, self.quotas.get(namespace, 0))
            for namespace, generation in sorted(self.manifests.floors.items())
        ]
        return list(pack_chunks(rows, PIECE_BYTES))

    def take_own(self, section: int, data: bytes) -> None:
        """See `Machine.take_own`."""
        if section == _MANIFESTS:
            self.manifests.load(data)
        elif section == _NAMED:
            self.named.load(data)
        elif section == _EPOCHS:
            self.slot_ownership.epochs.load(data)
        elif section == _MIGRATIONS:
            self.slot_ownership.migrations.load(data)
        elif section == _FLOORS:
            self._load_floors(data)
        elif section == _OWNERSHIP:
            self.slot_ownership.ownership = Ownership.decode(data)
            self.manifests.zones_target = self.ownership.zones_target
        else:
            raise MalformedError(f"unknown section {section}")

    def taken(self) -> None:
        """See `Machine.taken`."""
        super().taken()
        self.removals.are_unknown = True

    def _load_floors(self, data: bytes) -> None:
        if len(data) % _FLOOR.size:
            raise MalformedError("truncated generation floor")
        for namespace, generation, quota_bytes in _FLOOR.iter_unpack(data):
            self.manifests.floors[namespace] = generation
            if quota_bytes:
                self.quotas[namespace] = quota_bytes

    def discarded(self) -> list[object]:
        """Return the partitions of both tables."""
        return [*self.manifests.discarded(), *self.named.discarded()]


def _versioned(outcome: Outcome, version: int) -> Result:
    return Result(outcome, version.to_bytes(8, "little"))
