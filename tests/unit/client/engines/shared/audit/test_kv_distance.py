"""The distance tolerates rounding and a few other tokens, and nothing that makes KV wrong."""

import numpy as np
import pytest

from kvorum.client.engines.shared.audit.kv_distance import TOLERANCES, Distance, Sample, Span
from kvorum.client.engines.shared.floats import FORMATS

SHAPE = (4, 2, 128, 64)
"""Layers, keys and values, tokens, channels."""
ENCODERS = {
    "float32": lambda kv: kv.astype("<f4"),
    "float16": lambda kv: kv.astype("<f2"),
    "bfloat16": lambda kv: (kv.astype("<f4").view("<u4") >> 16).astype("<u2"),
    "e5m2": lambda kv: (kv.astype("<f2").view("<u2") >> 8).astype("u1"),
}
pytestmark = pytest.mark.parametrize("kind", ENCODERS)


def random_kv(seed):
    """As in trained models, the values are much smaller than the keys."""
    return np.random.default_rng(seed).normal(size=SHAPE) * np.array([5, 0.05])[:, None, None]


def distance(kind, *blocks):
    samples = [Sample(), Sample()]
    for sample, block in zip(samples, blocks, strict=True):
        data = memoryview(ENCODERS[kind](block).tobytes())
        size = len(data) // SHAPE[0]
        sample.add(data, [Span(str(at), at * size, size, FORMATS[kind]) for at in range(SHAPE[0])])
    return Distance.of(samples[0].distances(samples[1]))


def test_equal_kv_has_no_distance(kind):
    assert distance(kind, random_kv(0), random_kv(0)) == (0, 0)


def test_a_tenth_of_the_tokens_may_be_routed_differently(kind):
    noisy = random_kv(0) + 0.005 * random_kv(1)
    noisy[:, :, ::10] = random_kv(2)[:, :, ::10]
    assert distance(kind, random_kv(0), noisy).greatest < 0.02


@pytest.mark.parametrize("other", [random_kv(1)[0, 1], 0.0, np.nan], ids=["other", "zero", "nan"])
def test_wrong_values_in_one_layer_are_a_difference(kind, other):
    wrong = random_kv(0)
    wrong[-1, 1] = other
    assert distance(kind, random_kv(0), wrong).exceeds(TOLERANCES[8])


def test_a_transposed_layout_is_a_difference(kind):
    assert distance(kind, random_kv(0), random_kv(0).swapaxes(2, 3)).exceeds(TOLERANCES[8])


def test_a_moderate_change_is_a_difference_only_if_it_is_in_all_layers(kind):
    changed = random_kv(0) + 0.18 * random_kv(1)
    assert distance(kind, random_kv(0), changed).exceeds(TOLERANCES[16])
    changed[0] = random_kv(0)[0]
    assert not distance(kind, random_kv(0), changed).exceeds(TOLERANCES[16])


def test_padding_hides_no_difference(kind):
    is_used = np.arange(64) < 8
    assert distance(kind, random_kv(0) * is_used, random_kv(1) * is_used).exceeds(TOLERANCES[8])
    assert distance(kind, np.zeros(SHAPE), np.zeros(SHAPE)) is None


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("position", [0, 23_456, -1])
def test_one_non_finite_value_on_either_side_never_matches(kind, value, position):
    right, wrong = random_kv(0), random_kv(0)
    wrong.flat[position] = value
    for pair in ((right, wrong), (wrong, right), (wrong, wrong)):
        assert distance(kind, *pair) == (0, 1)
    assert all(Distance(0, 1).exceeds(tolerance) for tolerance in TOLERANCES.values())


def test_a_non_finite_value_among_zeros_is_compared(kind):
    wrong = np.zeros(SHAPE)
    wrong.flat[0] = np.nan
    assert distance(kind, wrong, wrong) == (1, 1)


def test_layers_may_differ_in_format_and_pieces_and_bytes_between_them_are_ignored(kind):
    def sample_of(*blocks):
        sample = Sample(len(blocks))
        for block in blocks:
            data, spans = b"", []
            for layer, name, kv in zip("abac", (kind, kind, kind, "float16"), block, strict=True):
                data += b"\xff" * 5
                encoded = ENCODERS[name](kv).tobytes()
                spans.append(Span(layer, len(data), len(encoded), FORMATS[name]))
                data += encoded
            sample.add(memoryview(data), spans)
        return sample

    right, wrong = random_kv(0), random_kv(0)
    wrong[2, 0, 0, 0] = np.nan
    wrong[3] *= 3
    distances = sample_of(right, right).distances(sample_of(wrong, right))
    assert distances == [1, 0, pytest.approx(0.5, abs=0.01)]
