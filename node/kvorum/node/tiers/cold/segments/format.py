"""The segment file format, without I/O; see `docs/reference/formats.md`.

Numbers are little-endian. A record header consists of:
    fixed    magic KVC1, version, flags, header bytes, granules, sequence, group, clock, stored_ms,
             created, index, slot, parts, length of tenant and of name
    names    fingerprint digest, key, parent (64 bytes each), tenant, name (UTF-8)
    parts    for each: codec, whether its frames have one size, frame count, sizes, CRC-32Cs
    recoded  only with that flag, for each part: size and CRC-32C of its compressed payload
    owner    only in version 3, which only blocks with an owner have: 16 bytes
    check    CRC-32C of the preceding bytes
The payload follows directly if both fit in one granule. Otherwise each part starts on a granule, so
that direct I/O needs no copy.
A closed file ends with an index, which repeats each header after its starting granule, and a
one-granule trailer that locates the index. Startup reads only these. One CRC-32C covers the whole
index, so its headers are not verified individually.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import compress, repeat
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, TooLargeError
from kvorum.core.owners import OWNER_BYTES
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.tiers.settings import GRANULE_BYTES

HEADER_BYTES_MAX: Final = 1 << 20
"""Largest header; a block with more frames than fit is never demoted."""

MAGIC: Final = b"KVC1"
VERSION: Final = 2
_OWNED_VERSION: Final = 3
_OWNER_BYTES: Final = {VERSION: 0, _OWNED_VERSION: OWNER_BYTES}
_OVERWRITE: Final = 1
_RECODED: Final = 2
FIXED: Final = struct.Struct("<4sHHIIQQQQQIIHHHH")
PART: Final = struct.Struct("<BBH")
_U32: Final = struct.Struct("<I")
_KEY: Final = limits.KEY_BYTES
_NAMES_AT: Final = FIXED.size + 3 * _KEY
_HEADER_BYTES_MIN: Final = FIXED.size + 3 * limits.KEY_BYTES + PART.size + _U32.size
_TRAILER_MAGIC: Final = b"KVT1"
_TRAILER: Final = struct.Struct("<4sIQQII")
ROWS_MAX: Final = 256
"""Blocks restored per event-loop turn."""


_FIXED_DTYPE: Final = np.dtype(
    [
        ("magic", "S4"), ("version", "<u2"), ("flags", "<u2"), ("header_bytes", "<u4"),
        ("granules", "<u4"), ("sequence", "<u8"), ("group", "<u8"), ("clock", "<u8"),
        ("stored_ms", "<u8"), ("created", "<u8"), ("index", "<u4"), ("slot", "<u4"),
        ("parts", "<u2"), ("tenant_bytes", "<u2"), ("name_bytes", "<u2"), ("zero", "<u2"),
    ]
)  # fmt: skip
"""`FIXED` as a NumPy dtype."""
_FIXED_SHARED: Final = ((0, 6), (8, 12), (48, 56), (64, 72))
"""Byte ranges of `FIXED` that are equal for records of one namespace and shape."""


class Record(NamedTuple):
    """A parsed record header.

    Attributes:
        sequence: unique record number within the directory.
        header_bytes: header length, including its checksum.
        granules: length of header and payload in granules.
        recoded: if the payload is compressed, the size and the checksum of each part in turn.
    """

    sequence: int
    block: ReplicaBlock
    header_bytes: int
    granules: int
    recoded: tuple[int, ...] = ()

    @property
    def part_bytes(self) -> tuple[int, ...]:
        """Bytes of each part's payload."""
        return self.recoded[::2] or tuple(map(sum, self.block.frame_sizes))

    @property
    def frames(self) -> list[tuple[tuple[int, ...], tuple[int, ...]]]:
        """The frame sizes and checksums of each part's payload."""
        if self.recoded:
            return list(zip(zip(self.recoded[::2]), zip(self.recoded[1::2]), strict=True))
        return list(zip(self.block.frame_sizes, self.block.frame_crc32c, strict=True))

    @property
    def is_inline(self) -> bool:
        """Whether the payload shares the header's granule."""
        return _is_inline(self.header_bytes, self.part_bytes)

    @property
    def offsets(self) -> tuple[int, ...]:
        """Byte offset of each part within the record."""
        inline, at, found = self.is_inline, padded(self.header_bytes), []
        if inline:
            at = self.header_bytes
        for size in self.part_bytes:
            found.append(at)
            at += size if inline else padded(size)
        return tuple(found)


