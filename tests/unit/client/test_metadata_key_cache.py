"""`KeyCache`: caches recently hashed chains in bounded memory and is thread-safe."""

from __future__ import annotations

import threading

from kvorum.client import metadata
from kvorum.client.metadata import KEY_CACHE_BYTES_MAX, KEY_CACHE_ENTRY_BYTES_MAX, KeyCache
from kvorum.core.keys import Chain


def chain(blocks: int) -> Chain:
    return Chain(bytes(64), (bytes(64),) * blocks, 16, 16 * blocks)


def ids(number: int, blocks: int = 1) -> bytes:
    return number.to_bytes(64 * blocks, "little")


def test_get_returns_the_cached_chain() -> None:
    cache, one = KeyCache(), chain(1)
    cache.put(ids(1), one)
    assert cache.get(ids(1)) is one
    assert cache.get(ids(2)) is None


def test_oversized_prompt_is_not_cached() -> None:
    cache = KeyCache()
    cache.put(bytes(KEY_CACHE_ENTRY_BYTES_MAX + 4), chain(1))
    assert not cache
    cache.put(bytes(KEY_CACHE_ENTRY_BYTES_MAX), chain(1))
    assert len(cache) == 1


def test_oldest_entries_are_evicted_at_the_byte_limit() -> None:
    cache, count = KeyCache(), 6_000
    for number in range(count):
        cache.put(ids(number, 4), chain(4))
        cache.put(ids(number, 4), chain(4))  # a duplicate uses no memory
    assert sum(64 * 4 + 64 * len(one.keys) for one in cache.values()) <= KEY_CACHE_BYTES_MAX
    assert list(cache) == [ids(number, 4) for number in range(count - len(cache), count)]
    assert len(cache) > 1_000


def test_byte_count_is_exact_under_concurrent_puts() -> None:
    cache = KeyCache()

    def fill(begin: int) -> None:
        for number in range(begin, begin + 3_000):
            cache.put(ids(number % 4_000, 8), chain(8))

    threads = [threading.Thread(target=fill, args=(1_000 * at,)) for at in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    weight = sum(metadata._entry_bytes(key, one) for key, one in cache.items())
    assert weight == cache._bytes <= KEY_CACHE_BYTES_MAX
