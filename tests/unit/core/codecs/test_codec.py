"""Frames of any content round-trip, and malformed bytes raise typed errors.

Method: hypothesis chooses type, shape and content; frames are damaged by bit flips, truncation and
wrong sizes in the header. The golden vectors pin the formats: data written by an earlier release
must always decode.
"""

from __future__ import annotations

import json
import struct
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zstandard
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvorum.core import codecs
from kvorum.core.codecs import Codec, FrameShape, decode_frame, decode_frames, encode_frame
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError
from tests.unit.core.codecs.frames import FLOATS, bits, normal, shapes

VECTORS = Path(__file__).parents[3] / "vectors" / "codecs.json"
EXACT = (Codec.RAW, Codec.LOSSLESS, Codec.DELTA)
SHAPE = FrameShape(2, 64, 16, "bfloat16")


def encode(codec: Codec, raw: memoryview, shape: FrameShape, **options: Any) -> memoryview:
    if codec is Codec.DELTA:
        options["base"] = memoryview(bytes(shape.raw_bytes))
    return memoryview(encode_frame(codec, raw, shape, **options))


def decode(codec: Codec, data: memoryview, shape: FrameShape) -> bytes:
    into = bytearray(shape.raw_bytes)
    base = memoryview(bytes(shape.raw_bytes)) if codec is Codec.DELTA else None
    decode_frame(codec, data, memoryview(into), shape, base=base)
    return bytes(into)


@pytest.mark.slow
@pytest.mark.smoke
@given(shapes, st.sampled_from(EXACT), st.booleans(), st.integers(0, 2**32), st.booleans())
@example(FrameShape(3, 128, 9, "bfloat16"), Codec.LOSSLESS, True, 1, True)
@example(FrameShape(1, 1, 1, "bfloat16"), Codec.LOSSLESS, False, 1, False)
@settings(max_examples=300, deadline=None)
def test_exact_codecs_return_every_bit(
    shape: FrameShape, codec: Codec, is_dense: bool, seed: int, is_random: bool
) -> None:
    random = is_random or shape.kv_dtype not in FLOATS
    raw = bits(shape, seed) if random else normal(shape, seed)
    options: dict[str, Any] = {"dense": is_dense} if codec is Codec.LOSSLESS else {}
    data = encode(codec, raw, shape, **options)
    assert len(data) <= shape.raw_bytes + codecs.OVERHEAD_BYTES_MAX
    assert decode(codec, data, shape) == bytes(raw)