def pack_record(
    block: ReplicaBlock, sequence: int, recoded: tuple[int, ...] = ()
) -> tuple[Record, bytes]:
    """Return a block's record and packed header; raise `TooLargeError` for too many frames."""
    layout = _layout(
        block.namespace, block.frame_sizes, block.codecs, recoded[::2], len(block.owner)
    )
    fixed = FIXED.pack(
        MAGIC,
        _OWNED_VERSION if block.owner else VERSION,
        (_OVERWRITE if block.overwrite else 0) | (_RECODED if recoded else 0),
        layout.header_bytes,
        layout.granules,
        sequence,
        block.group,
        block.clock,
        block.stored_ms,
        block.created,
        block.index,
        block.slot,
        *layout.counts,
    )
    fields = [fixed, block.fingerprint_digest, block.key, block.parent, layout.names]
    for (head, packer), checksums in zip(layout.parts, block.frame_crc32c, strict=True):
        fields += head, packer.pack(*checksums)
    if recoded:
        fields.append(struct.pack(f"<{len(recoded)}I", *recoded))
    fields.append(block.owner)
    body = b"".join(fields)
    header = body + _U32.pack(crc32c(body))
    return Record(sequence, block, layout.header_bytes, layout.granules, recoded), header


class _Layout(NamedTuple):
    """What the headers of all raw blocks of a namespace have in common.

    Attributes:
        counts: the last fields of `FIXED`.
        parts: for each, the bytes before its checksums, and their format.
    """

    header_bytes: int
    granules: int
    counts: tuple[int, int, int, int]
    names: bytes
    parts: tuple[tuple[bytes, struct.Struct], ...]


@lru_cache(maxsize=64)
def _layout(
    namespace: NamespaceId,
    frame_sizes: tuple[tuple[int, ...], ...],
    codecs: tuple[int, ...],
    recoded_bytes: tuple[int, ...],
    owner_bytes: int,
) -> _Layout:
    tenant, name = namespace.tenant.encode(), namespace.name.encode()
    parts = tuple(map(_part_layout, frame_sizes, codecs or repeat(0)))
    header_bytes = _NAMES_AT + len(tenant) + len(name) + owner_bytes
    header_bytes += sum(len(head) + packer.size for head, packer in parts)
    header_bytes += _U32.size * (2 * len(recoded_bytes) + 1)
    if header_bytes > HEADER_BYTES_MAX:
        raise TooLargeError(
            f"record header is too large: {header_bytes} bytes",
            field="frame_sizes",
            limit=f"{HEADER_BYTES_MAX} bytes",
        )
    granules = _granules(header_bytes, recoded_bytes or tuple(map(sum, frame_sizes)))
    counts = len(frame_sizes), len(tenant), len(name), 0
    return _Layout(header_bytes, granules, counts, tenant + name, parts)


def read_header(data: memoryview) -> Record:
    """Parse the header at the start of `data`; raise `ChecksumError` if truncated or corrupt."""
    header_bytes = header_length(data)
    if header_bytes > data.nbytes:
        raise ChecksumError(
            f"truncated record header: expected {header_bytes} bytes, got {data.nbytes}",
            field="cold_dir",
        )
    header = bytes(data[:header_bytes])
    if crc32c(header[: -_U32.size]) != int.from_bytes(header[-_U32.size :], "little"):
        raise ChecksumError("record header fails its CRC-32C", field="cold_dir")
    try:
        [(_, [granules], rows)] = _read(_U32.pack(0) + header)  # an index of one entry
        record = Record(rows.handles[0], rows.block(0), header_bytes, granules, rows.recoded[0])
    except (UnicodeDecodeError, struct.error) as error:
        raise ChecksumError("malformed record header", field="cold_dir") from error
    frames = [*map(len, record.block.frame_sizes)], [*map(len, record.block.frame_crc32c)]
    if granules != _granules(header_bytes, record.part_bytes) or frames[0] != frames[1]:
        raise ChecksumError(f"inconsistent header of record {record.sequence}", field="cold_dir")
    return record


