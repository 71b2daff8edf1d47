"""The performance targets that `kvorum bench --check` evaluates."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from kvorum.cli.bench.results import KIB, MIB, PROBE, Load, Op, ResultRow, RowKey, block_label

Shape = tuple[int, int]

TRANSFERS: Final[tuple[Shape, ...]] = ((MIB, 1), (4 * MIB, 1), (16 * MIB, 1), (64 * KIB, 256))
"""The call shapes that targets apply to, with one client and verified reads."""
LARGE: Final[tuple[Shape, ...]] = ((4 * MIB, 1), (16 * MIB, 1))
_BOTH: Final = (Op.GET, Op.PUT)
_LIMIT_RATIO: Final = 0.9
"""The raw socket is a limit, so a system may exceed it only by noise."""


@dataclass(frozen=True, slots=True)
class TargetResult:
    """The result for one target.

    Attributes:
        name: the measured quantity.
        wanted: the bound, as text.
        measured: its value; None if a required row is missing.
        holds: whether the target was met; False if not measured, None if the other system is
            absent.
        worst: the deciding cell; empty for means.
        against: the system that Kvorum is compared with, if any.
    """

    name: str
    wanted: str
    measured: float | None
    holds: bool | None
    worst: str = ""
    against: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the fields."""
        return asdict(self)


class Rates:
    """The rows of one run, indexed by key."""

    def __init__(self, rows: Iterable[ResultRow]) -> None:
        self._rows = {row.key: row for row in rows}

    def rate(
        self, system: str, path: str, op: Op, shape: Shape, *, crc: bool = True
    ) -> float | None:
        """Return GB/s of one client; None if it was not measured."""
        row = self._rows.get(RowKey(system, path, op, *shape, 1, crc))
        return row.sample.gb_s if row else None

    def lookup(self, system: str, path: str, load: Load = Load.NONE) -> ResultRow | None:
        """Return the row of one client's lookups."""
        return self._rows.get(
            RowKey(system, path, Op.LOOKUP, PROBE.size_bytes, PROBE.count, 1, PROBE.crc, load)
        )

    def ratios(
        self,
        path: str,
        other: tuple[str, str],
        cells: Iterable[tuple[Op, Shape]],
        *,
        crc: bool = True,
        other_crc: bool = True,
    ) -> dict[str, float | None]:
        """Return Kvorum's rate over another's for each cell, by the cell's name."""
        result: dict[str, float | None] = {}
        for op, shape in cells:
            own = self.rate("kvorum", path, op, shape, crc=crc)
            others = self.rate(*other, op, shape, crc=other_crc)
            result[f"{op} {block_label(*shape)}"] = own / others if own and others else None
        return result

    def limit_ratios(self, path: str, cells: Iterable[tuple[Op, Shape]]) -> dict[str, float | None]:
        """Return the raw socket's rate over the fastest system's for each cell."""
        systems = {key.system for key in self._rows} - {"socket"}
        result: dict[str, float | None] = {}
        for op, shape in cells:
            limit = self.rate("socket", path, op, shape)
            best = max((self.rate(system, path, op, shape) or 0.0 for system in systems), default=0)
            result[f"{op} {block_label(*shape)}"] = limit / best if limit and best else None
        return result


def check_targets(rows: Sequence[ResultRow], absent: Collection[str] = ()) -> list[TargetResult]:
    """Evaluate every target; those that compare with an `absent` system stay undecided."""
    return [
        replace(verdict, holds=None) if verdict.against in absent else verdict
        for verdict in _verdicts(rows)
    ]


