"""The pass criteria of a chaos run, and its JSON, tables and plot."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from kvorum.tools.chaos.timeline import Phase, ReadSample, Timeline, hit_ratio
from kvorum.tools.figures import open_figure
from kvorum.tools.text import Table

CHECKED: Final[Mapping[str, float]] = {
    "faults": 1,
    "prompts_read": 1,
    "operations_checked": 1,
    "keys_audited": 1,
    "keys_contested": 1,
}
"""Minimums for every scenario, so that a run that checked nothing fails.

`prompts_read` is counted in the phase with the fewest reads.
"""

ALWAYS: Final[Mapping[str, float]] = {
    "acked_lost": 0,
    "wrong_bytes": 0,
    "impossible_keys": 0,
    "undecided_keys": 0,
    "unread_keys": 0,
    "blocks_split": 0,
    "deletes_undone": 0,
    "pipe_fill": 1.0,
    "refused_while_healthy_s": 10.0,
    "serves_again_s": 60.0,
    "replication_restored_s": 60.0,
    "digests_equal_s": 30.0,
}
"""Maximums for every scenario."""

TROUBLES_MAX: Final = 10
_SHOWN: Final = (
    "stale_window_s",
    "strong_silence_s",
    "refused_while_healthy_s",
    "failed_requests",
    "unknown_outcomes",
    "serves_again_s",
    "replication_restored_s",
    "digests_equal_s",
    "acked_lost",
    "blocks_lost",
    "blocks_stored",
    "values_unsettled",
    "pipe_overflows",
    "wrong_bytes",
)
"""Measurements that the JSON always includes."""

T = TypeVar("T")

_BINS: Final = 120
_BIN_S_MIN: Final = 0.1


@dataclass(frozen=True, slots=True)
class Criterion:
    """An inclusive upper bound, or lower if `at_least`; a missing measurement fails."""

    name: str
    limit: float
    measured: float | None
    at_least: bool = False

    @property
    def passed(self) -> bool:
        """Whether it holds."""
        if self.measured is None:
            return False
        if self.at_least:
            return self.measured >= self.limit
        return self.measured <= self.limit

    def as_json(self) -> dict[str, Any]:
        """Return it as JSON values."""
        return {
            "name": self.name,
            "bound": "min" if self.at_least else "max",
            "limit": self.limit,
            "measured": None if self.measured is None else round(self.measured, 4),
            "passed": self.passed,
        }


def evaluate_criteria(
    measured: Mapping[str, float | None], own: Mapping[str, float]
) -> list[Criterion]:
    """Return the common criteria and the scenario's `own` maximums, with their measurements."""
    least = [Criterion(name, limit, measured.get(name), True) for name, limit in CHECKED.items()]
    greatest = {**ALWAYS, **own}
    return least + [Criterion(name, limit, measured.get(name)) for name, limit in greatest.items()]


@dataclass(frozen=True, slots=True)
class ChaosReport:
    """The result of a run.

    Attributes:
        scenario: its name.
        limits: its own maximums.
        measured: measurements by name; None if unavailable.
        timeline: what clients observed.
        errors: error counts by type.
        troubles: descriptions of consistency violations.
        load_per_core: the load average per core at the end.
        minimums: its own minimums.
    """

    scenario: str
    limits: Mapping[str, float]
    measured: Mapping[str, float | None]
    timeline: Timeline
    errors: Mapping[str, int]
    troubles: Sequence[str]
    load_per_core: float
    minimums: Mapping[str, float] = field(default_factory=dict)

    @property
    def criteria(self) -> list[Criterion]:
        """All criteria with their measurements."""
        own = [
            Criterion(name, limit, self.measured.get(name, 0), at_least=True)
            for name, limit in self.minimums.items()
        ]
        return own + evaluate_criteria(self.measured, self.limits)

    @property
    def passed(self) -> bool:
        """Whether all criteria hold."""
        return all(criterion.passed for criterion in self.criteria)

    def as_json(self) -> dict[str, Any]:
        """Return it as documented."""
        return {
            "scenario": self.scenario,
            "passed": self.passed,
            "criteria": [criterion.as_json() for criterion in self.criteria],
            **{f"hit_ratio_{phase}": _rounded(self.timeline.hit_ratio(phase)) for phase in Phase},
            **{f"p99_ms_{phase}": _rounded(self._took_ms(phase, 0.99)) for phase in Phase},
            **{name: _rounded(self.measured[name]) for name in _SHOWN},
            "errors": dict(self.errors),
            "troubles": list(self.troubles[:TROUBLES_MAX]),
            "load_per_core": _rounded(self.load_per_core),
        }

    def phases(self) -> Table:
        """Return the eventual tier's hit ratio and latency in each phase."""
        rows: list[tuple[str, ...]] = []
        for phase in Phase:
            begin, end = self.timeline.span(phase)
            rows.append(
                (
                    phase.value,
                    f"{end - begin:.1f}",
                    str(len(self.timeline.read_in(phase))),
                    _text(self.timeline.hit_ratio(phase)),
                    *(_text(self._took_ms(phase, share)) for share in (0.5, 0.99)),
                )
            )
        columns = ("phase", "s", "prompts", "hit ratio", "p50 ms", "p99 ms")
        return Table(f"{self.scenario}: prompts", columns, rows, left=("phase",))

    def _took_ms(self, phase: Phase, share: float) -> float | None:
        return took_ms(share, self.timeline.read_in(phase))

    def verdicts(self) -> Table:
        """Return the criteria."""
        rows: list[tuple[str, ...]] = [
            (
                criterion.name,
                f"{'>=' if criterion.at_least else '<='} {criterion.limit:g}",
                _text(criterion.measured),
                "holds" if criterion.passed else "DOES NOT HOLD",
            )
            for criterion in self.criteria
        ]
        columns = ("criterion", "limit", "measured", "verdict")
        return Table(f"{self.scenario}: criteria", columns, rows, left=("criterion", "verdict"))


