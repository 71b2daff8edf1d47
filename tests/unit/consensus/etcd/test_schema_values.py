"""etcd values: packed values round-trip, and corruption is detected."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.consensus.errors import CorruptLogError, CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.schema import (
    Entry,
    GroupIdentity,
    LatestSnapshot,
    LogHead,
    Record,
    ReplicaIncarnation,
)

KEY = b"kvorum/g/log/0000000000000001"
ENTRY = Entry(7, bytes(range(16)), b"command")
RECORDS = (
    GroupIdentity("c", "g"),
    LogHead(5),
    ReplicaIncarnation("n0", bytes(8)),
    LatestSnapshot("a", 1, 2, 3, 4, 5),
)


@given(st.integers(0, (1 << 63) - 1), st.binary(min_size=16, max_size=16), st.binary(min_size=1))
def test_entries_round_trip(term: int, proposal: bytes, command: bytes) -> None:
    entry = Entry(term, proposal, command)
    assert schema.unpack_entry(KEY, schema.pack_entry(KEY, entry)) == entry


@pytest.mark.parametrize("record", RECORDS)
def test_records_round_trip_and_do_not_unpack_as_entries(record: Record) -> None:
    value = schema.pack(KEY, record)
    assert schema.unpack(KEY, value, type(record)) == record
    with pytest.raises(UnknownCommandError):
        schema.unpack_entry(KEY, value)


def test_entry_encoding_is_stable() -> None:
    assert schema.pack_entry(KEY, ENTRY).hex() == (
        "4b450101b2e998d70700000000000000000102030405060708090a0b0c0d0e0f636f6d6d616e64"
    )


@given(st.integers(0, 8 * len(schema.pack_entry(KEY, ENTRY)) - 1))
def test_every_bit_flip_is_detected(bit: int) -> None:
    value = bytearray(schema.pack_entry(KEY, ENTRY))
    value[bit // 8] ^= 1 << (bit % 8)
    with pytest.raises(CorruptLogError):
        schema.unpack_entry(KEY, bytes(value))


@given(st.binary(max_size=64))
def test_value_that_is_not_a_frame_is_corrupt(value: bytes) -> None:
    with pytest.raises(CorruptLogError):
        schema.unpack_entry(KEY, value)
    with pytest.raises(CorruptSnapshotError):
        schema.unpack_chunk(KEY, value)


def test_value_under_the_wrong_key_is_corrupt() -> None:
    with pytest.raises(CorruptLogError):
        schema.unpack_entry(KEY[:-1] + b"2", schema.pack_entry(KEY, ENTRY))
    assert schema.unpack_chunk(KEY, schema.pack_chunk(KEY, b"")) == b""


def test_later_format_is_distinguished_from_corruption(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(schema, "FORMAT_VERSION", 2)
        value = schema.pack_entry(KEY, ENTRY)
    with pytest.raises(UnknownCommandError, match=r"format 2\.1"):
        schema.unpack_entry(KEY, value)


def test_valid_frame_with_an_invalid_body_is_corrupt() -> None:
    for body in (b"", b"\x91\xc0", b"\x92\x01\x02", b"\x91\xff"):
        with pytest.raises(CorruptLogError):
            schema.unpack(KEY, schema._pack(KEY, 4, body), LogHead)
    with pytest.raises(CorruptLogError):
        schema.unpack_entry(KEY, schema._pack(KEY, 1, bytes(24)))
