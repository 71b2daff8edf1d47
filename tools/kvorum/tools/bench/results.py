"""Benchmark cells (workload shapes), per-round samples, and their medians."""

from __future__ import annotations

import enum
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

KIB: Final = 1 << 10
MIB: Final = 1 << 20

CLIENTS_MAX: Final = 16
CLIENTS_DEFAULT: Final = (1, 2)
SOURCE_BYTES: Final = 64 * MIB
"""The most that one client puts and gets in one round of one cell."""
TARGET_BYTES: Final = 16 * MIB
"""The largest call, except for whole prompts."""
PROMPT_BYTES_MAX: Final = 256 * MIB
CALLS_MAX: Final = 128
LOOKUPS: Final = 1_000
_QUICK: Final = 4


SHAPES: Final = ((64 * KIB, 1), (64 * KIB, 256), (MIB, 1), (4 * MIB, 1), (16 * MIB, 1))
"""The measured block sizes and blocks per call."""
SIZES: Final = tuple(sorted({size for size, _ in SHAPES}))


class Op(enum.StrEnum):
    """The measured operation."""

    GET = "get"
    PUT = "put"
    PUT_FULL = "put_full"
    """A put into a full arena, which has to evict."""
    LOOKUP = "lookup"


class Load(enum.StrEnum):
    """The background load."""

    NONE = "none"
    BULK = "bulk"
    CONTROL = "control"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """One workload shape.

    Attributes:
        size_bytes: size of each block.
        count: blocks per call.
        clients: concurrent clients, each with its own keys.
        crc: whether the reader verifies the writer's CRC-32C.
        quick: whether to make a quarter of the calls.
    """

    size_bytes: int
    count: int
    clients: int = 1
    crc: bool = True
    quick: bool = False

    @property
    def call_bytes(self) -> int:
        """Bytes of one call."""
        return self.size_bytes * self.count

    @property
    def calls(self) -> int:
        """Calls per client and round, each with different blocks."""
        if self.call_bytes > TARGET_BYTES:
            return 1
        calls = min(SOURCE_BYTES // self.call_bytes, CALLS_MAX)
        calls = min(calls, 2 * calls // self.clients)  # many clients share the calls of two
        return max(calls // _QUICK if self.quick else calls, 2)

    @property
    def label(self) -> str:
        """Display name, such as "64 KiB x 256"."""
        return block_label(self.size_bytes, self.count)

    def to_json(self) -> dict[str, Any]:
        """Return the fields."""
        return asdict(self)


def block_label(size_bytes: int, count: int) -> str:
    """Return the display name of a call's shape."""
    unit, name = (MIB, "MiB") if size_bytes >= MIB else (KIB, "KiB")
    size = f"{size_bytes // unit} {name}"
    return f"{size} x {count}" if count > 1 else size


PROBE: Final = Cell(size_bytes=64 * KIB, count=1)
"""The shape that lookups are measured with."""
SATURATION: Final = Cell(size_bytes=16 * MIB, count=1)
"""The shape of the bulk load beside a lookup."""


@dataclass(frozen=True, slots=True)
class RowKey:
    """Identifies a result row."""

    system: str
    path: str
    op: Op
    size_bytes: int
    count: int
    clients: int
    crc: bool
    load: Load = Load.NONE

    @property
    def subject(self) -> str:
        """System and path."""
        return f"{self.system} {self.path}"

    @property
    def label(self) -> str:
        """Display name of the cell, such as "tcp get 1 MiB"."""
        name = f"{self.path} {self.op} {block_label(self.size_bytes, self.count)}"
        return name if self.clients == 1 else f"{name}, {self.clients} clients"


@dataclass(frozen=True, slots=True)
class Sample:
    """One round of one row.

    Attributes:
        gb_s: 10⁹ bytes per second of all clients together; None for lookups.
        p50_us: median call latency.
        p99_us: 99th percentile call latency.
        client_cpu_us: client CPU time per call.
        server_cpu_us: server CPU time per call.
    """

    gb_s: float | None
    p50_us: float
    p99_us: float
    client_cpu_us: float = 0.0
    server_cpu_us: float = 0.0


@dataclass(frozen=True, slots=True)
class ResultRow:
    """Medians over the rounds of one key."""

    key: RowKey
    sample: Sample
    rounds: int

    def to_json(self) -> dict[str, Any]:
        """Return the row as documented."""
        return {**asdict(self.key), **asdict(self.sample)}


def sample_of(answers: Sequence[dict[str, Any]], call_bytes: int, server_ns: int = 0) -> Sample:
    """Combine the timings of concurrent workers into a sample; `call_bytes` is 0 for lookups."""
    taken = sorted(ns for answer in answers for ns in answer["taken_ns"])
    seconds = max(a["end_ns"] for a in answers) - min(a["begin_ns"] for a in answers)
    return Sample(
        gb_s=len(taken) * call_bytes / seconds if call_bytes else None,  # bytes per nanosecond
        p50_us=percentile(taken, 0.50) / 1e3,
        p99_us=percentile(taken, 0.99) / 1e3,
        client_cpu_us=sum(answer["cpu_ns"] for answer in answers) / len(taken) / 1e3,
        server_cpu_us=server_ns / len(taken) / 1e3,
    )


def percentile(ordered: Sequence[int], share: float) -> int:
    """Return the nearest-rank percentile of sorted values."""
    return ordered[max(math.ceil(len(ordered) * share) - 1, 0)]


@dataclass(slots=True)
class Samples:
    """All samples, by key."""

    by_key: dict[RowKey, list[Sample]] = field(default_factory=lambda: defaultdict(list))

    def add(self, key: RowKey, sample: Sample) -> None:
        """Keep one more round of a key."""
        self.by_key[key].append(sample)

    def drop(self, system: str, path: str) -> None:
        """Forget a subject."""
        for key in [key for key in self.by_key if (key.system, key.path) == (system, path)]:
            del self.by_key[key]

    def rows(self) -> list[ResultRow]:
        """Return the medians."""
        return [ResultRow(key, _median(taken), len(taken)) for key, taken in self.by_key.items()]


def _median(samples: Sequence[Sample]) -> Sample:
    rates = [sample.gb_s for sample in samples if sample.gb_s is not None]
    return Sample(
        statistics.median(rates) if rates else None,
        statistics.median(sample.p50_us for sample in samples),
        statistics.median(sample.p99_us for sample in samples),
        statistics.median(sample.client_cpu_us for sample in samples),
        statistics.median(sample.server_cpu_us for sample in samples),
    )
