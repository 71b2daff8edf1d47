"""A journal says of each phase what its clients met."""

from __future__ import annotations

import pytest

from kvorum.cli.chaos.timeline import Attempt, Outage, Phase, ReadSample, StrongResponse, Timeline


def timeline() -> Timeline:
    return Timeline(fault_s=10.0, healed_s=20.0, end_s=30.0)


def test_a_hit_ratio_counts_what_arrived_in_its_phase() -> None:
    kept = timeline()
    kept.readings = [
        ReadSample(1.0, 0.1, 4, 4, 4),
        ReadSample(9.9, 20.0, 4, 4, 2),
        ReadSample(10.0, 0.1, 4, 4, 1),
        ReadSample(30.0, 0.1, 4, 0, 0),
    ]
    assert [kept.hit_ratio(phase) for phase in Phase] == [0.75, 0.25, None]


def test_a_stale_window_is_how_long_promises_by_a_node_outlive_it() -> None:
    kept = timeline()
    kept.outages = [Outage(frozenset("a"), 10.0, 15.0), Outage(frozenset("b"), 16.0)]
    kept.readings = [
        ReadSample(12.0, 0.1, 4, 2, 2),  # fewer were found, and all of them arrived
        ReadSample(13.0, 0.1, 4, 4, 1, ("b",)),  # b was there, and late
        ReadSample(17.0, 0.1, 4, 4, 1, ("a",)),  # a was there again
    ]
    assert kept.stale_window_s() == 0.0
    kept.readings += [
        ReadSample(10.5, 0.1, 4, 4, 1, ("a", "c")),
        ReadSample(18.0, 0.1, 4, 4, 3, ("b",)),
    ]
    assert kept.stale_window_s() == 2.0


def test_silence_counts_from_the_fault_to_the_end() -> None:
    kept = timeline()
    assert kept.silence_s() == 20.0
    kept.responses = [StrongResponse(at_s, "a") for at_s in (3.0, 11.0, 18.5, 29.0)]
    assert kept.silence_s() == 10.5


def test_all_zones_serve_again_when_the_last_one_does() -> None:
    kept = timeline()
    kept.responses = [
        StrongResponse(19.0, "b"),
        StrongResponse(21.0, "a"),
        StrongResponse(22.0, "a"),
    ]
    assert kept.serves_again_s(("a", "b")) is None
    kept.responses.append(StrongResponse(24.0, "b"))
    assert kept.serves_again_s(("a", "b")) == pytest.approx(4.0)


def test_refusals_count_only_while_the_health_is_ok() -> None:
    kept = timeline()
    for at_s in range(30):
        kept.attempts += [Attempt(at_s, "store", 5 <= at_s <= 25), Attempt(at_s, "get", at_s % 2)]
    assert kept.refused_while_healthy_s() == 0
    kept.healthy = [(0.0, 8.0), (20.0, 30.0)]
    assert kept.refused_while_healthy_s() == 8
