"""Settings of the cold and remote tiers."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum.core.config.settings import (
    DURATION,
    INTEGER,
    NUMBER,
    SIZE,
    SIZE_PER_S,
    check_fields,
    require,
    setting,
)

_MIB: Final = 1 << 20
GRANULE_BYTES: Final = 4_096
"""Alignment of records and of direct I/O."""
DRIVE_BYTES_MIN: Final = 4 * _MIB
DRIVE_THREADS: Final = 12
"""I/O threads per drive, started on demand; each has a 1 MiB buffer."""
WRITE_BYTES: Final = 32 * _MIB
"""Payload after which a batch issues a write. The slowest usable drive does not seem hung in it."""
_BATCH_BYTES_MAX: Final = 288 * _MIB
"""Fits the largest demotion round with its headers."""
_SEGMENTS_USUAL_MAX: Final = 2_048
SEGMENTS_MIN: Final = 4
"""Segments that the quota must fit: one active, one being compacted and two retained."""
_BALLAST_BYTES_MAX: Final = 16 * _MIB
"""A million tombstones, or the first one of every file."""
_CODING_THREADS_MAX: Final = 4
"""A frame takes the GIL several times, so more threads would delay the event loop."""


def encoding_threads(cpus: float) -> int:
    """Return how many threads of a node compress blocks: they take up to half of its CPUs."""
    return min(max(int(cpus / 2), 1), _CODING_THREADS_MAX)


def decoding_threads(cpus: float) -> int:
    """Return how many decode blocks. Engines wait for those, so they may take all CPUs."""
    return min(max(int(cpus), 1), _CODING_THREADS_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSettings:
    """Settings of the cold tier's segment store.

    Attributes:
        directory: location of the segment files, exclusive to one node; created if absent.
        bytes_max: hard limit on the space that the files occupy.
        segment_bytes: size at which a file is closed. 0 means 1/16 of `bytes_max`, between 1 and 64
            MiB, or more if that would exceed 2,048 files. A larger block gets its own file.
        index_bytes_max: index size at which a file is closed, which matters for small blocks.
        batch_bytes_max: payload per group commit; capped at `segment_bytes`. 0 means a third of
            that, between 32 and 288 MiB, because a batch that does not fit closes the file.
        batch_records_max: records per group commit.
        batch_delay_s: how long a write waits for others to share its `fdatasync`.
        queue_bytes_max: payload that may be queued for writing.
        compact_below: live fraction below which a segment is compacted.
        compact_bytes_s: compaction rate in bytes per second; 0 disables compaction.
        is_direct: whether to use `O_DIRECT` where the file system supports it.
    """

    directory: Path
    bytes_max: int
    segment_bytes: int = setting(0, SIZE, 0)
    index_bytes_max: int = setting(8 * _MIB, SIZE, 0)
    batch_bytes_max: int = setting(0, SIZE, 0)
    batch_records_max: int = setting(256, INTEGER, 1)
    batch_delay_s: float = setting(0.002, DURATION, 0)
    queue_bytes_max: int = setting(512 * _MIB, SIZE, above=0)
    compact_below: float = setting(0.5, NUMBER, 0, 0.9)
    compact_bytes_s: int = setting(64 * _MIB, SIZE_PER_S, 0)
    is_direct: bool = True

    def __post_init__(self) -> None:
        if not self.segment_bytes:
            largest = max(64 * _MIB, self.bytes_max // _SEGMENTS_USUAL_MAX)
            derived = min(max(self.bytes_max // 16, _MIB), largest)
            object.__setattr__(self, "segment_bytes", derived // GRANULE_BYTES * GRANULE_BYTES)
        usual_bytes = min(max(self.segment_bytes // 3, WRITE_BYTES), _BATCH_BYTES_MAX)
        batch_bytes_max = min(self.batch_bytes_max or usual_bytes, self.segment_bytes)
        object.__setattr__(self, "batch_bytes_max", batch_bytes_max)
        self.validate()

    @property
    def ballast_bytes(self) -> int:
        """The part of `bytes_max` that is set aside for tombstones: twice what they can take."""
        return min(self.bytes_max // 128, _BALLAST_BYTES_MAX)

    def validate(self) -> None:
        """Raise `InvalidArgumentError` naming the first invalid setting and its limit."""
        check_fields(self, "tiers.")
        smallest = 16 * GRANULE_BYTES
        is_aligned = self.segment_bytes >= smallest and self.segment_bytes % GRANULE_BYTES == 0
        limit = f"a multiple of {GRANULE_BYTES}, at least {smallest}"
        require(self, "tiers.segment_bytes", is_aligned, limit)
        has_room = self.bytes_max >= SEGMENTS_MIN * self.segment_bytes
        require(self, "tiers.bytes_max", has_room, f"at least {SEGMENTS_MIN} segments")


@dataclass(frozen=True, slots=True, kw_only=True)
class TieringSettings:
    """Settings of demotion and promotion.

    Attributes:
        demote_bytes_max: payload per demotion round of one drive. A slow drive takes less.
        daily_bytes_max: bytes written to all drives in any 24 hours; 0 for no limit.
        only_pins: whether only pinned blocks have a copy, which is then never evicted.
        period_s: shortest interval between checks for unwritten blocks.
        reads_max: reads per drive beyond which none is started ahead of its reader.
        read_bytes_max: the same in bytes.
        promote_s_max: how long a read waits for memory and for the drive.
        settle_s_max: how long a delete waits to be durable; half of it for the drives.
        drain_s: time spent demoting the blocks that the node's drain has left.
    """

    demote_bytes_max: int = setting(256 * _MIB, SIZE, 1)
    daily_bytes_max: int = 0
    only_pins: bool = False
    period_s: float = setting(0.02, DURATION, above=0, high=60)
    reads_max: int = setting(8, INTEGER, 1)
    read_bytes_max: int = setting(48 * _MIB, SIZE, 1)
    promote_s_max: float = setting(10.0, DURATION, above=0, high=60)
    settle_s_max: float = setting(2.0, DURATION, above=0, high=60)
    drain_s: float = setting(3.0, DURATION, 0, 120)

    def __post_init__(self) -> None:
        check_fields(self, "tiers.")


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteSettings:
    """Settings of the remote tier.

    Attributes:
        call_s_max: timeout of one call, including retries.
        attempts_max: attempts per call.
        backoff_s: delay before the first retry; doubles with each further one.
        queue_bytes_max: payload queued for upload; beyond it the oldest block is skipped.
        deletes_max: queued deletes; on overflow, the namespace with the most is purged instead.
        recalls_max: queued downloads; further ones are skipped.
        batch_items_max: blocks per batch.
        calls_max: concurrent calls.
        breaker_failures: consecutive failures that open the circuit breaker.
        breaker_s: how long the breaker stays open before a trial call.
    """

    call_s_max: float = setting(5.0, DURATION, above=0)
    attempts_max: int = setting(3, INTEGER, 1)
    backoff_s: float = setting(0.05, DURATION, above=0)
    queue_bytes_max: int = setting(256 * _MIB, SIZE, above=0)
    deletes_max: int = setting(65_536, INTEGER, 1)
    recalls_max: int = setting(1_024, INTEGER, 1)
    batch_items_max: int = setting(16, INTEGER, 1)
    calls_max: int = setting(8, INTEGER, 1)
    breaker_failures: int = setting(3, INTEGER, 1)
    breaker_s: float = setting(5.0, DURATION, above=0)

    def __post_init__(self) -> None:
        check_fields(self, "tiers.")
