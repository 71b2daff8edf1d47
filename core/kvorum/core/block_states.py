"""What a lookup reports about each block, packed as on the wire; see docs/reference/wire.md.

The engine writes these records and the client reads them, and no layer in between unpacks them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from itertools import repeat
from typing import Final

STATE: Final = struct.Struct("<BxHIQQ")
"""A `MissReason` or 0, the shard that owns the slot, parts, bytes of all parts, and the group."""
STATE_BYTES: Final = STATE.size
MISS_REASONS: Final = slice(None, None, STATE_BYTES)
"""Selects one byte of each state: its `MissReason`, or 0 if the block is present."""


def pack_present(shard: int, parts: int, sizes: Iterable[int], groups: Iterable[int]) -> bytes:
    """Return the states of present blocks."""
    return b"".join(map(STATE.pack, repeat(0), repeat(shard), repeat(parts), sizes, groups))


def pack_missing(shard: int, reasons: bytes) -> bytes:
    """Return the states of missing blocks, given one `MissReason` for each."""
    states = bytearray(STATE.pack(0, shard, 0, 0, 0)) * len(reasons)
    states[MISS_REASONS] = reasons
    return bytes(states)


def count_present(states: bytes) -> int:
    """Return the number of blocks before the first miss."""
    reasons = states[MISS_REASONS]
    return len(reasons) - len(reasons.lstrip(b"\0"))


def with_shards(states: bytes, shards: Iterable[int], segment_blocks: int) -> bytes:
    """Return the states with the shard of each segment replaced."""
    changed, step = bytearray(states), segment_blocks * STATE_BYTES
    words = memoryview(changed).cast("H")
    for begin, shard in zip(range(0, len(states), step), shards, strict=True):
        column = words[begin // 2 + 1 : (begin + step) // 2 : STATE_BYTES // 2]
        column[:] = memoryview(struct.pack("<H", shard) * len(column)).cast("H")
    return bytes(changed)
