"""`SoftwareEngine` round-trips data and does not trust sizes in compressed input."""

from __future__ import annotations

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.offload.protocol import COMPRESSIONS, Algorithm
from kvorum.offload.software import SoftwareEngine

ENGINE = SoftwareEngine(workers=1)


@given(data=st.binary(max_size=5_000), algorithm=st.sampled_from(COMPRESSIONS))
def test_compression_round_trips(data: bytes, algorithm: Algorithm) -> None:
    target = memoryview(bytearray(len(data)))
    ENGINE.decompress(algorithm, ENGINE.compress(algorithm, [data]), [target])
    assert target == data


@given(data=st.binary(max_size=300), algorithm=st.sampled_from(COMPRESSIONS))
def test_arbitrary_bytes_raise_a_checksum_error(data: bytes, algorithm: Algorithm) -> None:
    target = memoryview(bytearray(100_000))
    with pytest.raises(ChecksumError):
        ENGINE.decompress(algorithm, [data], [target])


def test_a_frame_that_claims_a_huge_size_allocates_nothing() -> None:
    claim = (1 << 50).to_bytes(8, "little")
    frame = zstandard.FRAME_HEADER + b"\xe0" + claim + b"\x01\x00\x00"
    assert zstandard.get_frame_parameters(frame).content_size == 1 << 50
    with pytest.raises(ChecksumError, match="holds 1125899906842624 bytes"):
        ENGINE.decompress(Algorithm.ZSTD, [frame], [memoryview(bytearray(10))])


def test_a_frame_without_its_size_is_refused() -> None:
    frame = zstandard.ZstdCompressor(write_content_size=False).compress(b"abc")
    with pytest.raises(ChecksumError):
        ENGINE.decompress(Algorithm.ZSTD, [frame], [memoryview(bytearray(3))])


def test_a_level_out_of_range_is_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="zstd_level"):
        SoftwareEngine(zstd_level=0)
