"""The result of the demo, as JSON, text and a plot."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, Final

from kvorum.tools.figures import open_figure

_EDGE_SHARES: Final = (0.4, 0.6)
_EDGE_WARM_UP_S: Final = 12.0
"""An edge node has a prompt only after its first read, and reading all of them takes 7 s."""
_LEVEL_COLORS: Final = {1: "#157f46", 2: "#3b6fe0", 3: "#d97a00"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The state at one moment.

    Attributes:
        shards: shards that own slots.
        is_balanced: whether they own equally many.
        edges: edge processes that run.
        progress: the current step of a scale-out or scale-in.
        edge_blocks: blocks that clients fetched from edge nodes since the previous sample.
        blocks: eventual-tier blocks that they fetched from any node in that time.
    """

    time_s: float
    level: int
    load: float | None
    shards: int
    is_balanced: bool
    edges: int
    is_resizing: bool
    progress: str
    edge_blocks: int
    blocks: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What happened. `decisions` are (time, action, reason); `acked_lost` counts blocks."""

    samples: Sequence[Sample]
    decisions: Sequence[tuple[float, str, str]]
    is_complete: bool
    requests: int
    failures: Mapping[str, int]
    wrong_bytes: int
    acked_blocks: int
    acked_lost: int

    @property
    def edge_read_share(self) -> float:
        """The share of the blocks fetched at level 3 that edge nodes served, once they are warm."""
        return self._edge_share(_EDGE_WARM_UP_S)

    def _edge_share(self, skipped_s: float) -> float:
        counted: list[Sample] = []
        for level, begin_s, end_s in self._levels():
            if level == 3:
                counted += (s for s in self.samples if begin_s + skipped_s <= s.time_s < end_s)
        return sum(s.edge_blocks for s in counted) / max(sum(s.blocks for s in counted), 1)

    def problems(self) -> list[str]:
        """Return why the demo failed; nothing if it passed."""
        low, high = _EDGE_SHARES
        checks = {
            "the cluster did not return to one shard in time": self.is_complete,
            f"the edge read share is outside {low} to {high}": low <= self.edge_read_share <= high,
            f"requests failed: {dict(self.failures)}": not self.failures,
            "wrong bytes were read": not self.wrong_bytes,
            "acknowledged blocks were lost": not self.acked_lost,
        }
        return [problem for problem, holds in checks.items() if not holds]

    def to_json(self) -> dict[str, Any]:
        """Return the report with one list entry per sample."""
        return {
            "passed": not self.problems(),
            "problems": self.problems(),
            "times_s": [round(one.time_s, 1) for one in self.samples],
            "levels": [one.level for one in self.samples],
            "shards": [one.shards for one in self.samples],
            "loads": [one.load and round(one.load, 3) for one in self.samples],
            "decisions": [
                {"time_s": round(time_s, 1), "action": action, "reason": reason}
                for time_s, action, reason in self.decisions
            ],
            "edge_read_share": round(self.edge_read_share, 3),
            "edge_read_share_with_warm_up": round(self._edge_share(0), 3),
            "requests": self.requests,
            "failed_requests": sum(self.failures.values()),
            "wrong_bytes": self.wrong_bytes,
            "acked_blocks": self.acked_blocks,
            "acked_lost": self.acked_lost,
        }

    def to_text(self) -> str:
        """Return a summary."""

        def changes(name: str) -> str:
            return " -> ".join(str(v) for v, _ in groupby(getattr(s, name) for s in self.samples))

        problems = self.problems()
        return "\n".join(
            (
                f"levels           {changes('level')}",
                f"shards           {changes('shards')}",
                f"edge read share  {self.edge_read_share:.0%} at level 3",
                f"  with warm-up   {self._edge_share(0):.0%}",
                f"failed requests  {sum(self.failures.values())} of {self.requests}",
                f"wrong bytes      {self.wrong_bytes}",
                f"lost blocks      {self.acked_lost} of {self.acked_blocks} acknowledged",
                f"FAILED: {'; '.join(problems)}" if problems else "passed",
            )
        )

    def plot(self, path: Path) -> None:
        """Draw the load, the shards and the edge reads over time, with the levels as bands."""
        samples, times = self.samples, [one.time_s for one in self.samples]
        with open_figure(path, (10, 7)) as figure:
            load, shards, edge = panels = figure.subplots(3, 1, sharex=True)
            loads = [math.nan if one.load is None else 100 * one.load for one in samples]
            load.plot(times, loads, color="0.15")
            for percent in (80, 120):
                load.axhline(percent, color="0.4", linestyle="--", linewidth=0.8)
            load.set(ylabel="load, % of rated", ylim=(0, None))
            shards.step(times, [one.shards for one in samples], where="post", color="0.15")
            shards.set(ylabel="shards with slots", ylim=(0, 3.5), yticks=range(4))
            edge.plot(
                times, [100 * s.edge_blocks / max(s.blocks, 1) for s in samples], color="0.15"
            )
            edge.set(ylabel="reads at the edge, %", ylim=(-3, 100), xlabel="seconds")
            for axes in panels:
                axes.margins(x=0)
            bands = {}
            for level, begin_s, end_s in self._levels():
                for axes in panels:
                    color = _LEVEL_COLORS[level]
                    bands[level] = axes.axvspan(begin_s, end_s, color=color, alpha=0.16, lw=0)
            labels = [f"level {level}" for level in bands]
            figure.legend(list(bands.values()), labels, loc="outside upper center", ncols=3)

    def _levels(self) -> Iterator[tuple[int, float, float]]:
        starts = [next(group) for _, group in groupby(self.samples, lambda one: one.level)]
        for start, end in zip(starts, [*starts[1:], *self.samples[-1:]], strict=True):
            yield start.level, start.time_s, end.time_s
