"""Chains: what was hashed lately is at hand, in bounded memory, from any thread."""

from __future__ import annotations

import threading

from kvorum.client.cluster import metadata
from kvorum.client.cluster.metadata import KEY_CACHE_BYTES_MAX, KEY_CACHE_ENTRY_BYTES_MAX, KeyCache
from kvorum.core.keys import Chain


def chain(blocks: int) -> Chain:
    return Chain(bytes(64), (bytes(64),) * blocks, 16, 16 * blocks)


def ids(number: int, blocks: int = 1) -> bytes:
    return number.to_bytes(64 * blocks, "little")


def test_what_was_kept_is_found() -> None:
    kept, one = KeyCache(), chain(1)
    kept.put(ids(1), one)
    assert kept.get(ids(1)) is one
    assert kept.get(ids(2)) is None


def test_a_long_prompt_is_not_kept() -> None:
    kept = KeyCache()
    kept.put(bytes(KEY_CACHE_ENTRY_BYTES_MAX + 4), chain(1))
    assert not kept
    kept.put(bytes(KEY_CACHE_ENTRY_BYTES_MAX), chain(1))
    assert len(kept) == 1


def test_the_oldest_go_first_and_memory_is_bounded() -> None:
    kept, count = KeyCache(), 6_000
    for number in range(count):
        kept.put(ids(number, 4), chain(4))
        kept.put(ids(number, 4), chain(4))  # which takes no room
    assert sum(64 * 4 + 64 * len(one.keys) for one in kept.values()) <= KEY_CACHE_BYTES_MAX
    assert list(kept) == [ids(number, 4) for number in range(count - len(kept), count)]
    assert len(kept) > 1_000


def test_threads_do_not_lose_count() -> None:
    kept = KeyCache()

    def fill(begin: int) -> None:
        for number in range(begin, begin + 3_000):
            kept.put(ids(number % 4_000, 8), chain(8))

    threads = [threading.Thread(target=fill, args=(1_000 * at,)) for at in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    weight = sum(metadata._entry_bytes(key, one) for key, one in kept.items())
    assert weight == kept._bytes <= KEY_CACHE_BYTES_MAX
