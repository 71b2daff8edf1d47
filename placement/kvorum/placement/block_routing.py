"""Maps a prompt's blocks to shards; shared by the gRPC service and the bulk plane."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvorum.core.keys import slot_of


def block_shards(
    keys: Sequence[bytes], segment_blocks: int, shard_of: Callable[[int], int]
) -> list[int]:
    """Return each block's shard, which is that of the first block in its segment.

    Args:
        keys: the prompt's block keys, starting at its first block.
        segment_blocks: blocks per segment.
        shard_of: maps a slot to its owner.
    """
    shards: list[int] = []
    for head in keys[::segment_blocks]:
        shards += [shard_of(slot_of(head))] * segment_blocks
    return shards[: len(keys)]
