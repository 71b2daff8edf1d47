"""The native plane functions: the same frames and bytes as the NumPy code, and checked sizes."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvorum import native
from kvorum.core.codecs import Codec, FrameShape, decode_frames, encode_frame
from tests.unit.core.codecs import frames

pytestmark = pytest.mark.skipif(not native.ENABLED, reason="needs the native module")

shapes = st.builds(
    FrameShape,
    st.integers(1, 3),
    st.sampled_from((1, 2, 16, 31, 32, 34, 128, 258, 600)),
    st.sampled_from((1, 7, 16, 33, 128)),
    st.sampled_from(frames.FLOATS),
)
SHAPE = (2, 4, 3)
SIZES = {
    "split_words": (12, 48, 24, 24),
    "merge_words": (12, 24, 24, 48),
    "split_exponents": (12, 48, 24, 24),
    "pair_exponents": (6, 24, 24, 12),
    "merge_pairs": (6, 24, 12, 48),
}


def unaligned(data: bytes) -> memoryview:
    return memoryview(bytearray(b"?" + data))[1:]


@pytest.mark.slow
@pytest.mark.smoke
@given(shapes, st.integers(0, 1 << 32), st.sampled_from((0, 0.002, 0.05)))
@example(FrameShape(8, 128, 128, "bfloat16"), 1, 0.002)
@example(FrameShape(8, 128, 128, "float16"), 1, 0.002)
def test_native_and_numpy_implementations_agree(shape: FrameShape, seed: int, noise: float) -> None:
    """Method: random bytes replace a share of normal KV, which gives outliers and each form."""
    random = np.random.default_rng(seed)
    raws = []
    for number in range(3):
        raw = np.frombuffer(frames.normal(shape, seed + number), np.uint8)
        mixed = np.where(random.random(raw.size) < noise, random.integers(256, size=raw.size), raw)
        raws.append(mixed.astype(np.uint8).tobytes())

    def round_trip() -> list[bytes]:
        coded = [encode_frame(Codec.LOSSLESS, unaligned(raw), shape) for raw in raws]
        into = unaligned(bytes(len(raws) * shape.raw_bytes))
        decode_frames(Codec.LOSSLESS, list(map(unaligned, coded)), into, shape)
        assert into == b"".join(raws)
        return coded

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "ENABLED", False)
        expected = round_trip()
    assert round_trip() == expected


@pytest.mark.parametrize("name", SIZES)
def test_a_wrong_size_or_shape_is_an_error(name: str) -> None:
    def call(shape: tuple[int, int, int], sizes: list[int]) -> None:
        getattr(native.extension, name)(shape, *map(bytearray, sizes))

    sizes = list(SIZES[name])
    call(SHAPE, sizes)
    for at, change in np.ndindex(4, 2):
        wrong = [size + (2 * change - 1) * (index == at) for index, size in enumerate(sizes)]
        with pytest.raises(ValueError, match="do not match"):
            call(SHAPE, wrong)
    for shape in ((2, 4, 0), (-2, -4, 3), (2, 4 + (1 << 62), 3)):
        with pytest.raises(ValueError, match="do not match"):
            call(shape, sizes)
    with pytest.raises(TypeError):
        getattr(native.extension, name)(SHAPE, *map(bytes, sizes))  # read-only


def test_pairs_need_an_even_number_of_tokens() -> None:
    with pytest.raises(ValueError, match="do not match"):
        native.extension.merge_pairs((1, 3, 2), bytes(2), bytes(6), bytes(3), bytearray(12))