def _verdicts(rows: Sequence[ResultRow]) -> list[TargetResult]:
    rates = Rates(rows)
    all_cells = [(op, shape) for op in _BOTH for shape in TRANSFERS]
    gets = [(Op.GET, shape) for shape in TRANSFERS]
    large = [(op, shape) for op in _BOTH for shape in LARGE]
    redis, mooncake = ("redis", "tcp"), ("mooncake", "tcp")
    against_redis = rates.ratios("tcp", redis, all_cells)
    against_mooncake = rates.ratios("tcp", mooncake, all_cells)
    against_memcached = rates.ratios("tcp", ("memcached", "tcp"), all_cells)
    views = {"crc": False, "other_crc": False}
    return [
        _least(
            "TCP / raw socket", "socket", rates.ratios("tcp", ("socket", "tcp"), all_cells), 0.80
        ),
        _mean("TCP / Redis, geometric mean", "redis", against_redis, 2.2),
        _mean("TCP / Mooncake, geometric mean", "mooncake", against_mooncake, 1.7),
        _least("TCP / Redis, every cell", "redis", against_redis, 1.3),
        _least("TCP / Mooncake, every cell", "mooncake", against_mooncake, 1.3),
        _least(
            "one copy / memcpy",
            "memcpy",
            rates.ratios("shm_copy", ("memcpy", "memory"), gets, other_crc=False),
            0.5,
        ),
        _least("one copy / Redis", "redis", rates.ratios("shm_copy", redis, gets), 2.2),
        _least("view / Redis", "redis", rates.ratios("shm_view", redis, gets), 5.0),
        _least(
            "view, unverified / Redis, 1 MiB",
            "redis",
            rates.ratios("shm_view", redis, [(Op.GET, (MIB, 1))], **views),
            12.0,
        ),
        _least(
            "view, unverified / Redis, 4 MiB",
            "redis",
            rates.ratios("shm_view", redis, [(Op.GET, (4 * MIB, 1))], **views),
            40.0,
        ),
        _lookup(rates, Load.NONE, "p50 of a lookup", 60.0, lambda row: row.sample.p50_us),
        _lookup(
            rates,
            Load.BULK,
            "p99 of a lookup beside a bulk load",
            5_000.0,
            lambda row: row.sample.p99_us,
        ),
        _least(
            "gRPC / Mooncake, 4 and 16 MiB", "mooncake", rates.ratios("grpc", mooncake, large), 0.65
        ),
        _mean("TCP / memcached, geometric mean", "memcached", against_memcached, 1.15),
        _least("TCP / memcached, every cell", "memcached", against_memcached, 0.9),
        _lookup_ratio(rates, "p50 of a lookup, TCP / memcached", "memcached", 1.5),
        *(
            _least(
                f"TLS / {name}, every cell",
                f"{system}-tls",
                rates.ratios("tls", (system, "tls"), all_cells),
                1.0,
            )
            for system, name in (("redis", "Redis"), ("memcached", "memcached"))
        ),
        *(
            _least(
                f"raw socket / fastest system, {path.upper()}",
                against,
                rates.limit_ratios(path, all_cells),
                _LIMIT_RATIO,
            )
            for path, against in (("tcp", "socket"), ("tls", "socket-tls"))
        ),
    ]


def _least(name: str, against: str, ratios: dict[str, float | None], bound: float) -> TargetResult:
    known = {cell: ratio for cell, ratio in ratios.items() if ratio is not None}
    if len(known) < len(ratios):
        return TargetResult(name, f">= {bound:g}", None, holds=False, against=against)
    worst = min(known, key=lambda cell: known[cell])
    return TargetResult(name, f">= {bound:g}", known[worst], known[worst] >= bound, worst, against)


def _mean(name: str, against: str, ratios: dict[str, float | None], bound: float) -> TargetResult:
    known = [ratio for ratio in ratios.values() if ratio is not None]
    if len(known) < len(ratios):
        return TargetResult(name, f">= {bound:g}", None, holds=False, against=against)
    mean = math.exp(sum(map(math.log, known)) / len(known))
    return TargetResult(name, f">= {bound:g}", mean, mean >= bound, against=against)


def _lookup_ratio(rates: Rates, name: str, against: str, bound: float) -> TargetResult:
    own, other = rates.lookup("kvorum", "tcp"), rates.lookup(against, "tcp")
    if own is None or other is None:
        return TargetResult(name, f"<= {bound:g}", None, holds=False, against=against)
    ratio = own.sample.p50_us / other.sample.p50_us
    return TargetResult(name, f"<= {bound:g}", ratio, ratio <= bound, against=against)


def _lookup(
    rates: Rates, load: Load, name: str, bound_us: float, measured: Callable[[ResultRow], float]
) -> TargetResult:
    """Evaluate the lookups of a same-host client, which uses the Unix socket."""
    row = rates.lookup("kvorum", "shm_copy", load)
    if row is None:
        return TargetResult(name, f"<= {bound_us:g} us", None, holds=False)
    value = measured(row)
    return TargetResult(name, f"<= {bound_us:g} us", value, value <= bound_us, row.key.subject)