def header_length(data: memoryview) -> int:
    """Return a header's declared length without verifying its checksum.

    Raises:
        ChecksumError: `data` does not start with a header.
    """
    if data.nbytes < _HEADER_BYTES_MIN:
        raise ChecksumError(f"truncated record header: {data.nbytes} bytes", field="cold_dir")
    magic, version = bytes(data[:4]), int.from_bytes(data[4:6], "little")
    header_bytes = int.from_bytes(data[8:12], "little")
    if (
        magic != MAGIC
        or version not in _OWNER_BYTES
        or not _HEADER_BYTES_MIN <= header_bytes <= HEADER_BYTES_MAX
    ):
        raise ChecksumError(
            f"invalid record header: magic {magic!r}, version {version}, length {header_bytes}",
            field="cold_dir",
        )
    return header_bytes


def _part_layout(sizes: tuple[int, ...], codec: int) -> tuple[bytes, struct.Struct]:
    uniform = len(sizes) > 0 and sizes.count(sizes[0]) == len(sizes)
    written = sizes[:1] if uniform else sizes
    head = PART.pack(codec, uniform, len(sizes)) + struct.pack(f"<{len(written)}I", *written)
    return head, struct.Struct(f"<{len(sizes)}I")


def _granules(header_bytes: int, part_bytes: tuple[int, ...]) -> int:
    if _is_inline(header_bytes, part_bytes):
        return 1
    return (padded(header_bytes) + sum(map(padded, part_bytes))) // GRANULE_BYTES


def _is_inline(header_bytes: int, part_bytes: tuple[int, ...]) -> bool:
    return header_bytes + sum(part_bytes) <= GRANULE_BYTES


def pack_index(headers: Iterable[tuple[int, bytes]]) -> bytes:
    """Pack the index from (first granule, header) pairs."""
    return b"".join(_U32.pack(granule) + header for granule, header in headers)


def pack_trailer(start: int, index: bytes, count: int) -> bytes:
    """Pack the trailer for an index of `count` records at byte `start`."""
    fixed = _TRAILER.pack(_TRAILER_MAGIC, count, start, len(index), crc32c(index), 0)
    return (fixed + _U32.pack(crc32c(fixed))).ljust(GRANULE_BYTES, b"\0")


def read_trailer(data: memoryview) -> tuple[int, int, int]:
    """Return the index's (offset, length, CRC-32C); raise `ChecksumError` for a bad trailer."""
    if data.nbytes < _TRAILER.size + _U32.size or bytes(data[:4]) != _TRAILER_MAGIC:
        raise ChecksumError("segment has no trailer", field="cold_dir")
    _, _, start, length, expected_crc, _ = _TRAILER.unpack_from(data)
    (own,) = _U32.unpack_from(data, _TRAILER.size)
    if crc32c(data[: _TRAILER.size]) != own:
        raise ChecksumError("segment trailer fails its CRC-32C", field="cold_dir")
    return start, length, expected_crc


class IndexRows(NamedTuple):
    """Records of one namespace in columnar form, with their first granules and lengths."""

    starts: list[int]
    granules: list[int]
    rows: ColdRows

    def selected(self, wanted: Sequence[bool]) -> IndexRows:
        """Return the records for which `wanted` is true."""
        starts, granules = compress(self.starts, wanted), compress(self.granules, wanted)
        return IndexRows(list(starts), list(granules), self.rows.selected(wanted))


class _Shapes:
    """Interns frame sizes and codecs while an index is parsed."""

    def __init__(self) -> None:
        self._sizes: dict[tuple[int, int], tuple[tuple[int, ...], ...]] = {}
        self._codecs: dict[int, tuple[int, ...]] = {}

    def parts(self, index: bytes, at: int, parts: int) -> tuple[Any, Any, Any]:
        """Return frame sizes, packed checksums and codecs of the parts described at `at`."""
        codec, uniform, frames = PART.unpack_from(index, at)
        at += PART.size
        if parts != 1 or not uniform:
            return _read_parts(index, at - PART.size, parts)
        (one,) = _U32.unpack_from(index, at)
        at += _U32.size
        sizes = self._sizes.get((one, frames))
        if sizes is None:
            sizes = self._sizes[one, frames] = ((one,) * frames,)
        codecs = self._codecs.setdefault(codec, (codec,))
        return sizes, (index[at : at + 4 * frames],), codecs


