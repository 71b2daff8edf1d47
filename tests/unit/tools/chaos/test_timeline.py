"""`Timeline` derives per-phase metrics from the clients' samples."""

from __future__ import annotations

import pytest

from kvorum.tools.chaos.timeline import Attempt, Outage, Phase, ReadSample, StrongResponse, Timeline


def timeline() -> Timeline:
    return Timeline(fault_s=10.0, healed_s=20.0, end_s=30.0)


def test_hit_ratio_is_computed_per_phase() -> None:
    recorded = timeline()
    recorded.readings = [
        ReadSample(1.0, 0.1, 4, 4, 4),
        ReadSample(9.9, 20.0, 4, 4, 2),
        ReadSample(10.0, 0.1, 4, 4, 1),
        ReadSample(30.0, 0.1, 4, 0, 0),
    ]
    assert [recorded.hit_ratio(phase) for phase in Phase] == [0.75, 0.25, None]


def test_stale_window_is_the_time_for_which_hits_name_a_down_node() -> None:
    recorded = timeline()
    recorded.outages = [Outage(frozenset("a"), 10.0, 15.0), Outage(frozenset("b"), 16.0)]
    recorded.readings = [
        ReadSample(12.0, 0.1, 4, 2, 2),  # fewer were found, and all of them arrived
        ReadSample(13.0, 0.1, 4, 4, 1, ("b",)),  # b was up, but slow
        ReadSample(17.0, 0.1, 4, 4, 1, ("a",)),  # a had recovered
    ]
    assert recorded.stale_window_s() == 0.0
    recorded.readings += [
        ReadSample(10.5, 0.1, 4, 4, 1, ("a", "c")),
        ReadSample(18.0, 0.1, 4, 4, 3, ("b",)),
    ]
    assert recorded.stale_window_s() == 2.0


def test_silence_is_the_longest_response_gap_after_the_fault() -> None:
    recorded = timeline()
    assert recorded.silence_s() == 20.0
    recorded.responses = [StrongResponse(at_s, "a") for at_s in (3.0, 11.0, 18.5, 29.0)]
    assert recorded.silence_s() == 10.5


def test_recovery_time_is_that_of_the_last_zone() -> None:
    recorded = timeline()
    recorded.responses = [
        StrongResponse(19.0, "b"),
        StrongResponse(21.0, "a"),
        StrongResponse(22.0, "a"),
    ]
    assert recorded.serves_again_s(("a", "b")) is None
    recorded.responses.append(StrongResponse(24.0, "b"))
    assert recorded.serves_again_s(("a", "b")) == pytest.approx(4.0)


def test_refusals_count_only_while_the_health_is_ok() -> None:
    recorded = timeline()
    for at_s in range(30):
        recorded.attempts += [
            Attempt(at_s, "store", 5 <= at_s <= 25),
            Attempt(at_s, "get", at_s % 2),
        ]
    assert recorded.refused_while_healthy_s() == 0
    recorded.healthy = [(0.0, 8.0), (20.0, 30.0)]
    assert recorded.refused_while_healthy_s() == 8
