"""`Bloom` has no false negatives and few false positives."""

from __future__ import annotations

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.structures.bloom import BITS_PER_KEY, FILTER_BYTES_MAX, HASHES_MAX, Bloom


def key(number: int) -> bytes:
    return hashlib.sha3_512(number.to_bytes(8, "little")).digest()


@given(st.lists(st.integers(0, 1 << 40), max_size=60))
def test_filter_has_no_false_negatives(numbers: list[int]) -> None:
    """Method: half of the keys are added at once and the rest one by one, beyond capacity."""
    bloom = Bloom.for_keys(4)
    keys = [key(number) for number in numbers]
    bloom.add(keys[::2])
    for one in keys[1::2]:
        bloom.add([one])
    assert all(one in bloom for one in keys)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("keys", [32, 20_000])
def test_false_positive_rate_is_below_one_in_a_thousand_at_the_design_load(keys: int) -> None:
    bloom = Bloom.for_keys(keys)
    bloom.add([key(number) for number in range(keys)])
    wrong = sum(key(number) in bloom for number in range(1 << 30, (1 << 30) + 50_000))
    assert wrong < 50  # 0.1 % of 50,000; 23 are expected


def test_keys_of_one_slot_spread_over_the_whole_filter() -> None:
    """Goal: keys that share a prefix, as those of one slot do, must not collide."""
    bloom = Bloom.for_keys(1_000)
    bloom.add([bytes(16) + key(number)[16:] for number in range(1_000)])
    ones = sum(byte.bit_count() for byte in bloom.bits)
    assert 0.45 < ones / (1_000 * BITS_PER_KEY) < 0.55


def test_the_bits_of_a_key_are_those_that_the_module_documents() -> None:
    bloom = Bloom(bytearray(100), hashes=2)
    bloom.add([bytes(16) + (805).to_bytes(8, "little") + (6).to_bytes(8, "little") + bytes(32)])
    assert [bit for bit in range(800) if bloom.bits[bit // 8] >> bit % 8 & 1] == [5, 12]


@pytest.mark.parametrize(
    ("size", "hashes", "field"),
    [
        (0, 1, "bits"),
        (FILTER_BYTES_MAX + 1, 1, "bits"),
        (8, 0, "hashes"),
        (8, HASHES_MAX + 1, "hashes"),
    ],
)
def test_invalid_size_or_hash_count_is_rejected(size: int, hashes: int, field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        Bloom(bytearray(size), hashes)
    assert caught.value.field == field
