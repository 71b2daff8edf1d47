"""Bodies of PUT and COMMIT frames and of their responses."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.validation import check_name, check_number, check_range
from kvorum.native import accelerated
from kvorum.wire.frames.errors import bare, pack_error, parse_error_at
from kvorum.wire.frames.frame_sizes import equal_size, pack_sizes, parse_shapes, repeated
from kvorum.wire.frames.header import Header, Octets, check_length

INDEX_MAX: Final = limits.PROMPT_TOKENS_MAX // limits.BLOCK_TOKENS_MULTIPLE - 1
IF_ABSENT: Final = 1
OVERWRITE: Final = 2
IF_GROUP: Final = 3
REFUSED: Final = 4
ERRORS_MAX: Final = 128
"""Distinct errors with details in one response; further items carry only the code."""

_WRITER_BYTES_MAX: Final = 4 * limits.NAME_CHARS_MAX
_PUT: Final = struct.Struct("<BxHI")
_ITEM: Final = struct.Struct(f"<{limits.KEY_BYTES}s{limits.KEY_BYTES}sQQIIB3xHHHH4x")
_RESULTS: Final = struct.Struct("<HHI")
_RESULT: Final = struct.Struct("<BBHIQ")
_STORE_BYTES: Final = slice(4, 8)
_U32: Final = struct.Struct("<I")
_U32_MAX: Final = 2**32 - 1
_NAME: Final = struct.Struct("<H")


class PutItem(NamedTuple):
    """One part of one block to store; like `kvorum.v1.PutItem`.

    Attributes:
        key: the block's key.
        parent: the previous block's key.
        index: the block's position in the chain.
        slot: the slot of the block's segment.
        part: the part's number.
        parts: parts in the block.
        frame_sizes: size of each layer frame.
        frame_crc32c: their CRC-32Cs, 4 little-endian bytes each.
        if_group: for IF_GROUP, the group that must be present.
        codec: codec of the frames.
        offset: in COMMIT, the offset in the staging area; 0 in PUT.
        size: total size of the frames; derived, not sent.
    """

    key: bytes
    parent: bytes
    index: int  # type: ignore[assignment]  # shadows tuple.index
    slot: int
    part: int
    parts: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: bytes
    if_group: int = 0
    codec: int = 0
    offset: int = 0
    size: int = 0


class PutArgs(NamedTuple):
    """A PUT or COMMIT request.

    Attributes:
        condition: a `kvorum.v1.PutCondition`, never 0.
        writer: identifies the ranks whose parts form one group.
        items: what to store.
        size: total size of the items.
    """

    condition: int
    writer: str
    items: list[PutItem]
    size: int


class PutResult(NamedTuple):
    """The result for one item; like `kvorum.v1.PutResult`.

    Attributes:
        outcome: a `kvorum.v1.PutOutcome`.
        error: the reason, if REFUSED.
        tier: a `kvorum.v1.Tier`.
        group: the group that is now stored.
        zones: zones known to hold the block.
        replicas: the target number of zones.
    """

    outcome: int
    error: KvorumError | None = None
    tier: int = 0
    group: int = 0
    zones: tuple[str, ...] = ()
    replicas: int = 0


@accelerated()
def pack_put(items: Sequence[PutItem], writer: str, condition: int = IF_ABSENT) -> bytes:
    """Return the body of PUT or COMMIT; `count` of the header is the number of items."""
    name = writer.encode()
    records, sizes, checksums = [], [], []
    pack = _ITEM.pack
    for key, parent, index, slot, part, parts, frames, crcs, if_group, codec, at, _ in items:
        size = equal_size(frames)
        if not size:
            sizes.append(pack_sizes(frames))
        records.append(
            pack(key, parent, if_group, at, index, size, codec, slot, part, parts, len(frames))
        )
        checksums.append(crcs)
    head = _PUT.pack(condition, len(name), 0)
    return b"".join([head, *records, *sizes, *checksums, name])


@accelerated(PutArgs, PutItem, repeated)
def parse_put(header: Header, body: Octets) -> PutArgs:
    """Parse a PUT or COMMIT. The caller compares `size` with the payload.

    Raises:
        InvalidArgumentError: no items, a malformed or duplicate item, wrong length, an unknown
            condition, or no writer.
        TooLargeError: too many items, or too many frames or bytes in one part.
    """
    count = header.count
    check_number(count, limits.BATCH_ITEMS_MAX, "items")
    start = _PUT.size + count * _ITEM.size
    if len(body) < start:
        check_length(body, start)
    condition, name_bytes, _ = _PUT.unpack_from(body)
    check_range(condition, IF_ABSENT, IF_GROUP, "condition")
    name_at = len(body) - name_bytes
    writer = _writer(bytes(body[max(name_at, start) :]), name_bytes)
    records = list(_ITEM.iter_unpack(body[_PUT.size : start]))
    shapes = parse_shapes([r[10] for r in records], [r[5] for r in records], body[:name_at], start)
    items = [
        PutItem(key, parent, index, slot, part, parts, sizes, crcs, if_group, codec, at, size)
        for (key, parent, if_group, at, index, _, codec, slot, part, parts, _), (
            size,
            sizes,
            crcs,
        ) in zip(records, shapes, strict=True)
    ]
    _check_items(items, condition)
    return PutArgs(condition, writer, items, sum([shape[0] for shape in shapes]))


@accelerated()
def pack_results(results: Sequence[PutResult]) -> bytes:
    """Pack a PUT or COMMIT response; `count` is the number of results."""
    distinct = dict.fromkeys([result.zones for result in results])
    names = list(dict.fromkeys(name for zones in distinct for name in zones))
    bits = {zones: sum(1 << names.index(name) for name in zones) for zones in distinct}
    numbers: dict[bytes, int] = {}
    records = []
    for outcome, error, tier, group, zones, replicas in results:
        number = 0
        if error is not None:
            detail = pack_error(error)
            if detail not in numbers and len(numbers) >= ERRORS_MAX:
                detail = pack_error(bare(error.code))
            number = numbers.setdefault(detail, len(numbers))
        value = replicas if error is None else number
        records.append(_RESULT.pack(outcome, tier, bits[zones], value, group))
    texts = [_NAME.pack(len(data)) + data for data in (name.encode() for name in names)]
    head = _RESULTS.pack(len(names), len(numbers), 0)
    return b"".join([head, *records, *texts, *numbers])


def with_store_bytes(body: bytes, size: int) -> bytes:
    """Add to a response how many bytes one store should have in flight at this node."""
    return body[: _STORE_BYTES.start] + _U32.pack(min(size, _U32_MAX)) + body[_STORE_BYTES.stop :]


def store_bytes_of(body: bytes) -> int:
    """Invert `with_store_bytes` for a valid response."""
    return int.from_bytes(body[_STORE_BYTES], "little")


@lru_cache(maxsize=64)
def _zone_names(data: bytes, count: int) -> tuple[str, ...]:
    """Parse a list of zones that is all of `data`."""
    names, end = _names(data, count, 0)
    check_length(data, end)
    return tuple(names)


@accelerated(PutResult, _zone_names)
def parse_results(header: Header, body: Octets) -> list[PutResult]:
    """Parse a PUT or COMMIT response.

    Raises:
        InvalidArgumentError: it is malformed.
        TooLargeError: too many results.
    """
    count = header.count
    check_number(count, limits.BATCH_ITEMS_MAX, "results")
    start = _RESULTS.size + count * _RESULT.size
    if len(body) < start:
        check_length(body, start)
    zones, errors, _ = _RESULTS.unpack_from(body)
    names, at = _names(body, zones, start)
    found = []
    for _ in range(errors):
        error, at = parse_error_at(body, at)
        found.append(error)
    check_length(body, at)
    records = list(_RESULT.iter_unpack(body[_RESULTS.size : start]))
    held = {bits: _zones(bits, names) for bits in {record[2] for record in records}}
    return [
        PutResult(outcome, _error(number, found), tier, group, held[bits])
        if outcome == REFUSED
        else PutResult(outcome, None, tier, group, held[bits], number)
        for outcome, tier, bits, number, group in records
    ]


def _zones(bits: int, names: Sequence[str]) -> tuple[str, ...]:
    if bits >> len(names):
        raise InvalidArgumentError(
            "a result names a zone that is not listed", field="results.zones", limit=str(len(names))
        )
    return tuple([name for place, name in enumerate(names) if bits >> place & 1])


def _error(number: int, errors: Sequence[KvorumError]) -> KvorumError:
    if number >= len(errors):
        raise InvalidArgumentError(
            "a result has an error that is not listed",
            field="results.error",
            limit=str(len(errors)),
        )
    return errors[number]


def _names(body: Octets, count: int, at: int) -> tuple[list[str], int]:
    check_number(count, limits.ZONES_MAX, "zones", low=0)
    names = []
    for _ in range(count):
        if at + _NAME.size > len(body):
            check_length(body, at + _NAME.size)
        size: int = _NAME.unpack_from(body, at)[0]
        at += _NAME.size
        data = bytes(body[at : at + size])
        check_length(data, size)
        names.append(check_name(data.decode(errors="replace"), "zones"))
        at += size
    return names, at


def _writer(data: bytes, size: int) -> str:
    try:
        writer = data.decode()
    except UnicodeDecodeError:
        writer = ""
    if len(data) != size or size > _WRITER_BYTES_MAX or not writer:
        raise _no_writer(size)
    if len(writer) > limits.NAME_CHARS_MAX:
        raise _no_writer(size)
    return writer


def _no_writer(size: int) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"writer has {size} bytes",
        field="writer",
        limit=f"1 to {limits.NAME_CHARS_MAX} characters of UTF-8",
    )


def _check_items(items: Sequence[PutItem], condition: int) -> None:
    if_group = condition == IF_GROUP
    for item in items:
        _, _, index, slot, part, parts, sizes, _, group, _, _, _ = item
        if (
            index > INDEX_MAX
            or slot >= limits.SLOTS
            or not part < parts <= limits.PARTS_MAX
            or not sizes
            or bool(group) is not if_group
        ):
            _refuse(items, if_group=if_group)
    if len({(item[0], item[4]) for item in items}) != len(items):
        raise InvalidArgumentError(
            "duplicate items for the same part of a block", field="items", limit="one item per part"
        )


def _refuse(items: Sequence[PutItem], *, if_group: bool) -> None:
    for index, item in enumerate(items):
        field = f"items[{index}]"
        check_range(item.slot, 0, limits.SLOTS - 1, f"{field}.block.slot")
        check_range(item.index, 0, INDEX_MAX, f"{field}.index")
        check_range(item.parts, 1, limits.PARTS_MAX, f"{field}.parts")
        check_range(item.part, 0, item.parts - 1, f"{field}.part")
        check_number(len(item.frame_sizes), limits.PART_FRAMES_MAX, f"{field}.frame_sizes")
        if bool(item.if_group) is not if_group:
            raise InvalidArgumentError(
                f"if_group is {item.if_group}",
                field=f"{field}.if_group",
                limit="set with the condition IF_GROUP, and only then",
            )
