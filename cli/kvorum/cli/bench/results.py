"""What was measured: one sample a round, medians over rounds, rows for people and scripts.

Cells of the table: how large a block, how many a call, how many clients, checked or not.
"""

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

CLIENTS_MAX: Final = 2
SOURCE_BYTES: Final = 64 * MIB
"""What each client puts, and gets again, in one round of one cell, at most."""
CALLS_MAX: Final = 128
LOOKUPS: Final = 1_000
_QUICK: Final = 4


SHAPES: Final = ((64 * KIB, 1), (64 * KIB, 256), (MIB, 1), (4 * MIB, 1), (16 * MIB, 1))
"""Block sizes in bytes, and blocks of a call, as measured."""
SIZES: Final = tuple(sorted({size for size, _ in SHAPES}))


class Op(enum.StrEnum):
    """What is measured."""

    GET = "get"
    PUT = "put"
    LOOKUP = "lookup"


class Load(enum.StrEnum):
    """What else goes on meanwhile."""

    NONE = "none"
    BULK = "bulk"
    CONTROL = "control"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """Blocks of one size, moved so many in a call by so many clients at once.

    Attributes:
        size_bytes: bytes of each block.
        count: blocks of one call.
        clients: clients at once, each with keys of its own.
        crc: whether the reader checks a CRC-32C, which the writer computed.
        quick: whether a quarter of the calls will do.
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
        """Calls of each client in one round, each of other blocks."""
        calls = min(SOURCE_BYTES // self.call_bytes, CALLS_MAX)
        return max(calls // _QUICK, 2) if self.quick else calls

    @property
    def label(self) -> str:
        """Name for people, such as "64 KiB x 256"."""
        return block_label(self.size_bytes, self.count)

    def to_json(self) -> dict[str, Any]:
        """Return the fields."""
        return asdict(self)


def block_label(size_bytes: int, count: int) -> str:
    """Return how blocks of one call are named for people."""
    unit, name = (MIB, "MiB") if size_bytes >= MIB else (KIB, "KiB")
    size = f"{size_bytes // unit} {name}"
    return f"{size} x {count}" if count > 1 else size


PROBE: Final = Cell(size_bytes=64 * KIB, count=1)
"""What a lookup asks for."""
SATURATION: Final = Cell(size_bytes=16 * MIB, count=1)
"""What the other client moves when a lookup is measured beside a bulk load."""


@dataclass(frozen=True, slots=True)
class RowKey:
    """What a row is about; see `docs/benchmark.md`."""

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


@dataclass(frozen=True, slots=True)
class Sample:
    """One round of one key.

    Attributes:
        gb_s: 10⁹ bytes a second of all clients together; None for lookups.
        p50_us: median of the calls.
        p99_us: 99th percentile of the calls.
        client_cpu_us: what one call took of the clients' CPU.
        server_cpu_us: what it took of the system's own processes.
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
        key, sample = self.key, self.sample
        return {
            "system": key.system,
            "path": key.path,
            "op": key.op.value,
            "size_bytes": key.size_bytes,
            "count": key.count,
            "clients": key.clients,
            "crc": key.crc,
            "load": key.load.value,
            "gb_s": sample.gb_s,
            "p50_us": sample.p50_us,
            "p99_us": sample.p99_us,
            "client_cpu_us": sample.client_cpu_us,
            "server_cpu_us": sample.server_cpu_us,
        }


def sample_of(answers: Sequence[dict[str, Any]], call_bytes: int, server_ns: int = 0) -> Sample:
    """Return the sample of what clients that began together did.

    Args:
        answers: nanoseconds of each call, and when the first began and the last ended, and
            the CPU's, by client.
        call_bytes: bytes of one call; 0 for lookups.
        server_ns: nanoseconds of CPU that the system's processes took meanwhile.
    """
    taken = sorted(ns for answer in answers for ns in answer["taken_ns"])
    seconds = max(a["end_ns"] for a in answers) - min(a["begin_ns"] for a in answers)
    return Sample(
        gb_s=len(taken) * call_bytes / seconds if call_bytes else None,  # bytes a nanosecond
        p50_us=percentile(taken, 0.50) / 1e3,
        p99_us=percentile(taken, 0.99) / 1e3,
        client_cpu_us=sum(answer["cpu_ns"] for answer in answers) / len(taken) / 1e3,
        server_cpu_us=server_ns / len(taken) / 1e3,
    )


def percentile(ordered: Sequence[int], share: float) -> int:
    """Return the smallest value that so large a share of the values does not exceed."""
    return ordered[max(math.ceil(len(ordered) * share) - 1, 0)]


@dataclass(slots=True)
class Samples:
    """All samples, by key."""

    by_key: dict[RowKey, list[Sample]] = field(default_factory=lambda: defaultdict(list))

    def add(self, key: RowKey, sample: Sample) -> None:
        """Keep one more round of a key."""
        self.by_key[key].append(sample)

    def clear(self) -> None:
        """Forget everything: the first round does not count."""
        self.by_key.clear()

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
