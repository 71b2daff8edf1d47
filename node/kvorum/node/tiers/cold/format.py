"""Records of a segment file, byte for byte: what stands before each block's payload.

Pure. All numbers are little-endian; `docs/tiers.md` specifies the format.

    fixed    magic KVC1, version, flags, header bytes, granules, sequence, group, clock, stored_ms,
             created, index, slot, parts, length of tenant and of name
    names    fingerprint digest, key, parent (64 bytes each), tenant, name (UTF-8)
    parts    each: codec, whether its frames are of one size, frames; sizes; CRC-32C of each
    check    CRC-32C of all that stands before

The payload follows at once if header and payload fit into one granule together. Otherwise each
part begins at a granule, so that it moves between file and arena without a copy.

The end of a closed segment file: the headers of all its records, so that a start reads no more.

Pure. The index is the records' headers in order, each after the granule at which it begins; the
file's last granule says where the index lies, and both have a CRC-32C.

The index of a closed segment file as columns, for a start that takes many blocks in at once.

Pure. The index has one CRC-32C over all of it, so those of the single headers are not compared.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, TooLargeError
from kvorum.node.engine.events import ColdRows, NamespaceId, ReplicaBlock
from kvorum.node.tiers.settings import GRANULE_BYTES

HEADER_BYTES_MAX: Final = 1 << 20
"""Bytes of the largest header; a block with more frames than that describes stays hot."""

MAGIC: Final = b"KVC1"
VERSION: Final = 2
_OVERWRITE: Final = 1
FIXED: Final = struct.Struct("<4sHHIIQQQQQIIHHHH")
PART: Final = struct.Struct("<BBH")
_CRC: Final = struct.Struct("<I")
_KEY: Final = limits.KEY_BYTES
_NAMES_AT: Final = FIXED.size + 3 * _KEY
_Parts = tuple[
    tuple[int, ...], tuple[tuple[int, ...], ...], tuple[tuple[int, ...], ...], tuple[int, ...]
]
_FLOOR: Final = FIXED.size + 3 * limits.KEY_BYTES + PART.size + _CRC.size
_MAGIC: Final = b"KVT1"
_TRAILER: Final = struct.Struct("<4sIQQII")
_ENTRY: Final = struct.Struct("<I")
ROWS_MAX: Final = 256
"""Blocks that are taken in without a pause for requests in between."""


_U32: Final = struct.Struct("<I")
_FIXED: Final = np.dtype(
    [
        ("magic", "S4"), ("version", "<u2"), ("flags", "<u2"), ("header_bytes", "<u4"),
        ("granules", "<u4"), ("sequence", "<u8"), ("group", "<u8"), ("clock", "<u8"),
        ("stored_ms", "<u8"), ("created", "<u8"), ("index", "<u4"), ("slot", "<u4"),
        ("parts", "<u2"), ("tenant_bytes", "<u2"), ("name_bytes", "<u2"), ("zero", "<u2"),
    ]
)  # fmt: skip
"""`records.FIXED`, by name."""
_FIXED_ALIKE: Final = ((0, 6), (8, 12), (48, 56), (64, 72))
"""Bytes of it that are the same in records of one namespace and shape: not flags and numbers."""


class Record(NamedTuple):
    """One block as a segment file describes it.

    Attributes:
        sequence: number of the record, which no other record of the folder ever had.
        block: the block.
        header_bytes: length of the header, its checksum included.
        granules: length of the record in the file, header and payload, in granules.
    """

    sequence: int
    block: ReplicaBlock
    header_bytes: int
    granules: int

    @property
    def part_bytes(self) -> tuple[int, ...]:
        """Bytes of each part."""
        return tuple(sum(sizes) for sizes in self.block.frame_sizes)

    @property
    def is_inline(self) -> bool:
        """Whether the payload shares the header's granule."""
        return _is_inline(self.header_bytes, self.part_bytes)

    @property
    def offsets(self) -> tuple[int, ...]:
        """Where each part begins, in bytes from the record's first."""
        inline, at, found = self.is_inline, _padded(self.header_bytes), []
        if inline:
            at = self.header_bytes
        for size in self.part_bytes:
            found.append(at)
            at += size if inline else _padded(size)
        return tuple(found)


