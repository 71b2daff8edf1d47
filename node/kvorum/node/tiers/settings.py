"""Settings of the cold and remote tiers."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError, shown

_MIB: Final = 1 << 20
GRANULE_BYTES: Final = 4_096
"""Alignment of records and of direct I/O."""
_SEGMENTS_USUAL_MAX: Final = 2_048
SEGMENTS_MIN: Final = 4
"""Segments that the quota must fit: one active, one being compacted and two retained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSettings:
    """Settings of the cold tier's segment store.

    Attributes:
        directory: location of the segment files, exclusive to one node; created if absent.
        bytes_max: hard limit on the total file size.
        segment_bytes: size at which a file is closed. 0 means 1/16 of `bytes_max`, between 1 and 64
            MiB, or more if that would exceed 2,048 files. A larger block gets its own file.
        index_bytes_max: index size at which a file is closed, which matters for small blocks.
        batch_bytes_max: payload per group commit; capped at `segment_bytes`.
        batch_records_max: records per group commit.
        batch_delay_s: how long a write waits for others to share its `fdatasync`.
        queue_bytes_max: payload that may be queued for writing.
        threads: I/O threads, started on demand; each has a 1 MiB buffer.
        compact_below: live fraction below which a segment is compacted.
        compact_bytes_s: compaction rate in bytes per second; 0 disables compaction.
        is_direct: whether to use `O_DIRECT` where the file system supports it.
    """

    directory: Path
    bytes_max: int
    segment_bytes: int = 0
    index_bytes_max: int = 8 * _MIB
    batch_bytes_max: int = 32 * _MIB
    batch_records_max: int = 256
    batch_delay_s: float = 0.002
    queue_bytes_max: int = 128 * _MIB
    threads: int = 12
    compact_below: float = 0.5
    compact_bytes_s: int = 64 * _MIB
    is_direct: bool = True

    def __post_init__(self) -> None:
        if not self.segment_bytes:
            largest = max(64 * _MIB, self.bytes_max // _SEGMENTS_USUAL_MAX)
            derived = min(max(self.bytes_max // 16, _MIB), largest)
            object.__setattr__(self, "segment_bytes", derived // GRANULE_BYTES * GRANULE_BYTES)
        batch_bytes_max = min(self.batch_bytes_max, self.segment_bytes)
        object.__setattr__(self, "batch_bytes_max", batch_bytes_max)
        self.validate()

    def validate(self) -> None:
        """Raise `InvalidArgumentError` naming the first invalid setting and its limit."""
        for field in fields(self):
            value = getattr(self, field.name)
            if field.type in ("int", "float") and (isinstance(value, bool) or not value >= 0):
                raise invalid_setting(field.name, value, "a non-negative number")
        for name in ("batch_bytes_max", "batch_records_max", "queue_bytes_max", "threads"):
            if not getattr(self, name):
                raise invalid_setting(name, 0, "a positive integer")
        if self.segment_bytes < 16 * GRANULE_BYTES or self.segment_bytes % GRANULE_BYTES:
            limit = f"a multiple of {GRANULE_BYTES}, at least {16 * GRANULE_BYTES}"
            raise invalid_setting("segment_bytes", self.segment_bytes, limit)
        if self.bytes_max < SEGMENTS_MIN * self.segment_bytes:
            raise invalid_setting("bytes_max", self.bytes_max, f"at least {SEGMENTS_MIN} segments")
        if self.compact_below > 0.9:
            raise invalid_setting("compact_below", self.compact_below, "at most 0.9")


@dataclass(frozen=True, slots=True, kw_only=True)
class TieringSettings:
    """Settings of demotion and promotion.

    Attributes:
        demote_bytes_max: payload per demotion round of one drive.
        daily_bytes_max: bytes written to all drives in any 24 hours; 0 for no limit.
        period_s: interval between checks for unwritten blocks.
        reads_max: reads per drive beyond which none is started ahead of its reader.
        read_bytes_max: the same in bytes.
        promote_s_max: how long a read waits for memory and for the drive.
        settle_s_max: how long a delete waits for its tombstones to be synced.
        restore_after_s: delay before cold blocks are restored after startup, so that namespace
            deletions can arrive first.
        drain_s: time spent demoting the blocks that the node's drain has left.
    """

    demote_bytes_max: int = 64 * _MIB
    daily_bytes_max: int = 0
    period_s: float = 0.02
    reads_max: int = 8
    read_bytes_max: int = 48 * _MIB
    promote_s_max: float = 10.0
    settle_s_max: float = 2.0
    restore_after_s: float = 0.0
    drain_s: float = 3.0

    def __post_init__(self) -> None:
        for name in ("drain_s", "restore_after_s"):
            if not 0.0 <= getattr(self, name) <= 120.0:
                raise invalid_setting(name, getattr(self, name), "0 to 120")
        for name in ("demote_bytes_max", "reads_max", "read_bytes_max"):
            if getattr(self, name) < 1:
                raise invalid_setting(name, getattr(self, name), "a positive integer")
        for name in ("period_s", "promote_s_max", "settle_s_max"):
            if not 0.0 < getattr(self, name) <= 60.0:
                raise invalid_setting(name, getattr(self, name), "above 0, to 60")


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteSettings:
    """Settings of the remote tier.

    Attributes:
        call_s_max: timeout of one call, including retries.
        attempts_max: attempts per call.
        backoff_s: delay before the first retry; doubles with each further one.
        queue_bytes_max: payload queued for upload; beyond it the oldest block is skipped.
        deletes_max: queued deletes; on overflow, older remote blocks are never read back.
        recalls_max: queued downloads; further ones are skipped.
        batch_items_max: blocks per batch.
        calls_max: concurrent calls.
        breaker_failures: consecutive failures that open the circuit breaker.
        breaker_s: how long the breaker stays open before a trial call.
    """

    call_s_max: float = 5.0
    attempts_max: int = 3
    backoff_s: float = 0.05
    queue_bytes_max: int = 256 * _MIB
    deletes_max: int = 65_536
    recalls_max: int = 1_024
    batch_items_max: int = 16
    calls_max: int = 8
    breaker_failures: int = 3
    breaker_s: float = 5.0

    def __post_init__(self) -> None:
        for field in fields(self):
            if not getattr(self, field.name) > 0:
                raise invalid_setting(field.name, getattr(self, field.name), "above 0")


def invalid_setting(name: str, value: object, limit: str) -> InvalidArgumentError:
    """Return the error for a tier setting that is out of range."""
    return InvalidArgumentError(
        f"invalid {name}: {shown(value)}", field=f"tiers.{name}", limit=limit
    )
