"""The paired form is chosen only for suitable frames, and outliers round-trip exactly.

Method: frames of ordinary numbers with a known number of outliers. The chosen form is read from the
header.
"""

from __future__ import annotations

import struct

import numpy as np
import pytest

from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame
from kvorum.core.errors import ChecksumError
from tests.unit.core.codecs.frames import normal

SHAPE = FrameShape(2, 64, 16, "bfloat16")
PAIRED, WIDE = 4, 2


def with_outliers(words: int) -> memoryview:
    """Return an ordinary frame in which `words` elements are zero or the largest finite number."""
    octets = np.frombuffer(bytearray(normal(SHAPE)), dtype="<u2")
    places = np.linspace(0, octets.size - 1, words).astype(int)
    octets[places[::2]] = 0x8000
    octets[places[1::2]] = 0x7F7F
    return octets.data.cast("B")


def decoded(frame: bytes) -> memoryview:
    into = memoryview(bytearray(SHAPE.raw_bytes))
    decode_frame(Codec.LOSSLESS, memoryview(frame), into, SHAPE)
    return into


@pytest.mark.parametrize(("words", "form"), [(0, PAIRED), (9, PAIRED), (200, WIDE)])
def test_few_outliers_use_the_paired_form_and_many_the_wide_form(words: int, form: int) -> None:
    raw = with_outliers(words)
    frame = encode_frame(Codec.LOSSLESS, raw, SHAPE)
    assert frame[2] == form
    assert decoded(frame) == raw


@pytest.mark.parametrize(
    ("shape", "form"),
    [(FrameShape(2, 63, 16, "bfloat16"), WIDE), (FrameShape(2, 64, 16, "float16"), WIDE),
     (FrameShape(2, 6, 15, "bfloat16"), PAIRED), (FrameShape(1, 300, 16, "float32"), PAIRED)],
)  # fmt: skip
def test_odd_token_counts_and_float16_use_the_wide_form(shape: FrameShape, form: int) -> None:
    raw = normal(shape)
    frame = encode_frame(Codec.LOSSLESS, raw, shape)
    assert frame[2] == form
    into = memoryview(bytearray(shape.raw_bytes))
    decode_frame(Codec.LOSSLESS, memoryview(frame), into, shape)
    assert into == raw


def test_malformed_sections_are_rejected() -> None:
    frame = bytearray(encode_frame(Codec.LOSSLESS, with_outliers(9), SHAPE))
    low, origins, symbols, far = struct.unpack_from("<4I", frame, 16)
    flag = 32 + low + origins - 1
    place = 32 + low + origins + symbols
    assert frame[flag] == 1
    assert far == 54
    for at, value in ((flag, 2), (place + 3, 0xFF), (24, origins + 1)):
        broken = bytearray(frame)
        broken[at] = value
        with pytest.raises(ChecksumError):
            decoded(bytes(broken))


def test_paired_form_with_an_odd_token_count_is_rejected() -> None:
    odd = FrameShape(2, 63, 16, "bfloat16")
    frame = bytearray(encode_frame(Codec.LOSSLESS, normal(odd), odd))
    frame[2] = PAIRED
    with pytest.raises(ChecksumError, match="form 4"):
        decode_frame(Codec.LOSSLESS, memoryview(frame), memoryview(bytearray(odd.raw_bytes)), odd)