def read_rows(data: memoryview, expected_crc: int) -> list[IndexRows]:
    """Parse an index into batches of at most `ROWS_MAX`; raise `ChecksumError` if corrupt."""
    if crc32c(data) != expected_crc:
        raise ChecksumError("segment index fails its CRC-32C", field="cold_dir")
    try:
        index = bytes(data)
        return _read_uniform(index) or _read(index)
    except (UnicodeDecodeError, struct.error) as error:
        raise ChecksumError("malformed segment index", field="cold_dir") from error


def rows_of(records: Iterable[tuple[int, Record]]) -> list[IndexRows]:
    """Convert (first granule, record) pairs to the form that `read_rows` returns."""
    found: list[IndexRows] = []
    groups: dict[tuple[Any, ...], list[tuple[Any, ...]]] = {}
    for count, (start, record) in enumerate(records):
        if count % ROWS_MAX == 0:
            found += _flush_groups(groups)
        block = record.block
        sums = tuple(struct.pack(f"<{len(one)}I", *one) for one in block.frame_crc32c)
        codecs = block.codecs or (0,) * len(block.frame_sizes)
        name = (block.namespace, block.fingerprint_digest, block.created)
        groups.setdefault(name, []).append(
            (start, record.granules, block.key, block.parent, block.index, block.slot, block.group,
             block.clock, block.stored_ms, block.overwrite, block.frame_sizes, sums, codecs,
             record.sequence, record.recoded, block.owner)
        )  # fmt: skip
    return found + _flush_groups(groups)


def _read_uniform(index: bytes) -> list[IndexRows]:
    """Vectorised `_read` for single-part records of one namespace and shape; else return [].

    This is the common case of a single model, and takes a third of the time.
    """
    if not index:  # a segment without records
        return []
    head = FIXED.unpack_from(index, _U32.size)
    _, version, flags, header_bytes, *_, tenant_bytes, name_bytes, _ = head
    stride, names_end = _U32.size + header_bytes, _NAMES_AT + tenant_bytes + name_bytes
    if stride < _U32.size + names_end + PART.size + _U32.size or len(index) % stride:
        return []
    table = np.frombuffer(index, np.uint8).reshape(-1, stride)
    part_at = _U32.size + names_end
    codec, uniform, frames = PART.unpack_from(index, part_at)
    sums_at = part_at + PART.size + _U32.size
    recoded_at, recoded_bytes = sums_at + 4 * frames, 2 * _U32.size if flags & _RECODED else 0
    owner_at, owner_bytes = recoded_at + recoded_bytes, _OWNER_BYTES.get(version, 0)
    if head[12] != 1 or uniform != 1 or owner_at + owner_bytes + _U32.size != stride:
        return []
    if not all(_rows_equal(table[:, start:end]) for start, end in _shared_ranges(part_at, sums_at)):
        return []
    [shared] = _read(index[:stride])
    fixed = table[:, _U32.size : _U32.size + FIXED.size].copy().view(_FIXED_DTYPE)[:, 0]
    starts = table[:, : _U32.size].copy().view("<u4")[:, 0].tolist()
    key_at = _U32.size + FIXED.size + _KEY
    count = len(table)
    recoded = table[:, recoded_at : recoded_at + recoded_bytes].copy().view("<u4").tolist()
    columns: list[list[Any]] = [
        _row_bytes(table[:, key_at : key_at + _KEY]),
        _row_bytes(table[:, key_at + _KEY : key_at + 2 * _KEY]),
        *(fixed[name].tolist() for name in ("index", "slot", "group", "clock", "stored_ms")),
        (fixed["flags"] & 1).astype(np.bool_).tolist(),
        [*shared.rows.frame_sizes] * count,
        [(sums,) for sums in _row_bytes(table[:, sums_at:recoded_at])],
        [(codec,)] * count,
        fixed["sequence"].tolist(),
        list(map(tuple, recoded)),
        _row_bytes(table[:, owner_at : -_U32.size]) if owner_bytes else [b""] * count,
    ]
    rows = ColdRows(*shared.rows[:3], *columns)
    return _split(IndexRows(starts, fixed["granules"].tolist(), rows))


def _shared_ranges(part_at: int, sums_at: int) -> tuple[tuple[int, int], ...]:
    """Return the byte ranges that must be equal in all index entries."""
    at = _U32.size
    fields = [(at + start, at + end) for start, end in _FIXED_SHARED]
    names_at = at + _NAMES_AT
    return (*fields, (at + FIXED.size, at + FIXED.size + _KEY), (names_at, part_at),
            (part_at, sums_at))  # fmt: skip


