"""Encoders and decoders for the shard machine's command bodies.

Decoders raise `MalformedError` for invalid input.
"""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Outcome, outcome_of
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.consensus.machines.shard.manifests import DIGEST_BYTES, WRITE_ID_BYTES
from kvorum.consensus.machines.shard.named_values import (
    INLINE_BYTES_MAX,
    NAME_BYTES_MAX,
    NAMED_SIZE_MAX,
    Reference,
)
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError

_EPOCH: Final = struct.Struct("<Q")
_COMMIT: Final = struct.Struct("<I64sBQ32sQHHHIQ16s")
_DELETE: Final = struct.Struct("<I64sHBQ")
_CONFIRM: Final = struct.Struct("<I64sQHH")
_ITEM_RESULT: Final = struct.Struct("<BQH")
_NAMED_HEAD: Final = struct.Struct("<QIIHH")  # epoch, namespace, generation, slot, name bytes
_NAMED_OPTIONS: Final = struct.Struct("<BQQBI")  # condition, if_version, ttl_ms, flag, data bytes
_TTL_MS_MAX: Final = 2**62
SLOT_BITS_BYTES: Final = limits.SLOTS // 8


class Condition(enum.IntEnum):
    """The precondition of a write."""

    OVERWRITE = 0
    IF_ABSENT = 1
    IF_VERSION = 2


_CONDITIONS: Final = frozenset(int(one) for one in Condition)


class CommitItem(NamedTuple):
    """A block to commit, whose payload is staged; see `Manifest` for the fields."""

    namespace: int
    key: bytes
    condition: int
    if_version: int
    digest: bytes
    size_bytes: int
    parts: int
    zones: int
    slot: int
    generation: int
    group: int
    write_id: bytes


class DeleteItem(NamedTuple):
    """A block to delete, only at `if_version` unless the condition is `OVERWRITE`."""

    namespace: int
    key: bytes
    slot: int
    condition: int = Condition.OVERWRITE
    if_version: int = 0


class ConfirmItem(NamedTuple):
    """The zones that have gained or lost the payload of one version of a block."""

    namespace: int
    key: bytes
    version: int
    gained: int
    lost: int = 0


class ItemResult(NamedTuple):
    """An item's outcome, with the block's current version and zones."""

    outcome: Outcome
    version: int = 0
    zones: int = 0


