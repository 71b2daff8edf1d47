"""What a lookup reports about each block, packed as on the wire; see docs/reference/wire.md.

The engine writes these records and the client reads them, and no layer in between unpacks them.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

STATE: Final = struct.Struct("<BxHIQQ")
"""A `MissReason` or 0, the shard that owns the slot, parts, bytes of all parts, and the group."""
STATE_BYTES: Final = STATE.size
MISS_REASONS: Final = slice(None, None, STATE_BYTES)
"""Selects one byte of each state: its `MissReason`, or 0 if the block is present."""
COLD_FLAGS: Final = slice(1, None, STATE_BYTES)
"""Selects the byte that `STATE` skips: 1 if the block is only in the cold tier, or else 0."""
_SHARD_OFFSET: Final = 2


def pack_missing(shard: int, reasons: bytes) -> bytes:
    """Return the states of missing blocks, given one `MissReason` for each."""
    states = bytearray(STATE.pack(0, shard, 0, 0, 0)) * len(reasons)
    states[MISS_REASONS] = reasons
    return bytes(states)


def count_present(states: bytes) -> int:
    """Return the number of blocks before the first miss."""
    reasons = states[MISS_REASONS]
    return len(reasons) - len(reasons.lstrip(b"\0"))


def with_cold_flags(states: bytes, flags: bytes) -> bytes:
    """Return the states with these `COLD_FLAGS`, one for each block."""
    changed = bytearray(states)
    changed[COLD_FLAGS] = flags
    return bytes(changed)


def with_shards(states: bytes, shards: Sequence[int]) -> bytes:
    """Return the states with each block's shard replaced."""
    changed, packed = bytearray(states), struct.pack(f"<{len(shards)}H", *shards)
    changed[_SHARD_OFFSET::STATE_BYTES] = packed[::2]
    changed[_SHARD_OFFSET + 1 :: STATE_BYTES] = packed[1::2]
    return bytes(changed)
