"""`KeyCache`: hashes a known prefix only once, in bounded memory, and is thread-safe."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from kvorum.client.types import metadata
from kvorum.client.types.metadata import KeyCache
from kvorum.core.extras import KeyExtras, MediaHash
from kvorum.core.keys import chain_of, hash_blocks
from tests.unit.client.types.test_metadata import meta

ROOT = bytes(64)
BLOCK_TOKENS = 128


@pytest.fixture
def hashed(monkeypatch) -> list[int]:
    """The number of blocks of each segment that the cache hashes."""
    counts = []

    def counting(*args):
        keys = hash_blocks(*args)
        counts.append(len(keys))
        return keys

    monkeypatch.setattr(metadata, "hash_blocks", counting)
    return counts


def ids(tokens: int, seed: int = 0) -> bytes:
    return np.arange(seed, seed + tokens, dtype="<u4").tobytes()


def check(cache: KeyCache, packed: bytes, extras: KeyExtras | None = None) -> None:
    cached = chain_of(ROOT, BLOCK_TOKENS, packed, extras, cache.hash_segment)
    assert cached == chain_of(ROOT, BLOCK_TOKENS, packed, extras)


@pytest.mark.parametrize("extras", [None, KeyExtras("salt", media=[MediaHash(5_000, 9, "image")])])
def test_a_growing_conversation_hashes_only_from_its_last_segment_on(hashed, extras) -> None:
    cache = KeyCache()
    check(cache, ids(130_000), extras)
    hashed.clear()
    check(cache, ids(130_001), extras)
    assert hashed == []
    check(cache, ids(131_200), extras)
    assert hashed == [16, 1]


def test_other_extras_share_only_the_segments_before_them(hashed) -> None:
    cache = KeyCache()
    for digest in ("first", "second"):
        hashed.clear()
        check(cache, ids(8_192), KeyExtras(media=[MediaHash(5_000, 9, digest)]))
    assert hashed == [16, 16]
    check(cache, ids(8_192), KeyExtras("salt"))
    assert len(hashed) == 6


def test_segments_with_the_same_checksum_get_their_own_keys(monkeypatch) -> None:
    monkeypatch.setattr(metadata, "crc32c", lambda _: 0)
    cache = KeyCache()
    for seed in (0, 1, 0, 1):
        check(cache, ids(256, seed))


def test_the_oldest_entries_are_evicted_at_the_byte_limit(hashed, monkeypatch) -> None:
    monkeypatch.setattr(metadata, "KEY_CACHE_BYTES_MAX", 100_000)
    cache = KeyCache()
    for seed in (*range(20), 19, 12):
        check(cache, ids(2_048, seed))
    assert len(hashed) == 20
    check(cache, ids(2_048, 0))
    assert len(hashed) == 21


def test_byte_count_is_exact_under_concurrent_use(monkeypatch) -> None:
    monkeypatch.setattr(metadata, "KEY_CACHE_BYTES_MAX", 1 << 20)
    cache = KeyCache()

    def fill(begin: int) -> None:
        for seed in range(begin, begin + 1_500):
            cache.hash_segment(ROOT, ids(BLOCK_TOKENS, seed % 2_000), 4 * BLOCK_TOKENS, ())

    threads = [threading.Thread(target=fill, args=(500 * at,)) for at in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [name for _, name, _ in cache._order] == list(cache._segments)
    assert sum(size for _, _, size in cache._order) == cache._bytes <= 1 << 20


def test_short_prompts_share_the_byte_limit(monkeypatch) -> None:
    monkeypatch.setattr(metadata, "KEY_CACHE_BYTES_MAX", 100_000)
    seen = meta("a")
    prompts = [np.full(1_024, token, np.uint32) for token in range(100)]
    chains = list(map(seen.chain, prompts))
    assert seen.chain(prompts[-1]) is chains[-1]
    assert 10 < len(seen.key_cache.chains) < 25
