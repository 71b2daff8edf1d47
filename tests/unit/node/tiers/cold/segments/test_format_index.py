"""A segment's columnar index matches its record headers, for uniform and mixed blocks."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock
from kvorum.node.tiers.cold.segments.format import (
    ROWS_MAX,
    IndexRows,
    pack_index,
    pack_record,
    read_rows,
)
from tests.unit.node.tiers.blocks import block

COUNT = 2 * ROWS_MAX + 7
# How the middle block differs from the others; not at all in the first case.
OTHERS: list[dict[str, Any]] = [
    {},
    {"overwrite": True},
    {"created": 9},
    {"namespace": NamespaceId("default", "n2")},
    {"fingerprint_digest": b"x" * 64},
    {"codecs": (3,)},
    {"frame_sizes": ((6, 2),)},
    {"frame_sizes": ((2, 2),)},
    {"frame_sizes": ((4, 4), (4,)), "frame_crc32c": ((1, 2), (3,))},
    {"frame_sizes": ((4, 4, 4),), "frame_crc32c": ((1, 2, 3),)},
]


def records_of(pieces: list[IndexRows]) -> dict[int, tuple[int, int, ReplicaBlock]]:
    found = {}
    for piece in pieces:
        assert 0 < len(piece.starts) <= ROWS_MAX
        for at, sequence in enumerate(piece.rows.handles):
            found[sequence] = (piece.starts[at], piece.granules[at], piece.rows.block(at))
    return found


@pytest.mark.parametrize("other", OTHERS)
def test_index_rows_match_the_record_headers(other: dict[str, Any]) -> None:
    blocks = [
        block(number, ((4, 4),), frame_crc32c=((number, 2**32 - 1),), created=7)[0]
        for number in range(COUNT)
    ]
    blocks[COUNT // 2] = blocks[COUNT // 2]._replace(**other)
    records = [pack_record(one, 2**40 + number) for number, one in enumerate(blocks)]
    index = pack_index((3 * at, header) for at, (_, header) in enumerate(records))
    wanted = {
        record.sequence: (3 * at, record.granules, one)
        for at, ((record, _), one) in enumerate(zip(records, blocks, strict=True))
    }
    assert records_of(read_rows(memoryview(index), crc32c(index))) == wanted


def test_empty_index_has_no_rows() -> None:
    assert read_rows(memoryview(b""), crc32c(b"")) == []


def test_malformed_index_is_refused() -> None:
    header = pack_record(block(1)[0], 5)[1]
    for index in (
        b"\0" * 300,
        pack_index([(0, b"XXXX" + header[4:])]),
        pack_index([(0, header)])[:-9],
    ):
        with pytest.raises(ChecksumError):
            read_rows(memoryview(index), crc32c(index))