def took_ms(share: float, readings: Sequence[ReadSample]) -> float | None:
    """Return the `share` quantile of lookup-and-fetch latency; None without samples."""
    took = sorted(1_000 * one.took_s for one in readings)
    return took[min(int(len(took) * share), len(took) - 1)] if took else None


def _rounded(number: float | None) -> float | None:
    return None if number is None else round(number, 4)


def _text(number: float | None) -> str:
    return "never" if number is None else f"{number:.3f}".rstrip("0").rstrip(".")


def draw(outcome: ChaosReport, path: Path) -> None:
    """Plot hit ratio, latency and strong-tier throughput over time.

    Raises:
        FileError: the file cannot be written.
    """
    from matplotlib.ticker import LogFormatter  # noqa: PLC0415  # an extra

    timeline = outcome.timeline
    step_s = max(timeline.end_s / _BINS, _BIN_S_MIN)
    bins = binned(
        [one.at_s for one in timeline.readings], timeline.readings, timeline.end_s, step_s
    )
    middles = [(at + 0.5) * step_s for at in range(len(bins))]
    with open_figure(path, (11, 7)) as figure:
        hits, latency, strong = figure.subplots(3, 1, sharex=True)

        def line(of: Callable[[Sequence[ReadSample]], float | None]) -> list[float]:
            found = [of(readings) for readings in bins]
            return [float("nan") if value is None else value for value in found]

        hits.plot(middles, line(hit_ratio), ".-", markersize=3, color="tab:green")
        hits.set_ylabel("hit ratio")
        hits.set_ylim(-0.03, 1.03)
        for share, name in ((0.5, "p50"), (0.99, "p99")):
            latency.plot(middles, line(partial(took_ms, share)), ".-", markersize=3, label=name)
        latency.set_ylabel("lookup and fetch, ms")
        latency.set_yscale("log")
        latency.yaxis.set_major_formatter("{x:g}")
        latency.yaxis.set_minor_formatter(LogFormatter(minor_thresholds=(2, 0.5)))
        latency.legend(loc="upper left", fontsize="small")
        times = [one.at_s for one in timeline.responses]
        rates = [len(found) / step_s for found in binned(times, times, timeline.end_s, step_s)]
        strong.plot(middles, rates, color="tab:purple")
        strong.set_ylabel("strong tier, responses/s")
        strong.set_ylim(bottom=0)
        strong.set_xlabel("s")
        for axes in figure.axes:
            axes.axvspan(timeline.fault_s, timeline.healed_s, color="tab:red", alpha=0.12, lw=0)
            for harm in timeline.injections:
                axes.axvline(harm, color="tab:red", lw=0.8)
            axes.grid(alpha=0.3)
        hits.legend(
            hits.patches,
            ["fault phase; a line for each injection"],
            loc="lower left",
            fontsize="small",
        )
        figure.suptitle(f"{outcome.scenario}: {'passed' if outcome.passed else 'FAILED'}")


def binned(
    times: Sequence[float], things: Sequence[T], end_s: float, step_s: float
) -> list[list[T]]:
    """Group items into time bins, dropping those after the end."""
    bins: list[list[T]] = [[] for _ in range(max(int(end_s / step_s), 1))]
    for at_s, thing in zip(times, things, strict=True):
        if 0 <= at_s < len(bins) * step_s:
            bins[int(at_s / step_s)].append(thing)
    return bins
