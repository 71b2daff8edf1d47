"""Kvorum's speed over that of another system in the same run."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import asdict, replace
from statistics import geometric_mean
from typing import Any, Final

from kvorum.tools.bench.results import KIB, MIB, PROBE, Op, ResultRow, RowKey

OWN: Final = "kvorum"
BASELINE: Final = "baseline"
TRANSFERS: Final = ((MIB, 1), (4 * MIB, 1), (16 * MIB, 1), (64 * KIB, 256))
"""The block sizes and counts of the cells that are averaged."""
LOOKUP: Final = RowKey(OWN, "tcp", Op.LOOKUP, PROBE.size_bytes, PROBE.count, 1, PROBE.crc)


def transfer_keys(path: str) -> list[RowKey]:
    """Return the eight cells of a path: get and put of `TRANSFERS`, verified, by one client."""
    return [
        RowKey(OWN, path, op, *shape, clients=1, crc=True)
        for op in (Op.GET, Op.PUT)
        for shape in TRANSFERS
    ]


def speedups(rows: Iterable[ResultRow], other: str) -> dict[RowKey, float]:
    """Return the ratio for each row of Kvorum that the system `other` has too.

    The speed of a lookup is the inverse of its median time.
    """
    speeds = {row.key: row.sample.gb_s or 1 / row.sample.p50_us for row in rows}
    return {
        key: speed / speeds[replace(key, system=other)]
        for key, speed in speeds.items()
        if key.system == OWN and replace(key, system=other) in speeds
    }


def mean_of(ratios: dict[RowKey, float], keys: Collection[RowKey]) -> float | None:
    """Return the geometric mean of some cells; None unless all of them were measured."""
    if not all(key in ratios for key in keys):
        return None
    return geometric_mean(ratios[key] for key in keys)


def to_json(ratios: dict[RowKey, float]) -> dict[str, Any]:
    """Return the ratios, and the mean of the eight TCP cells."""
    return {
        "rows": [{**asdict(key), "ratio": ratio} for key, ratio in ratios.items()],
        "tcp_mean": mean_of(ratios, transfer_keys("tcp")),
    }
