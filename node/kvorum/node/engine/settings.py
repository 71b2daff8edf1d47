"""Engine settings and their validation. Importing this module does not load NumPy."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final

from kvorum.core import tuning
from kvorum.core.errors import InvalidArgumentError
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
        pinned_bytes_max: memory that pins may hold; 0 for half of the arena.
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
    """

    capacity_bytes: int
    read_buffer_bytes: int = 0
    eviction: str = DEFAULT_EVICTION
    staged_bytes_max: int = 0
    staged_ttl_ms: int = 30_000
    pinned_bytes_max: int = 0
    unpins_max: int = 32_768
    index_bytes_max: int = 0
    open_reads_max: int = 131_072
    history_blocks_max: int = 65_536
    tombstones_max: int = 65_536
    tombstone_ttl_ms: int = 86_400_000
    clock_ahead_ms_max: int = AHEAD_MS_MAX
    evictions_max: int = 8_192
    tick_items_max: int = 1_024

    def __post_init__(self) -> None:
        self.validate()
        # With these defaults, pins and staged writes together cannot exceed the arena.
        half = max(self.capacity_bytes // 2, PAGE_BYTES)
        self._derive("staged_bytes_max", half)
        self._derive("pinned_bytes_max", half)
        self._derive("index_bytes_max", default_index_bytes(self.capacity_bytes))

    def validate(self) -> None:
        """Raise `InvalidArgumentError` naming the first invalid setting and its limit."""
        for field in fields(self):
            value = getattr(self, field.name)
            if field.type == "int" and (type(value) is not int or value < 0):
                raise _invalid(field.name, value, "a non-negative integer")
        if self.capacity_bytes == 0 or self.capacity_bytes % PAGE_BYTES:
            raise _invalid(
                "capacity_bytes", self.capacity_bytes, f"a positive multiple of {PAGE_BYTES}"
            )
        if self.eviction not in EVICTIONS:
            raise _invalid("eviction", self.eviction, "one of " + ", ".join(sorted(EVICTIONS)))
        for name in ("staged_bytes_max", "pinned_bytes_max"):
            if getattr(self, name) > self.capacity_bytes:
                raise _invalid(name, getattr(self, name), "capacity_bytes")
        for name in ("staged_ttl_ms", "open_reads_max", "evictions_max", "tick_items_max"):
            if getattr(self, name) == 0:
                raise _invalid(name, 0, "a positive integer")

    def _derive(self, name: str, value: int) -> None:
        if getattr(self, name) == 0:
            object.__setattr__(self, name, value)


def _invalid(name: str, value: object, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"invalid {name}: {value!r}", field=f"engine.{name}", limit=limit)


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