def describe(block: ReplicaBlock, sequence: int) -> tuple[Record, bytes]:
    """Return the record of a block, and its header.

    Raises:
        TooLargeError: the block has too many frames for one header.
    """
    tail = b"".join(_pack_part(block, part) for part in range(len(block.frame_sizes)))
    tenant, name = block.namespace.tenant.encode(), block.namespace.name.encode()
    names = block.fingerprint_digest + block.key + block.parent + tenant + name
    header_bytes = FIXED.size + len(names) + len(tail) + _CRC.size
    if header_bytes > HEADER_BYTES_MAX:
        raise TooLargeError(
            f"a block's header has {header_bytes} bytes",
            field="frame_sizes",
            limit=f"{HEADER_BYTES_MAX} bytes",
        )
    part_bytes = tuple(sum(sizes) for sizes in block.frame_sizes)
    granules = _granules(header_bytes, part_bytes)
    fixed = FIXED.pack(
        MAGIC,
        VERSION,
        _OVERWRITE if block.overwrite else 0,
        header_bytes,
        granules,
        sequence,
        block.group,
        block.clock,
        block.stored_ms,
        block.created,
        block.index,
        block.slot,
        len(block.frame_sizes),
        len(tenant),
        len(name),
        0,
    )
    body = fixed + names + tail
    header = body + _CRC.pack(crc32c(body))
    return Record(sequence, block, header_bytes, granules), header


def read_header(data: memoryview) -> Record:
    """Return the record whose header `data` begins with.

    Raises:
        ChecksumError: there is no whole header, or a bit of it is wrong.
    """
    header_bytes = header_length(data)
    if header_bytes > data.nbytes:
        raise ChecksumError("a record's header is cut off", field="cold_dir")
    return Parser().parse(bytes(data[:header_bytes]))


def header_length(data: memoryview) -> int:
    """Return how long the header that `data` begins with says it is; its checksum is unchecked.

    Raises:
        ChecksumError: no header begins here.
    """
    if data.nbytes < _FLOOR:
        raise ChecksumError("a record's header is cut off", field="cold_dir")
    magic, version = bytes(data[:4]), int.from_bytes(data[4:6], "little")
    header_bytes = int.from_bytes(data[8:12], "little")
    if magic != MAGIC or version != VERSION or not _FLOOR <= header_bytes <= HEADER_BYTES_MAX:
        raise ChecksumError("no record begins here", field="cold_dir")
    return header_bytes


