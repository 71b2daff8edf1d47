import numpy as np
import pytest

from kvorum.client.prompts.semantic.index import (
    RECORD,
    SignatureIndex,
    distance_limit,
    signature_of,
)

SIGNATURE = signature_of(np.ones(8, np.float32))


def record(number, *, scope=0, key=0, written_s=1.0):
    return np.array([(number.to_bytes(16), scope, key, written_s, SIGNATURE)], RECORD)[0]


def search(index, since_s=0.0, **fields):
    return [int.from_bytes(found) for found in index.search(record(999, **fields), 0, since_s)]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("cosine", [0.8, 0.95, 0.99])
def test_vectors_at_the_threshold_are_within_the_distance_limit_and_unrelated_ones_are_not(cosine):
    random = np.random.default_rng(0)
    for _ in range(200):
        first, other = np.linalg.qr(random.normal(size=(384, 2)))[0].T.astype(np.float32)
        near = cosine * first + (1 - cosine**2) ** 0.5 * other
        distances = [
            np.bitwise_count(signature_of(first) ^ signature_of(v)).sum() for v in (near, other)
        ]
        assert distances[0] <= distance_limit(cosine) < distances[1]


def test_the_least_recently_written_entry_is_evicted_and_a_deletion_frees_its_row():
    index = SignatureIndex(3)
    for number in (1, 2, 3, 1, 4):
        index.apply(record(number).tobytes())
    assert sorted(search(index)) == [1, 3, 4]
    index.apply(record(4, written_s=0).tobytes())
    assert sorted(search(index)) == [1, 3]
    index.apply(record(5).tobytes())
    assert sorted(search(index)) == [1, 3, 5]


def test_a_search_filters_by_scope_and_age_and_prefers_its_key():
    index = SignatureIndex(200)
    for number in range(100):
        index.apply(record(number, key=number, written_s=10).tobytes())
    index.apply(record(100, key=70, scope=1, written_s=10).tobytes())
    index.apply(record(101, key=70, written_s=4).tobytes())
    assert search(index, since_s=5, key=70) == [70, 0]