@pytest.mark.parametrize("kv_dtype", FLOATS)
@pytest.mark.parametrize("is_dense", [False, True])
def test_special_float_values_round_trip(kv_dtype: str, is_dense: bool) -> None:
    shape = FrameShape(2, 128, 16, kv_dtype)
    octets = np.frombuffer(bytearray(normal(shape)), dtype=np.uint8)
    elements = octets.view(f"<u{shape.item_bytes}")
    top = 8 * shape.item_bytes
    specials = [0, 1, 1 << (top - 1), (1 << top) - 1, (1 << (top - 1)) - 1, 0x7F80 << (top - 16)]
    elements[:: len(elements) // 40][: len(specials)] = specials
    data = encode(Codec.LOSSLESS, octets.data, shape, dense=is_dense)
    assert len(data) < shape.raw_bytes
    assert decode(Codec.LOSSLESS, data, shape) == octets.tobytes()


@pytest.mark.parametrize(
    ("kv_dtype", "is_dense", "ratio"),
    [("bfloat16", False, 1.43), ("bfloat16", True, 1.43), ("float16", False, 1.1),
     ("float32", False, 1.15)],
)  # fmt: skip
def test_kv_like_data_reaches_the_expected_compression_ratio(
    kv_dtype: str, is_dense: bool, ratio: float
) -> None:
    shape = FrameShape(3, 128, 64, kv_dtype)
    data = encode(Codec.LOSSLESS, normal(shape), shape, dense=is_dense)
    assert shape.raw_bytes / len(data) > ratio


def test_float32_widened_from_bfloat16_compresses_by_more_than_half() -> None:
    shape = FrameShape(3, 128, 64, "float32")
    short = np.frombuffer(normal(FrameShape(3, 128, 64, "bfloat16")), dtype="<u2")
    raw = (short.astype("<u4") << 16).tobytes()
    data = encode(Codec.LOSSLESS, memoryview(raw), shape)
    assert shape.raw_bytes / len(data) > 2.5
    assert decode(Codec.LOSSLESS, data, shape) == raw


def test_frames_that_differ_in_form_decode_in_one_call() -> None:
    frames = [normal(SHAPE, 1), bits(SHAPE, 2), normal(SHAPE, 3), normal(SHAPE, 4)] * 3
    data = [
        encode(Codec.LOSSLESS, frame, SHAPE, dense=index % 4 == 3)
        for index, frame in enumerate(frames)
    ]
    into = bytearray(len(frames) * SHAPE.raw_bytes)
    decode_frames(Codec.LOSSLESS, data, memoryview(into), SHAPE)
    assert bytes(into) == b"".join(frames)


def test_delta_of_similar_frames_is_small_and_verifies_its_base() -> None:
    base = bytearray(normal(SHAPE))
    raw = bytearray(base)
    raw[100] ^= 1
    data = encode_frame(Codec.DELTA, memoryview(raw), SHAPE, base=memoryview(base))
    assert len(data) < 120
    into = memoryview(bytearray(SHAPE.raw_bytes))
    decode_frame(Codec.DELTA, memoryview(data), into, SHAPE, base=memoryview(base))
    assert into == raw
    with pytest.raises(ChecksumError, match="base checksum mismatch"):
        decode_frame(Codec.DELTA, memoryview(data), into, SHAPE, base=memoryview(raw))
    with pytest.raises(InvalidArgumentError):
        decode_frame(Codec.DELTA, memoryview(data), into, SHAPE)


CODED = (*EXACT[1:], Codec.INT8, Codec.MIXED, Codec.FP8)


@given(st.sampled_from(CODED), st.booleans(), st.data())
@settings(max_examples=300, deadline=None)
def test_damaged_frame_never_decodes_to_wrong_bytes(
    codec: Codec, is_dense: bool, data: st.DataObject
) -> None:
    options: dict[str, Any] = {"dense": is_dense} if codec is Codec.LOSSLESS else {}
    frame = bytearray(encode(codec, normal(SHAPE), SHAPE, **options))
    whole = decode(codec, memoryview(bytes(frame)), SHAPE)
    position = data.draw(st.integers(0, min(len(frame) - 1, 120)) | st.integers(0, len(frame) - 1))
    frame[position] ^= data.draw(st.integers(1, 255))
    frame = frame[: data.draw(st.just(len(frame)) | st.integers(0, len(frame)))]
    try:
        decoded = decode(codec, memoryview(frame), SHAPE)
    except ChecksumError:
        return
    assert decoded == whole  # only padding was changed


@pytest.mark.slow
@pytest.mark.smoke
@given(st.sampled_from(CODED), st.binary(max_size=300))
@settings(max_examples=200, deadline=None)
def test_arbitrary_bytes_are_typed_errors(codec: Codec, content: bytes) -> None:
    head = encode(codec, normal(SHAPE), SHAPE)[:16]
    for data in (content, bytes(head) + content):
        with pytest.raises(ChecksumError):
            decode(codec, memoryview(data), SHAPE)


@pytest.mark.parametrize("declared", [None, 1 << 60, 2_048 + 2 * 2 * 16])
def test_decompression_bomb_is_rejected_before_allocation(declared: int | None) -> None:
    raw = normal(SHAPE)
    frame = encode(Codec.LOSSLESS, raw, SHAPE)
    assert frame[2] == 4
    lengths = list(struct.unpack_from("<4I", frame, 16))
    low = bytes(frame[32 : 32 + lengths[0]])
    origins = bytes(frame[32 + lengths[0] : 32 + lengths[0] + lengths[1]])
    bomb = zstandard.ZstdCompressor(write_content_size=declared != 1 << 60).compress(
        bytes(64 << 20)
    )
    if declared is None:
        assert zstandard.frame_content_size(bomb) == 64 << 20
    elif declared != 1 << 60:  # the header has the expected size, but the content is larger
        bomb = bomb[:4] + bytes([0x60]) + (declared - 256).to_bytes(2, "little") + bomb[9:]
    body = low + origins + bomb[:1_500]
    packed = struct.pack("<4I", lengths[0], lengths[1], len(bomb[:1_500]), 0)
    hostile = bytes(frame[:16]) + packed + body
    hostile += bytes(-len(hostile) % 8)
    tracemalloc.start()
    with pytest.raises(ChecksumError):
        decode(Codec.LOSSLESS, memoryview(hostile), SHAPE)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1 << 20


def test_wrong_buffer_sizes_and_unknown_codecs_are_rejected() -> None:
    raw, into = normal(SHAPE), memoryview(bytearray(SHAPE.raw_bytes))
    for codec in Codec:
        with pytest.raises(InvalidArgumentError):
            encode_frame(codec, raw[1:], SHAPE)
        with pytest.raises(InvalidArgumentError):
            decode_frame(codec, raw, into[1:], SHAPE)
    with pytest.raises(ChecksumError):
        decode_frame(Codec.RAW, raw[1:], into, SHAPE)
    for number in (-1, 6, 255, 2**40):
        with pytest.raises(ChecksumError):
            codecs.codec_of(number)
    assert codecs.codec_of(1) is Codec.LOSSLESS


@pytest.mark.parametrize(
    ("values", "field"),
    [((-1, 1, 1, "float16"), "shape.heads"), ((1, True, 1, "float16"), "shape.tokens"),
     ((1, 1, 1, "float64"), "shape.kv_dtype"), ((1024, 2048, 128, "float32"), "shape")],
)  # fmt: skip
def test_invalid_frame_shapes_are_rejected(values: tuple[Any, ...], field: str) -> None:
    with pytest.raises(KvorumError) as caught:
        FrameShape(*values)
    assert getattr(caught.value, "field", "") == field


@pytest.mark.parametrize("vector", json.loads(VECTORS.read_text()), ids=lambda v: v["name"])
def test_golden_vectors_still_decode(vector: dict[str, Any]) -> None:
    heads, tokens, dim = vector["shape"]
    shape = FrameShape(heads, tokens, dim, vector["kv_dtype"])
    into = bytearray(shape.raw_bytes)
    base = memoryview(bytes.fromhex(vector["base"])) if vector["base"] else None
    data = memoryview(bytes.fromhex(vector["encoded"]))
    decode_frame(Codec[vector["codec"]], data, memoryview(into), shape, base=base)
    assert into.hex() == vector["decoded"]