def _rows_equal(columns: NDArray[np.uint8]) -> bool:
    return bool((columns == columns[0]).all())


def _row_bytes(columns: NDArray[np.uint8]) -> list[bytes]:
    """Return the bytes of each row."""
    data, width = columns.tobytes(), columns.shape[1]
    return [data[at : at + width] for at in range(0, len(data), width)]


def _split(whole: IndexRows) -> list[IndexRows]:
    made = []
    for start in range(0, len(whole.starts), ROWS_MAX):
        part = slice(start, start + ROWS_MAX)
        columns: list[Any] = [column[part] for column in whole.rows[3:]]
        rows = ColdRows(*whole.rows[:3], *columns)
        made.append(IndexRows(whole.starts[part], whole.granules[part], rows))
    return made


def _read(index: bytes) -> list[IndexRows]:
    found: list[IndexRows] = []
    groups: dict[tuple[Any, ...], list[tuple[Any, ...]]] = {}
    names: dict[tuple[bytes, int], NamespaceId] = {}
    shapes = _Shapes()
    at = count = 0
    while at < len(index):
        if count % ROWS_MAX == 0:
            found += _flush_groups(groups)
        count += 1
        (start,) = _U32.unpack_from(index, at)
        at += _U32.size
        (magic, version, flags, header_bytes, granules, sequence, group, clock, stored_ms,
         created, place, slot, parts, tenant_bytes, name_bytes, _,
         ) = FIXED.unpack_from(index, at)  # fmt: skip
        if magic != MAGIC or version not in _OWNER_BYTES or header_bytes < _NAMES_AT or not parts:
            raise ChecksumError(f"invalid segment index entry at byte {at}", field="cold_dir")
        key_at, end = at + FIXED.size + _KEY, at + _NAMES_AT + tenant_bytes + name_bytes
        name_data = index[at + _NAMES_AT : end]
        namespace = names.get((name_data, tenant_bytes))
        if namespace is None:
            namespace = NamespaceId(
                name_data[:tenant_bytes].decode(), name_data[tenant_bytes:].decode()
            )
            names[name_data, tenant_bytes] = namespace
        of = (namespace, index[key_at - _KEY : key_at], created)
        check_at = at + header_bytes - _U32.size
        owner_at = check_at - _OWNER_BYTES[version]
        recoded = _read_recoded(index, owner_at, parts) if flags & _RECODED else ()
        groups.setdefault(of, []).append(
            (start, granules, index[key_at : key_at + _KEY], index[key_at + _KEY : at + _NAMES_AT],
             place, slot, group, clock, stored_ms, bool(flags & 1),
             *shapes.parts(index, end, parts), sequence, recoded, index[owner_at:check_at])
        )  # fmt: skip
        at += header_bytes
    return found + _flush_groups(groups)


def _read_recoded(index: bytes, end: int, parts: int) -> tuple[int, ...]:
    return struct.unpack_from(f"<{2 * parts}I", index, end - 2 * parts * _U32.size)


def _flush_groups(groups: dict[tuple[Any, ...], list[tuple[Any, ...]]]) -> list[IndexRows]:
    made = []
    for name, entries in groups.items():
        starts, granules, *columns = map(list, zip(*entries, strict=True))
        made.append(IndexRows(starts, granules, ColdRows(*name, *columns)))
    groups.clear()
    return made


def _read_parts(index: bytes, at: int, parts: int) -> tuple[Any, Any, Any]:
    all_sizes, all_sums, codecs = [], [], []
    for _ in range(parts):
        codec, uniform, frames = PART.unpack_from(index, at)
        at += PART.size
        count = 1 if uniform else frames
        sizes = struct.unpack_from(f"<{count}I", index, at)
        at += 4 * count
        codecs.append(codec)
        all_sizes.append(sizes * frames if uniform else sizes)
        all_sums.append(index[at : at + 4 * frames])
        at += 4 * frames
    return tuple(all_sizes), tuple(all_sums), tuple(codecs)


def padded(size: int) -> int:
    """Return `size` rounded up to whole granules."""
    return -(-size // GRANULE_BYTES) * GRANULE_BYTES
