"""Engine settings and their validation. Importing this module does not load NumPy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.core.config import tuning
from kvorum.core.config.settings import (
    INTEGER,
    check_fields,
    choice,
    require,
    require_order,
    setting,
)
from kvorum.node.engine.clock import AHEAD_MS_MAX

PAGE_BYTES: Final = 4096
"""The arena capacity must be a multiple of this."""
CAPACITY_BYTES_MAX: Final = 1 << 40
"""The largest arena that the allocator can address."""
INDEX_BYTES_MIN: Final = 48 << 20
COPY_INDEX_BYTES: Final = 360
"""What a copy on disk adds to a block's index: its handle, and its entry in the catalog."""
COLD_BYTES_PER_INDEX_BYTE: Final = 2_048
"""A block on disk has about 820 bytes of index, so this covers blocks from 1.6 MiB."""
READ_BUFFER_BYTES_MAX: Final = 256 << 20
DECODE_BUFFER_BYTES_MAX: Final = 128 << 20

DEFAULT_EVICTION: Final = tuning.DEFAULT_EVICTION
EVICTIONS: Final = tuning.EVICTIONS
"""Names of the eviction policies: the keys of `eviction.registry.POLICIES`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineSettings:
    """Limits of one engine.

    Attributes:
        capacity_bytes: size of the arena; a multiple of 4,096.
        read_buffer_bytes: size of the read buffers, which follow the arena; a multiple of 4,096.
        eviction: name of the eviction policy; one of `EVICTIONS`.
        staged_bytes_max: memory for writes that are not visible yet; 0 for half of the arena.
        staged_ttl_ms: how long a committed part waits for the other parts of its block.
        pinned_bytes_max: memory that pins may hold; 0 for half of the arena. See `Retention`.
        copies_only_pins: whether the cold tier is only there to keep the pinned blocks.
        unpins_max: unpins kept in memory; beyond it, peers' older pins in the affected slots are
            ignored.
        index_bytes_max: memory for block metadata; 0 for 1/16 of the arena, but at least 48 MiB.
        open_reads_max: concurrent read grants.
        history_blocks_max: dropped blocks whose miss reason is remembered.
        tombstones_max: tombstones kept in memory; beyond it, older replicated blocks of the
            affected slots are rejected.
        tombstone_ttl_ms: how long tombstones are kept; must exceed the duration of any repair.
        clock_ahead_ms_max: how far a peer's clock may be ahead before its writes are rejected.
        evictions_max: blocks that one event may evict, which bounds its duration.
        tick_items_max: blocks, staged writes, leases and tombstones that one tick may expire, each.
        reuse_bytes_max: reuse distance that is measured even if it exceeds eight arenas.
    """

    capacity_bytes: int
    read_buffer_bytes: int = setting(0, INTEGER, 0)
    eviction: str = choice(DEFAULT_EVICTION, EVICTIONS)
    staged_bytes_max: int = setting(0, INTEGER, 0)
    staged_ttl_ms: int = setting(30_000, INTEGER, 1)
    pinned_bytes_max: int = setting(0, INTEGER, 0)
    copies_only_pins: bool = False
    unpins_max: int = setting(32_768, INTEGER, 0)
    index_bytes_max: int = setting(0, INTEGER, 0)
    open_reads_max: int = setting(131_072, INTEGER, 1)
    history_blocks_max: int = setting(65_536, INTEGER, 0)
    tombstones_max: int = setting(65_536, INTEGER, 0)
    tombstone_ttl_ms: int = setting(86_400_000, INTEGER, 0)
    clock_ahead_ms_max: int = setting(AHEAD_MS_MAX, INTEGER, 0)
    evictions_max: int = setting(8_192, INTEGER, 1)
    tick_items_max: int = setting(1_024, INTEGER, 1)
    reuse_bytes_max: int = setting(0, INTEGER, 0)

    def __post_init__(self) -> None:
        self.validate()
        # With these defaults, pins and staged writes together cannot exceed the arena.
        half = max(self.capacity_bytes // 2, PAGE_BYTES)
        self._derive("staged_bytes_max", half)
        self._derive("pinned_bytes_max", half)
        self._derive("index_bytes_max", default_index_bytes(self.capacity_bytes))

    def validate(self) -> None:
        """Raise `InvalidArgumentError` naming the first invalid setting and its limit."""
        capacity = self.capacity_bytes
        is_pages = type(capacity) is int and capacity > 0 and capacity % PAGE_BYTES == 0
        require(self, "engine.capacity_bytes", is_pages, f"a positive multiple of {PAGE_BYTES}")
        check_fields(self, "engine.")
        require_order(self, "engine.staged_bytes_max", "capacity_bytes")
        require_order(self, "engine.pinned_bytes_max", "capacity_bytes")

    def _derive(self, name: str, value: int) -> None:
        if getattr(self, name) == 0:
            object.__setattr__(self, name, value)


def default_index_bytes(capacity_bytes: int) -> int:
    """Return the default limit on the index of an arena."""
    return max(capacity_bytes // 16, INDEX_BYTES_MIN)


def default_cold_index_bytes(cold_bytes: int, memory_limit_bytes: int = 0) -> int:
    """Return what a cold tier adds to the default limit on the index; 0 means no memory limit."""
    if not cold_bytes:
        return 0
    wanted = max(cold_bytes // COLD_BYTES_PER_INDEX_BYTE, INDEX_BYTES_MIN)
    return min(wanted, memory_limit_bytes // 4) if memory_limit_bytes else wanted


def default_read_buffer_bytes(capacity_bytes: int) -> int:
    """Return the size of the read buffers of a node that has a cold tier and such an arena."""
    return min(READ_BUFFER_BYTES_MAX, capacity_bytes // 2 // PAGE_BYTES * PAGE_BYTES)


def default_decode_buffer_bytes(capacity_bytes: int) -> int:
    """Return the size of the read buffers without a cold tier. Only compressed blocks use them."""
    return min(DECODE_BUFFER_BYTES_MAX, capacity_bytes // 8 // PAGE_BYTES * PAGE_BYTES)
