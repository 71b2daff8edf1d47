"""Cargo: the entries of some slots, on their way from one shard's machine to another's.

An entry travels as its key and its record, so that versions, conditions and digests stay what they
were. What is a shard's own is put right where it arrives: times of its log, and which of its zones
hold a payload. A row without a record says that a named value is gone.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.consensus.machines.encoding import MalformedError, Writer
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

if TYPE_CHECKING:
    from kvorum.consensus.machines.shard.machine import ShardMachine

BLOCK: Final = 1
"""Kind of the changes of a manifest; the name is its key, the value its record."""
NAMED: Final = 2
"""Kind of the changes of a named value; the name is its key, the value its record."""
IMPORTED: Final = 3
"""Kind of the changes of a named value that came from another shard as it is: no news to users."""

PAGE_BYTES: Final = 64 << 10
"""What a command brings at most, beyond its last row: it is applied in a few milliseconds."""
SECTIONS: Final = manifests.PARTS + named_values.NAMED_PARTS
"""The parts of both tables, counted through."""
_LENGTHS: Final = struct.Struct("<HI")

Row = tuple[bytes, bytes]
Rows = tuple[int, Iterable[Row]]
"""A kind of changes, and keys with their records."""


class Import(NamedTuple):
    """The body of an `IMPORT`: entries for slots that a shard has admitted.

    Attributes:
        fence: see `kvorum.placement.moves.Fence`.
        slots: of the whole batch, in ascending order.
        page: one of `packed`.
    """

    fence: Fence
    slots: Sequence[int]
    page: bytes

    def encode(self) -> bytes:
        """Return its bytes."""
        return write_fenced(Writer(), self.fence, self.slots).raw(self.page).finish()


class Discard(NamedTuple):
    """The body of a `DISCARD`: removes what is left of slots that nobody reads here.

    Attributes:
        fence: see `kvorum.placement.moves.Fence`.
        slots: of the whole batch, in ascending order.
        section: from which part of the tables on. The result has the next one, 0 if all is done,
            and the log's clock.
    """

    fence: Fence
    slots: Sequence[int]
    section: int = 0

    def encode(self) -> bytes:
        """Return its bytes."""
        return write_fenced(Writer(), self.fence, self.slots).u16(self.section).finish()


def encode_slot_set(slots: Iterable[int]) -> frozenset[bytes]:
    """Return slots as records have them."""
    return frozenset(slot.to_bytes(2, "little") for slot in slots)


def read_section(machine: ShardMachine, number: int, slots: frozenset[bytes]) -> Rows:
    """Return what one part of the tables has of some slots, in no order."""
    table, part = part_of(machine, number)
    return BLOCK if number < manifests.PARTS else NAMED, table.of_slots(part, slots)


def section_size(machine: ShardMachine, number: int) -> int:
    """Return how many entries one of `SECTIONS` has, of all slots: what reading it takes."""
    table, part = part_of(machine, number)
    return table.part_size(part)


def part_of(machine: ShardMachine, number: int) -> tuple[Manifests | NamedValues, int]:
    """Return the table that one of `SECTIONS` is of, and which part of it it is."""
    if number < manifests.PARTS:
        return machine.manifests, number
    return machine.named, number - manifests.PARTS


def changes_since(machine: ShardMachine, after: int, slots: frozenset[bytes]) -> list[Rows] | None:
    """Return what changed in some slots after a revision; None if nobody knows any more.

    Of names that are gone it has those of other slots, too: nobody misses them.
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
    """Yield rows of one kind as pages."""
    out = bytearray()
    for key, record in rows:
        out += _LENGTHS.pack(len(key), len(record)) + key + record
        if len(out) >= PAGE_BYTES:
            yield bytes((kind,)) + out
            out.clear()
    if out:
        yield bytes((kind,)) + out


def unpack_page(data: bytes) -> list[Row]:
    """Return the rows of a page, behind its kind.

    Raises:
        MalformedError: there is something else.
    """
    found, at = [], 0
    while at < len(data):
        if at + _LENGTHS.size > len(data):
            raise MalformedError("an entry is cut off")
        key_bytes, record_bytes = _LENGTHS.unpack_from(data, at)
        middle = at + _LENGTHS.size + key_bytes
        at = middle + record_bytes
        if at > len(data):
            raise MalformedError("an entry is cut off")
        found.append((data[middle - key_bytes : middle], data[middle:at]))
    return found


def decode_manifest_row(key: bytes, record: bytes) -> tuple[bytes, Manifest]:
    """Return the manifest of a row behind its key; raises `MalformedError`."""
    if len(key) != KEY_BYTES or len(record) != RECORD_BYTES:
        raise MalformedError("this is no manifest")
    return key, manifest_of(record)


def decode_named_row(key: bytes, record: bytes) -> tuple[bytes, NamedValue | None]:
    """Return the named value of a row, None if it is gone; raises `MalformedError`."""
    try:
        is_named = len(key[4:].decode()) >= 1 and len(key) <= 4 + NAME_BYTES_MAX
    except UnicodeDecodeError:
        is_named = False
    data_bytes = len(record) - NAMED_RECORD_BYTES
    if not is_named or (record and not 0 <= data_bytes <= INLINE_BYTES_MAX):
        raise MalformedError("this is no named value")
    if not record:
        return key, None
    found = named_of(record)
    if found.is_reference:
        found.reference  # noqa: B018  # it raises unless it is one
    return key, found
