"""Sketches recover the symmetric difference of two sets exactly, or fail to decode."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.structures.set_sketch import CELL_BYTES, WIDTH_MAX, WIDTH_MIN, Sketch


def numbers(seed: int, count: int) -> NDArray[np.uint64]:
    return np.random.default_rng(seed).integers(1, 2**64, count, np.uint64)


def sketch(width: int, *parts: NDArray[np.uint64]) -> Sketch:
    made = Sketch(width)
    for part in parts:
        made.add(part)
    return Sketch.decode(made.encode())


@settings(max_examples=60)
@given(st.integers(0, 2**32), st.integers(0, 3_000), st.integers(0, 60), st.integers(0, 60))
def test_difference_is_exact_regardless_of_shared_elements(
    seed: int, shared: int, here: int, there: int
) -> None:
    """Method: a wide sketch must decode; a narrow one may fail but is never wrong."""
    everything = numbers(seed, shared + here + there)
    both, ours, theirs = np.split(everything, [shared, shared + here])
    for width in (WIDTH_MIN, 256):
        found = sketch(width, both, ours).difference(sketch(width, theirs, both))
        assert found is not None or width == WIDTH_MIN
        if found is not None:
            assert sorted(found.here) == sorted(ours.tolist())
            assert sorted(found.there) == sorted(theirs.tolist())


@pytest.mark.slow
@pytest.mark.smoke
def test_differences_up_to_two_thirds_of_the_cells_are_recovered() -> None:
    """Goal: a width chosen from the expected difference rarely needs a second request."""
    for seed in range(40):
        assert sketch(512, numbers(seed, 1_024)).difference(sketch(512)) is not None, seed


def test_damaged_sketch_yields_no_difference() -> None:
    good = sketch(64, numbers(1, 20)).encode()
    for at in range(0, len(good), 7):
        bad = good[:at] + bytes([good[at] ^ 16]) + good[at + 1 :]
        assert Sketch.decode(bad).difference(sketch(64)) is None


@pytest.mark.parametrize("width", [0, 3, 12, WIDTH_MIN // 2, 2 * WIDTH_MAX])
def test_a_width_is_a_power_of_two_within_bounds(width: int) -> None:
    with pytest.raises(InvalidArgumentError):
        Sketch(width)


def test_malformed_bytes_and_mismatched_widths_are_rejected() -> None:
    for data in (b"", bytes(3 * CELL_BYTES * WIDTH_MIN + 1), bytes(3 * CELL_BYTES * 5)):
        with pytest.raises(InvalidArgumentError):
            Sketch.decode(data)
    with pytest.raises(InvalidArgumentError):
        Sketch(8).difference(Sketch(16))
