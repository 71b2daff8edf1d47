"""The bodies of PULL and PULL_FILE, with which members copy payload; see docs/reference/wire.md."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.validation import check_name, check_range
from kvorum.wire.frames.header import Header, Octets, check_length
from kvorum.wire.frames.session import ViewLease

_NAMES: Final = struct.Struct("<HH")
_ITEM: Final = struct.Struct(f"<{limits.KEY_BYTES}sQQ")
_RANGE: Final = struct.Struct("<III")
_LEASE: Final = struct.Struct("<II")
_RUN: Final = struct.Struct("<QQ")

CHUNK_BYTES: Final = 1 << 20
"""Payload per response frame of PULL_FILE; the last frame of a range has the rest."""


class FileRange(NamedTuple):
    """Bytes of a segment file of the strong tier."""

    segment: int
    offset: int
    size: int


class PullItem(NamedTuple):
    """One version of a block; `size` is that of all its parts."""

    key: bytes
    group: int
    size: int


class PullArgs(NamedTuple):
    """A PULL request."""

    tenant: str
    namespace: str
    items: Sequence[PullItem]


class PullLocation(NamedTuple):
    """The arena offset and the size of each part of a block, valid while `lease` is."""

    lease: ViewLease
    runs: Sequence[tuple[int, int]]


def pack_pull(pull: PullArgs) -> bytes:
    """Return the body of PULL."""
    names = pull.tenant.encode(), pull.namespace.encode()
    items = [_ITEM.pack(*item) for item in pull.items]
    return b"".join((_NAMES.pack(*map(len, names)), *items, *names))


def parse_pull(header: Header, body: Octets) -> PullArgs:
    """Parse the body of PULL; raise `InvalidArgumentError` if it is malformed."""
    check_range(header.count, 1, limits.BATCH_ITEMS_MAX, "header.count")
    check_length(body[: _NAMES.size], _NAMES.size)
    tenant_bytes, name_bytes = _NAMES.unpack_from(body)
    end = _NAMES.size + header.count * _ITEM.size
    check_length(body, end + tenant_bytes + name_bytes)
    names = bytes(body[end:]).decode("latin-1")  # valid names are ASCII
    return PullArgs(
        check_name(names[:tenant_bytes], "tenant"),
        check_name(names[tenant_bytes:], "namespace.name"),
        [PullItem(*fields) for fields in _ITEM.iter_unpack(body[_NAMES.size : end])],
    )


def pack_location(location: PullLocation) -> bytes:
    """Return the body of a response frame of PULL with LOCATE."""
    return b"".join([_LEASE.pack(*location.lease), *[_RUN.pack(*run) for run in location.runs]])


def parse_location(_: Header, body: Octets) -> PullLocation:
    """Parse that body; raise `InvalidArgumentError` if it is malformed."""
    count = max((len(body) - _LEASE.size) // _RUN.size, 1)
    check_length(body, _LEASE.size + count * _RUN.size)
    runs = list(_RUN.iter_unpack(body[_LEASE.size :]))
    return PullLocation(ViewLease(*_LEASE.unpack_from(body)), runs)


def pack_file_pull(ranges: Sequence[FileRange]) -> bytes:
    """Return the body of PULL_FILE."""
    return b"".join([_RANGE.pack(*one) for one in ranges])


def parse_file_pull(header: Header, body: Octets) -> list[FileRange]:
    """Parse the body of PULL_FILE; raise `InvalidArgumentError` if it is malformed."""
    check_range(header.count, 1, limits.BATCH_ITEMS_MAX, "header.count")
    check_length(body, header.count * _RANGE.size)
    ranges = [FileRange(*fields) for fields in _RANGE.iter_unpack(body)]
    for one in ranges:
        check_range(one.size, 1, limits.PART_BYTES_MAX, "ranges.size")
    return ranges
