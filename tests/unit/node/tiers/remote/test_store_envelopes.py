"""Envelopes: a block comes back as it was, or not at all."""

from __future__ import annotations

import pytest

from kvorum.core.errors import ChecksumError
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.remote.store import pack_envelope, parse_envelope, path_of
from kvorum.v1 import cold_pb2
from tests.unit.node.tiers.blocks import block


def test_a_block_comes_back() -> None:
    made, parts = block(3, ((100, 100), (7,), ()), codecs=(1, 0, 0), overwrite=True)
    value = ColdValue(made, parts)
    found = parse_envelope(value.name, pack_envelope(value))
    assert found.block == made
    assert found.parts == parts


def test_no_flipped_bit_passes() -> None:
    """A bit that protobuf does not care for may flip; then the block is the same."""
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
def test_what_is_cut_off_is_refused(length: int) -> None:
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


def test_wrong_bytes_are_never_sealed() -> None:
    made, parts = block(3)
    parts[0][5] ^= 1
    with pytest.raises(ChecksumError):
        pack_envelope(ColdValue(made, parts))


def test_no_namespace_names_another_folder() -> None:
    made, _ = block(1)
    odd = made.namespace._replace(tenant="..", name=".")
    assert path_of(ColdName(odd, b"\xab")) == "t-../n-./ab"
