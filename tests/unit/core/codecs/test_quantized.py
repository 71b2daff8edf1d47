"""Lossy codecs stay within their error bound and keep precise heads exact.

Method: random frames, compared number by number with the error that a scale allows; tables of
float8 are compared with their definition.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame, floats
from kvorum.core.errors import InvalidArgumentError
from tests.unit.core.codecs.frames import FLOATS, bits, normal

LOSSY = (Codec.INT8, Codec.MIXED, Codec.FP8)
ULP = {"bfloat16": 2.0**-8, "float16": 2.0**-11, "float32": 2.0**-24}


def round_trip(codec: Codec, raw: memoryview, shape: FrameShape, **options: Any) -> tuple[Any, Any]:
    data = memoryview(encode_frame(codec, raw, shape, **options))
    into = bytearray(shape.raw_bytes)
    decode_frame(codec, data, memoryview(into), shape)
    both = (raw, memoryview(into))
    before, after = (floats.widen(floats.view(x, shape.kv_dtype, shape.axes)) for x in both)
    return before, after


@pytest.mark.parametrize("kv_dtype", FLOATS)
@pytest.mark.parametrize("tokens", [1, 16, 128])
def test_int8_is_within_half_a_step(kv_dtype: str, tokens: int) -> None:
    shape = FrameShape(3, tokens, 16, kv_dtype)
    before, after = round_trip(Codec.INT8, normal(shape), shape)
    high, low = before[0].max(axis=1, keepdims=True), before[0].min(axis=1, keepdims=True)
    middle = np.abs(high + low) / 2 * 2**-8  # a midpoint is rounded to bfloat16
    peaks = [(high - low) / 2 + middle, np.abs(before[1]).max(-1, keepdims=True)]
    for half, peak in enumerate(peaks):
        step = peak / 127 * (1 + 2**-7)  # a scale is rounded up to bfloat16
        allowed = step / 2 * 1.001 + np.abs(before[half]) * (ULP[kv_dtype] + 2**-22)
        assert (np.abs(before[half] - after[half]) <= allowed).all()


@pytest.mark.parametrize("kv_dtype", FLOATS)
def test_fp8_is_within_a_sixteenth(kv_dtype: str) -> None:
    shape = FrameShape(3, 64, 16, kv_dtype)
    before, after = round_trip(Codec.FP8, normal(shape), shape)
    high, low = before[0].max(axis=1, keepdims=True), before[0].min(axis=1, keepdims=True)
    centred = np.stack([before[0] - (high + low) / 2, before[1]])  # keys are, at their midpoints
    rest = np.abs(before) * 2.0**-8 + np.abs(before).max() * 2.0**-15
    assert (np.abs(before - after) <= np.abs(centred) * 0.068 + rest).all()


@pytest.mark.parametrize("kv_dtype", FLOATS)
def test_precise_heads_keep_sixteen_bits(kv_dtype: str) -> None:
    shape = FrameShape(10, 32, 8, kv_dtype)
    before, after = round_trip(Codec.MIXED, normal(shape), shape, precise_heads=(1, 9))
    exact = before if kv_dtype != "float32" else before.astype(np.float16).astype(np.float32)
    for head in range(10):
        assert np.array_equal(after[:, head], exact[:, head]) == (head in (1, 9))


@pytest.mark.parametrize("codec", LOSSY)
@pytest.mark.parametrize("kv_dtype", FLOATS)
def test_frames_with_infinities_or_nan_round_trip_exactly(codec: Codec, kv_dtype: str) -> None:
    shape = FrameShape(2, 64, 16, kv_dtype)
    raw = bits(shape)
    data = encode_frame(codec, raw, shape)
    into = bytearray(shape.raw_bytes)
    decode_frame(codec, memoryview(data), memoryview(into), shape)
    assert bytes(into) == bytes(raw)


@pytest.mark.parametrize("codec", LOSSY)
def test_zeros_stay_zeros(codec: Codec) -> None:
    shape = FrameShape(2, 16, 8, "bfloat16")
    before, after = round_trip(codec, memoryview(bytes(shape.raw_bytes)), shape)
    assert not before.any()
    assert not after.any()


@pytest.mark.parametrize("codec", LOSSY)
def test_already_quantized_dtype_is_rejected(codec: Codec) -> None:
    shape = FrameShape(1, 16, 8, "float8_e4m3fn")
    with pytest.raises(InvalidArgumentError) as caught:
        encode_frame(codec, memoryview(bytes(shape.raw_bytes)), shape)
    assert caught.value.field == "shape.kv_dtype"


def test_precise_head_out_of_range_is_rejected() -> None:
    shape = FrameShape(2, 16, 8, "float16")
    for head in (-1, 2):
        with pytest.raises(InvalidArgumentError):
            encode_frame(Codec.MIXED, normal(shape), shape, precise_heads=(head,))


def test_e4m3_table_matches_its_definition_and_rounds_to_nearest() -> None:
    values = floats.e4m3_values()
    finite = values[np.isfinite(values)].astype(np.float64)
    assert len(finite) == 254
    assert (values[0x08], values[0x01], values[0x7E]) == (2.0**-6, 2.0**-9, 448.0)
    codes = np.array([code for code in range(256) if code & 127 != 127], dtype=np.uint8)
    assert np.array_equal(floats.to_e4m3(values[codes]), codes)
    numbers = np.random.default_rng(1).uniform(-460, 460, 5_000).astype(np.float32)
    got = values[floats.to_e4m3(numbers)].astype(np.float64)
    best = np.abs(finite[None] - numbers[:, None]).min(axis=1)
    halves = np.abs(numbers) * 2.0**-10  # allows for the intermediate rounding to float16
    assert (np.abs(got - numbers) <= best + halves).all()


def test_bfloat16_rounds_to_nearest_even() -> None:
    numbers = np.array([1.0, 1.00390625, 1.01171875, -1.00390625, 3.0e38, 0.0], dtype=np.float32)
    assert floats.to_bfloat16(numbers).tolist() == [0x3F80, 0x3F80, 0x3F82, 0xBF80, 0x7F62, 0]
    assert floats.ceil_bfloat16(numbers[:2]).tolist() == [0x3F80, 0x3F81]
