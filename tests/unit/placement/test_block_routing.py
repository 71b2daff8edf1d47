"""Blocks of one segment are owned by the shard of its first block's slot."""

from __future__ import annotations

from kvorum.core import limits
from kvorum.placement.block_routing import block_shards

SHARDS = [slot % 5 for slot in range(limits.SLOTS)].__getitem__


def key(slot: int) -> bytes:
    return bytes((slot >> 6, slot << 2 & 0xFF)) + bytes(62)


def test_segment_is_routed_by_its_first_block() -> None:
    keys = [key(slot) for slot in (7, 1, 2, 13, 4, 6, 5)]
    assert block_shards(keys, 3, SHARDS) == [2, 2, 2, 3, 3, 3, 0]
    assert block_shards(keys, 16, SHARDS) == [2] * 7
    assert block_shards([], 16, SHARDS) == []
