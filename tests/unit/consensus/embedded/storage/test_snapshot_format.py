"""Snapshot files: intact ones are read, and any corruption is rejected."""

from __future__ import annotations

import random

import pytest

from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage.snapshot_format import (
    SnapshotHeader,
    SnapshotReader,
    SnapshotWriter,
    file_name,
    parse_name,
)
from kvorum.consensus.embedded.storage.wal_format import Admission
from kvorum.consensus.errors import CorruptSnapshotError
from kvorum.consensus.interface import SNAPSHOT_CHUNK_BYTES_MAX
from kvorum.core.errors import InternalError

HEAD = SnapshotHeader(FORMAT_VERSION, 99, "c", "g", 7, 3, {"n1": Admission(5, 4)})
CHUNKS = [b"", b"one", b"x" * 1_000, b"KVLB" * 10]


def written(chunks: list[bytes], head: SnapshotHeader = HEAD) -> bytes:
    writer = SnapshotWriter(head)
    return b"".join([writer.header(), *[writer.chunk(chunk) for chunk in chunks], writer.trailer()])


def read(data: bytes, step: int = 100) -> list[bytes]:
    reader = SnapshotReader("c", "g", 7, 3)
    found: list[bytes] = []
    for at in range(0, len(data), step):
        found += reader.feed(data[at : at + step])
    assert reader.finish() == HEAD
    return found


@pytest.mark.parametrize("step", [1, 7, 100, 10**6])
def test_chunks_round_trip_for_any_read_size(step: int) -> None:
    assert read(written(CHUNKS), step) == CHUNKS
    assert read(written([]), step) == []


def test_changed_missing_or_extra_bytes_are_rejected() -> None:
    data = written(CHUNKS)
    for at in range(0, len(data), 3):
        bad = bytearray(data)
        bad[at] ^= 1 + random.Random(at).randrange(255)
        with pytest.raises(CorruptSnapshotError):
            read(bytes(bad))
    for size in range(0, len(data), 17):
        with pytest.raises(CorruptSnapshotError):
            read(data[:size])
    for more in (b"x", data):
        with pytest.raises(CorruptSnapshotError):
            read(data + more)


def test_missing_reordered_or_foreign_blocks_are_rejected() -> None:
    writer = SnapshotWriter(HEAD)
    parts = [writer.header(), writer.chunk(b"one"), writer.chunk(b"two"), writer.trailer()]
    other = SnapshotWriter(
        SnapshotHeader(FORMAT_VERSION, 98, "c", "g", 7, 3, {"n1": Admission(5, 4)})
    )
    foreign = [other.header(), other.chunk(b"ONE")]
    for bad in (
        [parts[0], parts[2], parts[3]],
        [parts[0], parts[2], parts[1], parts[3]],
        [parts[1], parts[2], parts[3]],
        [parts[0], parts[1], parts[3]],
        [parts[0], parts[0], parts[1], parts[2], parts[3]],
        [parts[0], foreign[1], parts[2], parts[3]],
    ):
        with pytest.raises(CorruptSnapshotError):
            read(b"".join(bad))


@pytest.mark.parametrize(
    "head",
    [
        SnapshotHeader(FORMAT_VERSION, 99, "other", "g", 7, 3, {}),
        SnapshotHeader(FORMAT_VERSION, 99, "c", "other", 7, 3, {}),
        SnapshotHeader(FORMAT_VERSION, 99, "c", "g", 8, 3, {}),
        SnapshotHeader(FORMAT_VERSION, 99, "c", "g", 7, 4, {}),
    ],
)
def test_snapshot_with_mismatched_header_is_rejected(head: SnapshotHeader) -> None:
    with pytest.raises(CorruptSnapshotError, match="snapshot mismatch"):
        read(written([], head))


def test_oversized_block_length_is_rejected_immediately() -> None:
    data = bytearray(written(CHUNKS))
    data[4:8] = (2**31).to_bytes(4, "little")
    with pytest.raises(CorruptSnapshotError, match="invalid header"):
        SnapshotReader("c", "g", 7, 3).feed(bytes(data))


def test_oversized_chunk_is_an_internal_error() -> None:
    writer = SnapshotWriter(HEAD)
    writer.chunk(b"x" * SNAPSHOT_CHUNK_BYTES_MAX)
    with pytest.raises(InternalError) as caught:
        writer.chunk(b"x" * (SNAPSHOT_CHUNK_BYTES_MAX + 1))
    assert caught.value.limit == f"{SNAPSHOT_CHUNK_BYTES_MAX} bytes"


def test_maximum_size_chunk_round_trips() -> None:
    chunk = b"x" * SNAPSHOT_CHUNK_BYTES_MAX
    assert read(written([chunk]), 10**6) == [chunk]


def test_file_names_sort_by_index_and_foreign_names_are_not_parsed() -> None:
    names = [file_name(index, 1) for index in (1, 15, 16, 255, 2**40)]
    assert names == sorted(names)
    assert [parse_name(name) for name in names] == [(i, 1) for i in (1, 15, 16, 255, 2**40)]
    for name in ("identity", "snapshot.tmp", "snapshot-1-1.snap", "snapshot-x-y.snap", ""):
        assert parse_name(name) is None