class Parser:
    """Parses headers; what many of them share is one object in all that it returns."""

    def __init__(self) -> None:
        self._names: dict[bytes, NamespaceId] = {}
        self._digests: dict[bytes, bytes] = {}
        self._sizes: dict[tuple[int, int], tuple[int, ...]] = {}

    def parse(self, header: bytes) -> Record:
        """Return the record of one whole header.

        Raises:
            ChecksumError: a bit of it is wrong.
        """
        if crc32c(header[: -_CRC.size]) != int.from_bytes(header[-_CRC.size :], "little"):
            raise ChecksumError("a record's header has another CRC-32C", field="cold_dir")
        try:
            return self._parse(header)
        except (UnicodeDecodeError, struct.error) as error:
            raise ChecksumError("a record's header does not parse", field="cold_dir") from error

    def _parse(self, header: bytes) -> Record:
        (_, _, flags, header_bytes, granules, sequence, group, clock, stored_ms, created, index,
         slot, parts, tenant_bytes, name_bytes, _) = FIXED.unpack_from(header)  # fmt: skip
        at = _NAMES_AT + tenant_bytes + name_bytes
        namespace = self._namespace(header[_NAMES_AT:at], tenant_bytes)
        digest = header[FIXED.size : FIXED.size + _KEY]
        codecs, sizes, checksums, payload = self._parts(header, at, parts)
        if granules != _granules(header_bytes, payload):
            raise ChecksumError("a record's header contradicts itself", field="cold_dir")
        block = ReplicaBlock(
            namespace,
            self._digests.setdefault(digest, digest),
            header[FIXED.size + _KEY : FIXED.size + 2 * _KEY],
            header[FIXED.size + 2 * _KEY : _NAMES_AT],
            index,
            slot,
            group,
            clock,
            stored_ms,
            bool(flags & _OVERWRITE),
            sizes,
            checksums,
            codecs if any(codecs) else (),
            created,
        )
        return Record(sequence, block, header_bytes, granules)

    def _namespace(self, names: bytes, tenant_bytes: int) -> NamespaceId:
        tenant, name = names[:tenant_bytes], names[tenant_bytes:]
        known = self._names.get(tenant + b"\0" + name)
        if known is None:
            known = NamespaceId(tenant.decode(), name.decode())
            self._names[tenant + b"\0" + name] = known
        return known

    def _parts(self, header: bytes, at: int, parts: int) -> _Parts:
        codecs, all_sizes, all_checksums, payload = [], [], [], []
        for _ in range(parts):
            codec, uniform, frames = PART.unpack_from(header, at)
            at += PART.size
            if uniform:
                (one,) = _CRC.unpack_from(header, at)
                sizes = self._sizes.get((one, frames))
                if sizes is None:
                    sizes = self._sizes[one, frames] = (one,) * frames
                at += _CRC.size
                payload.append(one * frames)
            else:
                sizes = struct.unpack_from(f"<{frames}I", header, at)
                at += 4 * frames
                payload.append(sum(sizes))
            codecs.append(codec)
            all_sizes.append(sizes)
            all_checksums.append(struct.unpack_from(f"<{frames}I", header, at))
            at += 4 * frames
        return tuple(codecs), tuple(all_sizes), tuple(all_checksums), tuple(payload)


def _pack_part(block: ReplicaBlock, part: int) -> bytes:
    sizes, checksums = block.frame_sizes[part], block.frame_crc32c[part]
    codec = block.codecs[part] if block.codecs else 0
    uniform = len(sizes) > 0 and sizes.count(sizes[0]) == len(sizes)
    written = sizes[:1] if uniform else sizes
    return PART.pack(codec, uniform, len(sizes)) + struct.pack(
        f"<{len(written)}I{len(checksums)}I", *written, *checksums
    )


def _granules(header_bytes: int, part_bytes: tuple[int, ...]) -> int:
    if _is_inline(header_bytes, part_bytes):
        return 1
    return (_padded(header_bytes) + sum(map(_padded, part_bytes))) // GRANULE_BYTES


def _is_inline(header_bytes: int, part_bytes: tuple[int, ...]) -> bool:
    return header_bytes + sum(part_bytes) <= GRANULE_BYTES


