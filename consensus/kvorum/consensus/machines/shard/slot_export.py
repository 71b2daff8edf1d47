"""Exports the entries of migrating slots as pages for another shard to import.

Entries are copied as key and record, which preserves versions and digests. The importer adjusts
what is local to a shard: log times and zone bits. A row with an empty record means that a named
value was deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from kvorum.consensus.machines.change_feed import ChangeFeed
from kvorum.consensus.machines.encoding import MalformedError, Writer, pack_row
from kvorum.consensus.machines.shard import manifests, named_values
from kvorum.consensus.machines.shard.manifests import (
    KEY_BYTES,
    RECORD_BYTES,
    Manifest,
    Manifests,
    manifest_of,
)
from kvorum.consensus.machines.shard.named_values import (
    INLINE_BYTES_MAX,
    NAME_BYTES_MAX,
    NAMED_RECORD_BYTES,
    NamedValue,
    NamedValues,
    named_of,
)
from kvorum.consensus.machines.shard.slot_ownership import write_fenced
from kvorum.placement.moves import Fence

BLOCK: Final = 1
"""Change kind of a manifest. The name is its key and the value its record."""
NAMED: Final = 2
"""Change kind of a named value. The name is its key and the value its record."""
IMPORTED: Final = 3
"""Change kind of an imported named value, which is not reported to watchers."""

PAGE_BYTES: Final = 64 << 10
"""Page size, rounded up to a whole row, so that an import applies in a few milliseconds."""
SECTIONS: Final = manifests.PARTS + named_values.NAMED_PARTS
"""Number of partitions in both tables together."""

Row = tuple[bytes, bytes]
Rows = tuple[int, Iterable[Row]]
"""A change kind, and (key, record) rows of that kind."""


class ShardTables(Protocol):
    """The part of `ShardMachine` that an export reads."""

    manifests: Manifests
    named: NamedValues
    feed: ChangeFeed
    revision: int


class Import(NamedTuple):
    """The body of an `IMPORT`: one page from `pack_pages`. `slots` is the whole batch, sorted."""

    fence: Fence
    slots: Sequence[int]
    page: bytes

    def encode(self) -> bytes:
        """Encode the body."""
        return write_fenced(Writer(), self.fence, self.slots).raw(self.page).finish()


class Discard(NamedTuple):
    """The body of a `DISCARD`, which removes the entries of released slots.

    `slots` is the whole batch, sorted. The command starts at `section`. Its result contains the
    next section, or 0 when finished, and the log time.
    """

    fence: Fence
    slots: Sequence[int]
    section: int = 0

    def encode(self) -> bytes:
        """Encode the body."""
        return write_fenced(Writer(), self.fence, self.slots).u16(self.section).finish()


def encode_slot_set(slots: Iterable[int]) -> frozenset[bytes]:
    """Encode slots as they appear in records."""
    return frozenset(slot.to_bytes(2, "little") for slot in slots)


def read_section(machine: ShardTables, number: int, slots: frozenset[bytes]) -> Rows:
    """Return one section's unordered rows for `slots`."""
    table, part = part_of(machine, number)
    return BLOCK if number < manifests.PARTS else NAMED, table.of_slots(part, slots)


def section_size(machine: ShardTables, number: int) -> int:
    """Return the number of entries in a section, which is the cost of scanning it."""
    table, part = part_of(machine, number)
    return table.part_size(part)


def part_of(machine: ShardTables, number: int) -> tuple[Manifests | NamedValues, int]:
    """Return the table and partition of a section."""
    if number < manifests.PARTS:
        return machine.manifests, number
    return machine.named, number - manifests.PARTS


def changes_since(machine: ShardTables, after: int, slots: frozenset[bytes]) -> list[Rows] | None:
    """Return the changes to `slots` after a revision, or None if the feed has dropped some.

    Deletes of named values in other slots are included too; the importer ignores them.
    """
    changes = machine.feed.since(after, machine.revision)
    if changes is None:
        return None
    latest = {(change.kind, change.name): change.value for change in changes}
    rows: dict[int, list[Row]] = {BLOCK: [], NAMED: []}
    for (kind, key), record in latest.items():
        if kind == BLOCK:
            is_wanted = manifest_of(record).slot.to_bytes(2, "little") in slots
        else:
            is_wanted = not record or named_of(record).slot.to_bytes(2, "little") in slots
        if kind in rows and is_wanted:
            rows[kind].append((key, record))
    return list(rows.items())


def pack_pages(kind: int, rows: Iterable[Row]) -> Iterator[bytes]:
    """Pack rows of one kind into pages."""
    out = bytearray()
    for key, record in rows:
        out += pack_row(key, record)
        if len(out) >= PAGE_BYTES:
            yield bytes((kind,)) + out
            out.clear()
    if out:
        yield bytes((kind,)) + out


def decode_manifest_row(key: bytes, record: bytes) -> tuple[bytes, Manifest]:
    """Decode a manifest row, or raise `MalformedError`."""
    if len(key) != KEY_BYTES or len(record) != RECORD_BYTES:
        raise MalformedError(
            f"invalid manifest row: key of {len(key)} bytes, record of {len(record)}"
        )
    return key, manifest_of(record)


def decode_named_row(key: bytes, record: bytes) -> tuple[bytes, NamedValue | None]:
    """Decode a named value row, with None for a delete, or raise `MalformedError`."""
    try:
        is_named = len(key[4:].decode()) >= 1 and len(key) <= 4 + NAME_BYTES_MAX
    except UnicodeDecodeError:
        is_named = False
    data_bytes = len(record) - NAMED_RECORD_BYTES
    if not is_named or (record and not 0 <= data_bytes <= INLINE_BYTES_MAX):
        raise MalformedError(
            f"invalid named value row: key of {len(key)} bytes, record of {len(record)}"
        )
    if not record:
        return key, None
    found = named_of(record)
    if found.is_reference:
        found.reference  # noqa: B018  # validates the reference
    return key, found
