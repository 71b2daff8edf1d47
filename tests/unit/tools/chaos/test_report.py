"""`ChaosReport` as JSON, as a table and as a plot."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from kvorum.tools.chaos import report
from kvorum.tools.chaos.report import ALWAYS, CHECKED, ChaosReport
from kvorum.tools.chaos.timeline import ReadSample, StrongResponse, Timeline

MEASURED: Mapping[str, float | None] = {
    **CHECKED, **ALWAYS, "stale_window_s": 0.25, "strong_silence_s": 1.0, "blocks_lost": 0,
    "blocks_stored": 9, "values_unsettled": 0, "pipe_overflows": 0, "failed_requests": 0,
    "unknown_outcomes": 0,
}  # fmt: skip


def outcome(**measured: float | None) -> ChaosReport:
    timeline = Timeline(fault_s=1.0, healed_s=2.0, end_s=3.0, injections=[1.0])
    timeline.readings = [ReadSample(at_s / 4, 0.01 * at_s, 4, 4, 4 - at_s % 2) for at_s in range(8)]
    timeline.responses = [StrongResponse(at_s / 4, "a") for at_s in range(12)]
    return ChaosReport(
        scenario="pause",
        limits={"stale_window_s": 1.0},
        measured={**MEASURED, **measured},
        timeline=timeline,
        errors={"strong: DEADLINE": 3},
        troubles=["one"] * 20,
        load_per_core=0.5,
    )


def test_json_has_the_documented_keys() -> None:
    value = json.loads(json.dumps(outcome().as_json()))
    promised = {
        "scenario", "passed", "criteria", "hit_ratio_before", "hit_ratio_during", "hit_ratio_after",
        "stale_window_s", "replication_restored_s", "digests_equal_s", "acked_lost", "wrong_bytes",
        "errors",
    }  # fmt: skip
    assert promised <= set(value)
    assert value["passed"] is True
    assert (value["hit_ratio_before"], value["hit_ratio_after"]) == (0.875, None)
    assert value["errors"] == {"strong: DEADLINE": 3}
    assert len(value["troubles"]) == 10


def test_any_failed_criterion_fails_the_report() -> None:
    bad = outcome(stale_window_s=1.1, digests_equal_s=None)
    assert not bad.passed
    rows = {row[0]: row[1:] for row in bad.verdicts().rows}
    assert rows["stale_window_s"] == ("<= 1", "1.1", "DOES NOT HOLD")
    assert rows["digests_equal_s"] == ("<= 30", "never", "DOES NOT HOLD")
    assert rows["faults"] == (">= 1", "1", "holds")


@pytest.mark.slow
@pytest.mark.smoke
def test_plot_is_written_as_svg(tmp_path: Path) -> None:
    report.draw(outcome(), tmp_path / "run.svg")
    text = (tmp_path / "run.svg").read_text(encoding="utf-8")
    assert "<svg" in text
    assert "<!-- fault phase; a line for each injection -->" in text


def test_binned_groups_events_by_time_interval() -> None:
    assert report.binned([0.0, 0.9, 1.0, 2.5], "abcd", 2.0, 1.0) == [["a", "b"], ["c"]]