def _padded(size: int) -> int:
    return -(-size // GRANULE_BYTES) * GRANULE_BYTES


def pack_index(headers: Iterable[tuple[int, bytes]]) -> bytes:
    """Return the index of records, given as (first granule, header)."""
    return b"".join(_ENTRY.pack(granule) + header for granule, header in headers)


def pack_trailer(start: int, index: bytes, count: int) -> bytes:
    """Return the last granule of a file whose index of `count` records begins at byte `start`."""
    fixed = _TRAILER.pack(_MAGIC, count, start, len(index), crc32c(index), 0)
    return (fixed + _ENTRY.pack(crc32c(fixed))).ljust(GRANULE_BYTES, b"\0")


def read_trailer(data: memoryview) -> tuple[int, int, int]:
    """Return (first byte, length, CRC-32C) of the index that a file's last granule names.

    Raises:
        ChecksumError: it is no trailer, or a bit of it is wrong.
    """
    if data.nbytes < _TRAILER.size + _ENTRY.size or bytes(data[:4]) != _MAGIC:
        raise ChecksumError("the segment has no trailer", field="cold_dir")
    _, _, start, length, announced, _ = _TRAILER.unpack_from(data)
    (own,) = _ENTRY.unpack_from(data, _TRAILER.size)
    if crc32c(data[: _TRAILER.size]) != own:
        raise ChecksumError("the segment's trailer is damaged", field="cold_dir")
    return start, length, announced


class IndexRows(NamedTuple):
    """Records of one namespace: the first granule and the granules of each, and the blocks."""

    starts: list[int]
    granules: list[int]
    rows: ColdRows

    def selected(self, wanted: Sequence[bool]) -> IndexRows:
        """Return those of the records that `wanted` is true for."""
        starts, granules = compress(self.starts, wanted), compress(self.granules, wanted)
        return IndexRows(list(starts), list(granules), self.rows.selected(wanted))


class _Shapes:
    """What many blocks share, one object for all of them."""

    def __init__(self) -> None:
        self._sizes: dict[tuple[int, int], tuple[tuple[int, ...], ...]] = {}
        self._codecs: dict[int, tuple[int, ...]] = {}

    def parts(self, index: bytes, at: int, parts: int) -> tuple[Any, Any, Any]:
        """Return frame sizes, packed checksums and codecs of the parts described at `at`."""
        codec, uniform, frames = PART.unpack_from(index, at)
        at += PART.size
        if parts != 1 or not uniform:
            return _various(index, at - PART.size, parts)
        (one,) = _U32.unpack_from(index, at)
        at += _U32.size
        sizes = self._sizes.get((one, frames))
        if sizes is None:
            sizes = self._sizes[one, frames] = ((one,) * frames,)
        codecs = self._codecs.setdefault(codec, (codec,))
        return sizes, (index[at : at + 4 * frames],), codecs


def read_rows(data: memoryview, announced: int) -> list[IndexRows]:
    """Return the records of an index, in the file's order, at most `ROWS_MAX` in one piece.

    Raises:
        ChecksumError: a bit of the index is wrong.
    """
    if crc32c(data) != announced:
        raise ChecksumError("the segment's index is damaged", field="cold_dir")
    try:
        index = bytes(data)
        return _read_alike(index) or _read(index)
    except (UnicodeDecodeError, struct.error) as error:
        raise ChecksumError("the segment's index does not parse", field="cold_dir") from error


def rows_of(records: Iterable[tuple[int, Record]]) -> list[IndexRows]:
    """Return records, given with their first granules, in the same form."""
    found: list[IndexRows] = []
    groups: dict[tuple[Any, ...], list[tuple[Any, ...]]] = {}
    for count, (start, record) in enumerate(records):
        if count % ROWS_MAX == 0:
            found += _flushed(groups)
        block = record.block
        sums = tuple(struct.pack(f"<{len(one)}I", *one) for one in block.frame_crc32c)
        codecs = block.codecs or (0,) * len(block.frame_sizes)
        name = (block.namespace, block.fingerprint_digest, block.created)
        groups.setdefault(name, []).append(
            (start, record.granules, block.key, block.parent, block.index, block.slot, block.group,
             block.clock, block.stored_ms, block.overwrite, block.frame_sizes, sums, codecs,
             record.sequence)
        )  # fmt: skip
    return found + _flushed(groups)


def _read_alike(index: bytes) -> list[IndexRows]:
    """Return the records if all are of one namespace and shape, one part each; else nothing.

    So it is where one model runs, and columns are read in a third of the time.
    """
    if not index:  # a segment of records that are all forgotten
        return []
    head = FIXED.unpack_from(index, _U32.size)
    _, _, _, header_bytes, *_, tenant_bytes, name_bytes, _ = head
    stride, names_end = _U32.size + header_bytes, _NAMES_AT + tenant_bytes + name_bytes
    if stride < _U32.size + names_end + PART.size + _U32.size or len(index) % stride:
        return []
    table = np.frombuffer(index, np.uint8).reshape(-1, stride)
    part_at = _U32.size + names_end
    codec, uniform, frames = PART.unpack_from(index, part_at)
    sums_at = part_at + PART.size + _U32.size
    if head[12] != 1 or uniform != 1 or sums_at + 4 * frames + _U32.size != stride:
        return []
    if not all(_is_one(table[:, start:end]) for start, end in _alike(part_at, sums_at)):
        return []
    [shared] = _read(index[:stride])
    fixed = table[:, _U32.size : _U32.size + FIXED.size].copy().view(_FIXED)[:, 0]
    starts = table[:, : _U32.size].copy().view("<u4")[:, 0].tolist()
    key_at = _U32.size + FIXED.size + _KEY
    count = len(table)
    columns: list[list[Any]] = [
        _cut(table[:, key_at : key_at + _KEY]),
        _cut(table[:, key_at + _KEY : key_at + 2 * _KEY]),
        *(fixed[name].tolist() for name in ("index", "slot", "group", "clock", "stored_ms")),
        (fixed["flags"] & 1).astype(np.bool_).tolist(),
        [*shared.rows.frame_sizes] * count,
        [(sums,) for sums in _cut(table[:, sums_at : sums_at + 4 * frames])],
        [(codec,)] * count,
        fixed["sequence"].tolist(),
    ]
    rows = ColdRows(*shared.rows[:3], *columns)
    return _pieces(IndexRows(starts, fixed["granules"].tolist(), rows))


def _alike(part_at: int, sums_at: int) -> tuple[tuple[int, int], ...]:
    """Return the bytes that must be the same in all records: (first, last + 1) of each run."""
    at = _U32.size
    fields = [(at + start, at + end) for start, end in _FIXED_ALIKE]
    names_at = at + _NAMES_AT
    return (*fields, (at + FIXED.size, at + FIXED.size + _KEY), (names_at, part_at),
            (part_at, sums_at))  # fmt: skip


def _is_one(columns: NDArray[np.uint8]) -> bool:
    return bool((columns == columns[0]).all())


def _cut(columns: NDArray[np.uint8]) -> list[bytes]:
    """Return the bytes of each row."""
    data, width = columns.tobytes(), columns.shape[1]
    return [data[at : at + width] for at in range(0, len(data), width)]


def _pieces(whole: IndexRows) -> list[IndexRows]:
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
            found += _flushed(groups)
        count += 1
        (start,) = _U32.unpack_from(index, at)
        at += _U32.size
        (magic, version, flags, header_bytes, granules, sequence, group, clock, stored_ms,
         created, place, slot, parts, tenant_bytes, name_bytes, _,
         ) = FIXED.unpack_from(index, at)  # fmt: skip
        if magic != MAGIC or version != VERSION or header_bytes < _NAMES_AT or not parts:
            raise ChecksumError("a segment's index names no record", field="cold_dir")
        key_at, end = at + FIXED.size + _KEY, at + _NAMES_AT + tenant_bytes + name_bytes
        told = index[at + _NAMES_AT : end]
        namespace = names.get((told, tenant_bytes))
        if namespace is None:
            namespace = NamespaceId(told[:tenant_bytes].decode(), told[tenant_bytes:].decode())
            names[told, tenant_bytes] = namespace
        of = (namespace, index[key_at - _KEY : key_at], created)
        groups.setdefault(of, []).append(
            (start, granules, index[key_at : key_at + _KEY], index[key_at + _KEY : at + _NAMES_AT],
             place, slot, group, clock, stored_ms, bool(flags & 1),
             *shapes.parts(index, end, parts), sequence)
        )  # fmt: skip
        at += header_bytes
    return found + _flushed(groups)


def _flushed(groups: dict[tuple[Any, ...], list[tuple[Any, ...]]]) -> list[IndexRows]:
    made = []
    for name, entries in groups.items():
        starts, granules, *columns = map(list, zip(*entries, strict=True))
        made.append(IndexRows(starts, granules, ColdRows(*name, *columns)))
    groups.clear()
    return made


def _various(index: bytes, at: int, parts: int) -> tuple[Any, Any, Any]:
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
