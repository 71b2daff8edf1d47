"""Offloader: the engine gets the work, and none of its faults reaches the caller."""

from __future__ import annotations

import numpy as np
import pytest
import zstandard

from kvorum.core.checksum import crc32c, frame_checksums
from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame, zstd
from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.offload import Algorithm, Offloader, ZstdStep
from tests.unit.offload import engines

SHAPE = FrameShape(4, 64, 64, "bfloat16")
_NUMBERS = np.random.default_rng(7).standard_normal(SHAPE.raw_bytes // 2, np.float32)
RAW = memoryview((_NUMBERS.view(np.uint32) >> 16).astype("<u2").tobytes())
SIZES = (RAW.nbytes // 2,) * 2
SUMS = frame_checksums(RAW, SIZES)


class Broken(engines.Stub):
    """Fails every compression."""

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        raise RuntimeError(f"{algorithm} of {data.nbytes} bytes")


def decoded(frame: bytes, codec: Codec = Codec.LOSSLESS) -> memoryview:
    into = memoryview(bytearray(SHAPE.raw_bytes))
    decode_frame(codec, memoryview(frame), into, SHAPE)
    return into


def encode(offloader: Offloader | None) -> bytes:
    return encode_frame(Codec.LOSSLESS, RAW, SHAPE, compressor=offloader)


@pytest.mark.parametrize("engine", [engines.Stub, Broken, engines.WrongResults])
def test_a_verified_frame_decodes_whatever_the_engine_does(engine: type[engines.Stub]) -> None:
    with engines.offloading(engine()) as offloader:
        frame = offloader.encode_verified(RAW, SHAPE)
        counts = offloader.counts()
    assert decoded(frame) == RAW
    assert len(frame) < len(RAW)
    assert (counts["compress"] > 0, counts["moved"] > 0) == (engine is not Broken, engine is Broken)
    assert counts["wrong"] == (engine is engines.WrongResults)


@pytest.mark.parametrize("codec", [Codec.LOSSLESS, Codec.INT8])
@pytest.mark.parametrize("engine", [engines.Stub, engines.WrongResults, engines.RejectingValidData])
def test_decoding_matches_software_whatever_the_engine_does(
    engine: type[engines.Stub], codec: Codec
) -> None:
    frame, into = encode_frame(codec, RAW, SHAPE), memoryview(bytearray(SHAPE.raw_bytes))
    with engines.offloading(engine()) as offloader:
        offloader.decode_frames(codec, [memoryview(frame)], into, SHAPE)
        counts = offloader.counts()
    assert into == decoded(frame, codec)
    assert (counts["decompress"] > 0) == (engine is not engines.RejectingValidData)
    assert counts["wrong"] == (engine is engines.WrongResults)


@pytest.mark.parametrize("engine", [engines.Stub, engines.WrongResults])
def test_a_plain_frame_is_checked_against_its_checksum(engine: type[engines.Stub]) -> None:
    frame, into = memoryview(zstd.compress(RAW)), memoryview(bytearray(RAW.nbytes))
    with engines.offloading(engine()) as offloader:
        offloader.decompress(frame, into, crc32c(RAW))
        assert into == RAW
        with pytest.raises(ChecksumError):
            offloader.decompress(frame, into, crc32c(RAW) ^ 2)


def test_corrupt_input_is_an_error_and_not_the_engines_fault() -> None:
    frame = bytearray(encode(None))
    frame[100] ^= 1
    damaged = memoryview(bytes(RAW[:-1]) + b"?")
    with engines.offloading(engines.Stub()) as offloader:
        with pytest.raises(ChecksumError):
            offloader.decode_frames(
                Codec.LOSSLESS, [memoryview(frame)], memoryview(bytearray(RAW)), SHAPE
            )
        assert not offloader.is_intact(damaged, SIZES, SUMS)
        assert not offloader.is_intact(RAW[1:], SIZES, SUMS)
        assert offloader.is_intact(RAW, SIZES, SUMS)
        assert (offloader.counts()["checksum"], offloader.counts()["wrong"]) == (4, 0)


def test_a_wrong_checksum_disables_the_engine() -> None:
    engine = engines.WrongResults()
    with engines.offloading(engine) as offloader:
        assert not offloader.is_intact(RAW, SIZES, SUMS)
        item_calls = engine.item_calls
        assert encode(offloader) == encode(None)
        assert (offloader.counts()["wrong"], engine.item_calls) == (1, item_calls)


@pytest.mark.parametrize("size", [300, 5_000, 70_000, 3 << 20])
def test_frames_of_an_engine_with_a_small_window_are_usable(size: int) -> None:
    data = (b"abcdefg%d" % size * size)[:size]
    parameters = zstandard.ZstdCompressionParameters(window_log=10, write_content_size=True)
    frame = zstandard.ZstdCompressor(compression_params=parameters).compress(data)
    assert zstd.decompress(memoryview(zstd.single_segment(frame, size)), size) == data


def test_invalid_engine_frame_is_recompressed_in_software() -> None:
    rubbish = b"\x28\xb5\x2f\xfd rubbish"
    assert zstd.single_segment(rubbish, 9) == b""
    assert encode_frame(Codec.LOSSLESS, RAW, SHAPE, compressor=lambda _: rubbish) == encode(None)


@pytest.mark.parametrize("name", ["not-installed", "isal"])
def test_missing_or_unsuitable_engine_falls_back_to_the_codec(name: str) -> None:
    offloader = Offloader(name)
    assert encode(offloader) == encode(None)
    assert not offloader.is_intact(RAW, SIZES, SUMS)
    assert offloader.counts()["refused"] == 1
    offloader.close()


def test_software_offloader_is_falsy_and_an_empty_name_is_rejected() -> None:
    assert not Offloader("software")
    with pytest.raises(InvalidArgumentError):
        Offloader("")


def test_zstd_step_keeps_its_released_counters() -> None:
    step = ZstdStep("not-installed")
    assert step.counts() == {"software": 0, "moved": 0, "refused": 0}
    assert encode(step) == encode(None)
    assert step.counts() == {"software": 0, "moved": 0, "refused": 1}
    step.close()


def test_zstd_step_compresses_in_software_when_it_is_called() -> None:
    step = ZstdStep("software")
    assert zstandard.decompress(step(RAW)) == RAW
    assert step.counts() == {"software": 1, "moved": 0, "refused": 0}
    step.close()