class NamedPut(NamedTuple):
    """A named value to write. `data` is the inline value or a `Reference` to its payload."""

    epoch: int
    namespace: int
    generation: int
    slot: int
    name: str
    data: bytes | Reference
    condition: int = Condition.OVERWRITE
    if_version: int = 0
    ttl_ms: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the value."""
        return self.data.size_bytes if isinstance(self.data, Reference) else len(self.data)

    def encode(self) -> bytes:
        """Return the body of a `PUT_NAMED`."""
        _check_name(self.name)
        is_reference = isinstance(self.data, Reference)
        data = self.data.encode() if isinstance(self.data, Reference) else self.data
        if not is_reference and len(data) > INLINE_BYTES_MAX:
            raise TooLargeError(
                f"inline value is too large: {len(data)} bytes",
                field="value",
                limit=f"{INLINE_BYTES_MAX} bytes",
            )
        name = self.name.encode()
        head = _NAMED_HEAD.pack(self.epoch, self.namespace, self.generation, self.slot, len(name))
        options = self.condition, self.if_version, self.ttl_ms, is_reference, len(data)
        return b"".join((head, name, _NAMED_OPTIONS.pack(*options), data))

    @classmethod
    def decode(cls, body: bytes) -> NamedPut:
        """Decode the body of a `PUT_NAMED`."""
        # Every replica decodes every write, so this does without a `Reader`.
        try:
            epoch, namespace, generation, slot, name_bytes = _NAMED_HEAD.unpack_from(body)
            name_end = _NAMED_HEAD.size + name_bytes
            name = body[_NAMED_HEAD.size : name_end].decode()
            options = _NAMED_OPTIONS.unpack_from(body, name_end)
        except (struct.error, UnicodeDecodeError) as error:
            raise MalformedError(f"invalid named value: {error}") from error
        condition, if_version, ttl_ms, is_reference, data_bytes = options
        raw = body[name_end + _NAMED_OPTIONS.size :]
        if not 1 <= name_bytes <= NAME_BYTES_MAX:
            raise MalformedError(f"invalid name length {name_bytes}")
        if is_reference > 1:
            raise MalformedError(f"invalid flag {is_reference}")
        if len(raw) != data_bytes or data_bytes > INLINE_BYTES_MAX:
            raise MalformedError(f"invalid value length {data_bytes}: {len(raw)} bytes follow")
        slot, condition = _slot(slot), _condition(condition)
        data: bytes | Reference = Reference.decode(raw) if is_reference else raw
        if isinstance(data, Reference) and data.size_bytes > NAMED_SIZE_MAX:
            raise MalformedError(f"value is too large: {data.size_bytes} bytes")
        if ttl_ms > _TTL_MS_MAX:
            raise MalformedError(f"invalid TTL {ttl_ms} ms")
        return cls(epoch, namespace, generation, slot, name, data, condition, if_version, ttl_ms)


class NamedDelete(NamedTuple):
    """A named value to delete, only at `if_version` unless the condition is `OVERWRITE`."""

    epoch: int
    namespace: int
    slot: int
    name: str
    condition: int = Condition.OVERWRITE
    if_version: int = 0

    def encode(self) -> bytes:
        """Return the body of a `DELETE_NAMED`.

        Raises:
            TooLargeError: the name is too long.
        """
        _check_name(self.name)
        head = Writer().u64(self.epoch).u32(self.namespace).u16(self.slot).text(self.name)
        return head.u8(self.condition).u64(self.if_version).finish()

    @classmethod
    def decode(cls, body: bytes) -> NamedDelete:
        """Decode the body of a `DELETE_NAMED`."""
        reader = Reader(body)
        epoch, namespace, slot = reader.u64(), reader.u32(), _slot(reader.u16())
        name, condition, if_version = reader.text(NAME_BYTES_MAX), reader.u8(), reader.u64()
        reader.end()
        return cls(epoch, namespace, slot, name, _existing(condition), if_version)


class Ownership(NamedTuple):
    """The slots that a shard owns at a slot map epoch.

    Attributes:
        zones_min: zones that must hold a payload before its manifest is committed.
        zones_target: zones that should eventually hold it; never changes.
        slots: a 2,048-byte bit set; slot i is bit i % 8, from the lowest, of byte i // 8.
    """

    epoch: int
    zones_min: int
    zones_target: int
    slots: bytes

    def owns(self, slot: int) -> bool:
        """Whether the shard owns a slot."""
        return bool(self.slots[slot >> 3] >> (slot & 7) & 1)

    def encode(self) -> bytes:
        """Return the body of an `OWN`."""
        head = Writer().u64(self.epoch).u8(self.zones_min).u8(self.zones_target)
        return head.raw(self.slots).finish()

    @classmethod
    def decode(cls, body: bytes) -> Ownership:
        """Decode the body of an `OWN`."""
        reader = Reader(body)
        found = cls(reader.u64(), reader.u8(), reader.u8(), reader.raw(SLOT_BITS_BYTES))
        reader.end()
        if not 1 <= found.zones_min <= found.zones_target <= limits.ZONES_MAX:
            raise MalformedError(
                f"invalid zone counts: minimum {found.zones_min}, target {found.zones_target}"
            )
        return found


def slot_bits(slots: set[int] | range) -> bytes:
    """Encode slots as the bit set of `Ownership.slots`."""
    bits = bytearray(SLOT_BITS_BYTES)
    for slot in slots:
        bits[slot >> 3] |= 1 << (slot & 7)
    return bytes(bits)


def set_namespace(namespace: int, generation: int, quota_bytes: int) -> bytes:
    """Return the body of a `SET_NAMESPACE`. A quota of 0 means none."""
    return Writer().u32(namespace).u32(generation).u64(quota_bytes).finish()


def sweep(table: int, part: int) -> bytes:
    """Return the body of a `SWEEP` of one partition of a table."""
    return Writer().u8(table).u16(part).finish()


def encode_commit(epoch: int, items: list[CommitItem]) -> bytes:
    """Return the body of a `COMMIT`."""
    _check_items(len(items))
    for item in items:
        if len(item.digest) != DIGEST_BYTES or len(item.write_id) != WRITE_ID_BYTES:
            raise InvalidArgumentError(
                f"digest and write ID have {len(item.digest)} and {len(item.write_id)} bytes",
                field="items",
                limit=f"{DIGEST_BYTES} and {WRITE_ID_BYTES} bytes",
            )
    return _EPOCH.pack(epoch) + b"".join(_COMMIT.pack(*item) for item in items)


def decode_commit(body: bytes) -> tuple[int, list[CommitItem]]:
    """Decode a `COMMIT` into its epoch and items."""
    epoch, rows = _rows(body, _COMMIT)
    items = [CommitItem._make(row) for row in rows]
    for item in items:
        _condition(item.condition)
        _slot(item.slot)
        if not 1 <= item.parts <= limits.PARTS_MAX:
            raise MalformedError(f"invalid part count {item.parts}")
    return epoch, items


def encode_delete(epoch: int, items: list[DeleteItem]) -> bytes:
    """Return the body of a `DELETE`. Raises like `encode_commit`."""
    _check_items(len(items))
    return _EPOCH.pack(epoch) + b"".join(_DELETE.pack(*item) for item in items)


def decode_delete(body: bytes) -> tuple[int, list[DeleteItem]]:
    """Decode a `DELETE` into its epoch and items."""
    epoch, rows = _rows(body, _DELETE)
    items = [DeleteItem._make(row) for row in rows]
    for item in items:
        _existing(item.condition)
        _slot(item.slot)
    return epoch, items


def encode_confirm(items: list[ConfirmItem]) -> bytes:
    """Return the body of a `CONFIRM`. Raises like `encode_commit`."""
    _check_items(len(items))
    return _EPOCH.pack(0) + b"".join(_CONFIRM.pack(*item) for item in items)


def decode_confirm(body: bytes) -> list[ConfirmItem]:
    """Decode a `CONFIRM` into its items."""
    _, rows = _rows(body, _CONFIRM)
    return [ConfirmItem._make(row) for row in rows]


def encode_item_results(results: list[ItemResult]) -> bytes:
    """Encode the per-item results of a batch."""
    return b"".join(_ITEM_RESULT.pack(*result) for result in results)


def decode_item_results(body: bytes) -> list[ItemResult]:
    """Decode the per-item results of a batch."""
    if len(body) % _ITEM_RESULT.size:
        raise MalformedError("truncated item result")
    return [
        ItemResult(outcome_of(outcome), version, zones)
        for outcome, version, zones in _ITEM_RESULT.iter_unpack(body)
    ]


def _rows(body: bytes, row: struct.Struct) -> tuple[int, list[tuple[int | bytes, ...]]]:
    size = len(body) - _EPOCH.size
    if size <= 0 or size % row.size or size // row.size > limits.BATCH_ITEMS_MAX:
        raise MalformedError(f"invalid batch size {len(body)} bytes")
    return _EPOCH.unpack_from(body)[0], list(row.iter_unpack(body[_EPOCH.size :]))


def _condition(value: int) -> int:
    if value not in _CONDITIONS:
        raise MalformedError(f"unknown condition {value}")
    return value


def _existing(value: int) -> int:
    if value not in (Condition.OVERWRITE, Condition.IF_VERSION):
        raise MalformedError(f"invalid condition {value} for a delete")
    return value


def _slot(value: int) -> int:
    if value >= limits.SLOTS:
        raise MalformedError(f"invalid slot {value}")
    return value


def _check_items(count: int) -> None:
    if not 1 <= count <= limits.BATCH_ITEMS_MAX:
        raise InvalidArgumentError(
            f"invalid item count {count}", field="items", limit=f"1 to {limits.BATCH_ITEMS_MAX}"
        )


def _check_name(name: str) -> None:
    if not 1 <= len(name.encode()) <= NAME_BYTES_MAX:
        raise TooLargeError(
            f"name has {len(name.encode())} bytes",
            field="name",
            limit=f"1 to {NAME_BYTES_MAX} bytes of UTF-8",
        )
