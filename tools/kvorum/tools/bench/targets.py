"""The performance targets that `kvorum bench --check` evaluates."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvorum.tools.bench import prompts
from kvorum.tools.bench.prompts import ComparisonRow
from kvorum.tools.bench.ratios import BASELINE, LOOKUP, mean_of, speedups, transfer_keys
from kvorum.tools.bench.results import Load, Op, ResultRow

_PEERS: Final = (
    ("memcached", "tcp", 1),
    ("memcached", "tls", 1),
    ("redis", "tcp", 1),
    ("redis", "tls", 1),
    ("redis", "tcp", 2),
    ("redis", "tls", 2),
    ("mooncake", "tcp", 1),
    ("mooncake", "tcp", 2),
)
"""The systems that Kvorum must beat on whole prompts, each with a path and a number of copies."""
_REGRESSION: Final = 0.9
"""No cell may be slower than this share of the baseline."""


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


def check_targets(
    rows: Sequence[ResultRow], absent: Collection[str] = (), *, has_baseline: bool = False
) -> list[TargetResult]:
    """Evaluate the targets for blocks; those that compare with an `absent` server stay open."""
    memcached = speedups(rows, "memcached")
    tcp, tls = transfer_keys("tcp"), transfer_keys("tls")
    verdicts = [
        _at_least("TCP / memcached, geometric mean", "memcached", mean_of(memcached, tcp), 1.0),
        _at_least("TLS / memcached, geometric mean", "memcached-tls", mean_of(memcached, tls), 1.2),
        _time_at_most("p50 of a lookup, TCP / memcached", "memcached", memcached.get(LOOKUP), 2.0),
    ]
    if has_baseline:
        baseline = speedups(rows, BASELINE)
        cells = {
            key.label: ratio
            for key, ratio in baseline.items()
            if key.op is not Op.LOOKUP and key.load is Load.NONE
        }
        verdicts += [
            _at_least("TCP / baseline, geometric mean", BASELINE, mean_of(baseline, tcp), 1.3),
            _worst("every cell / baseline", BASELINE, cells, _REGRESSION),
            _time_at_most("p50 of a lookup, TCP / baseline", BASELINE, baseline.get(LOOKUP), 0.6),
        ]
    return _open_if_absent(verdicts, absent)


def check_prompt_targets(
    rows: Sequence[ComparisonRow], absent: Collection[str] = (), *, has_baseline: bool = False
) -> list[TargetResult]:
    """Like `check_targets`, for whole prompts."""
    bounds = dict.fromkeys(_PEERS, 1.0) | {("socket", "tcp", 1): 0.9, ("socket", "tls", 1): 0.9}
    verdicts = []
    for (system, path, copies), bound in bounds.items():
        cells = {
            row.label: ratio
            for row, ratio in prompts.speedups(rows, system).items()
            if (row.path, row.copies) == (path, copies)
        }
        name = f"{path.upper()} / {system}, {'one copy' if copies == 1 else 'two copies'}"
        verdicts.append(_worst(name, system if path == "tcp" else f"{system}-tls", cells, bound))
    if has_baseline:
        cells = {row.label: ratio for row, ratio in prompts.speedups(rows, BASELINE).items()}
        verdicts.append(_worst("every row / baseline", BASELINE, cells, _REGRESSION))
    return _open_if_absent(verdicts, absent)


def _open_if_absent(verdicts: list[TargetResult], absent: Collection[str]) -> list[TargetResult]:
    """Leave the targets against absent servers undecided. A missing baseline is a failure."""
    optional = set(absent) - {BASELINE}
    return [replace(one, holds=None) if one.against in optional else one for one in verdicts]


def _at_least(name: str, against: str, ratio: float | None, bound: float) -> TargetResult:
    holds = ratio is not None and ratio >= bound
    return TargetResult(name, f">= {bound:g}", ratio, holds, against=against)


def _worst(name: str, against: str, ratios: Mapping[str, float], bound: float) -> TargetResult:
    worst = min(ratios, key=ratios.__getitem__, default="")
    return replace(_at_least(name, against, ratios.get(worst), bound), worst=worst)


def _time_at_most(name: str, against: str, speedup: float | None, bound: float) -> TargetResult:
    ratio = None if speedup is None else 1 / speedup
    holds = ratio is not None and ratio <= bound
    return TargetResult(name, f"<= {bound:g}", ratio, holds, against=against)
