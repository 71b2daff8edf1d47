"""Ownership: which shard owns the blocks of a prompt, on every way into the node."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvorum.core.keys import slot_of


def block_shards(
    keys: Sequence[bytes], segment_blocks: int, shard_of: Callable[[int], int]
) -> list[int]:
    """Return the shard of each block of a prompt: that of its segment's first block.

    Args:
        keys: the keys of the prompt's blocks, from the first.
        segment_blocks: blocks of one segment.
        shard_of: the shard that owns a slot.
    """
    heads = [shard_of(slot_of(key)) for key in keys[::segment_blocks]]
    if len(heads) == 1:
        return heads * len(keys)
    return [heads[index // segment_blocks] for index in range(len(keys))]
