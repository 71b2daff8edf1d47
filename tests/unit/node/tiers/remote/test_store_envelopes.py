"""Envelopes: a block is parsed back unchanged, or refused."""

from __future__ import annotations

import pytest

from kvorum.core.errors import ChecksumError
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.remote.store import pack_envelope, parse_envelope, path_of
from kvorum.v1 import cold_pb2
from tests.unit.node.tiers.blocks import block


def test_envelope_round_trips_a_block() -> None:
    made, parts = block(3, ((100, 100), (7,), ()), codecs=(1, 0, 0), overwrite=True)
    value = ColdValue(made, parts)
    found = parse_envelope(value.name, pack_envelope(value))
    assert found.block == made
    assert found.parts == parts


def test_flipped_bit_never_yields_a_different_block() -> None:
    """A flip of a bit that protobuf ignores is accepted, and yields the same block."""
    made, parts = block(3, ((40, 7),))
    value = ColdValue(made, parts)
    whole = pack_envelope(value)
    for position in range(len(whole) * 8):
        damaged = bytearray(whole)
        damaged[position // 8] ^= 1 << position % 8
        try:
            found = parse_envelope(value.name, bytes(damaged))
        except ChecksumError:
            continue
        assert found.block == made
        assert found.parts == parts


@pytest.mark.parametrize("length", [0, 1, 50, -1])
def test_truncated_envelope_is_refused(length: int) -> None:
    made, parts = block(3)
    value = ColdValue(made, parts)
    with pytest.raises(ChecksumError):
        parse_envelope(value.name, pack_envelope(value)[:length])


def test_another_block_or_version_is_refused() -> None:
    made, parts = block(3)
    value = ColdValue(made, parts)
    with pytest.raises(ChecksumError):
        parse_envelope(ColdName(made.namespace, b"\1" * 64), pack_envelope(value))
    envelope = cold_pb2.ColdEnvelope.FromString(pack_envelope(value))
    envelope.version = 2
    with pytest.raises(ChecksumError):
        parse_envelope(value.name, envelope.SerializeToString())


def test_corrupt_block_is_not_packed() -> None:
    made, parts = block(3)
    parts[0][5] ^= 1
    with pytest.raises(ChecksumError):
        pack_envelope(ColdValue(made, parts))


def test_namespace_names_cannot_escape_their_directory() -> None:
    made, _ = block(1)
    odd = made.namespace._replace(tenant="..", name=".")
    assert path_of(ColdName(odd, b"\xab")) == "t-../n-./ab"
