"""Non-finite values are found in every format, and valid data is never taken for one."""

import numpy as np
import pytest

from kvorum.client.engines.shared.floats import FORMATS, format_of, has_non_finite

NON_FINITE_BYTES = {
    "float8_e4m3fn": [0x7F, 0xFF],
    "float8_e5m2": [*range(0x7C, 0x80), *range(0xFC, 0x100)],
    "float8_e4m3fnuz": [0x80],
    "float8_e5m2fnuz": [0x80],
}


@pytest.mark.parametrize("name", NON_FINITE_BYTES)
def test_every_fp8_value_is_classified(name):
    kind = format_of(f"torch.{name}")
    found = [byte for byte in range(256) if has_non_finite(memoryview(bytes([1, byte, 129])), kind)]
    assert found == NON_FINITE_BYTES[name]


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_every_16_bit_value_is_classified(name):
    bits = np.arange(1 << 16, dtype="<u2")
    values = bits.view("<f2") if name == "float16" else (bits.astype("<u4") << 16).view("<f4")
    assert not has_non_finite(bits[np.isfinite(values)], FORMATS[name])
    assert all(has_non_finite(row, FORMATS[name]) for row in bits[~np.isfinite(values), None])


@pytest.mark.parametrize("name", ["e4m3", "e4m3fnuz", "e5m2", "float16", "bfloat16"])
def test_among_scales_only_a_head_of_nans_counts(name):
    kind = FORMATS[name]
    bits = np.random.default_rng(0).normal(size=50_001).astype("<f4").view(kind.bits_dtype)
    assert has_non_finite(bits, kind)
    assert not has_non_finite(bits, kind.mixed())
    bits[1_001:][:64] = kind.sign_bit if "fnuz" in name else kind.sign_bit - 1
    assert has_non_finite(bits, kind.mixed())


def test_mixed_memory_may_have_masked_scores():
    scores = np.full(256, -np.inf, "<f4").view("<u4")
    assert not has_non_finite(scores, FORMATS["float32"].mixed())
