"""Criteria: a scenario passes by what was measured, and never by what was not."""

from __future__ import annotations

import pytest

from kvorum.cli.chaos.report import ALWAYS, CHECKED, Criterion, evaluate_criteria

GOOD: dict[str, float | None] = {**CHECKED, **ALWAYS, "hit_ratio_dip": 0.01}
OWN = {"hit_ratio_dip": 0.02}


def failed(measured: dict[str, float | None]) -> list[str]:
    return [
        criterion.name for criterion in evaluate_criteria(measured, OWN) if not criterion.passed
    ]


def test_bounds_themselves_are_allowed() -> None:
    assert failed(GOOD) == []


@pytest.mark.parametrize("name", CHECKED)
def test_who_looked_at_nothing_does_not_pass(name: str) -> None:
    assert failed(GOOD | {name: 0}) == [name]


@pytest.mark.parametrize("name", [*ALWAYS, *OWN])
def test_too_much_of_anything_does_not_pass(name: str) -> None:
    assert failed(GOOD | {name: 1_000}) == [name]


@pytest.mark.parametrize("name", GOOD)
def test_what_was_never_measured_or_never_happened_does_not_pass(name: str) -> None:
    assert failed(GOOD | {name: None}) == [name]
    assert failed({other: value for other, value in GOOD.items() if other != name}) == [name]


def test_as_json_it_says_which_way_the_bound_is() -> None:
    assert Criterion("faults", 1, 2, at_least=True).as_json() == {
        "name": "faults", "bound": "min", "limit": 1, "measured": 2, "passed": True,
    }  # fmt: skip
    assert Criterion("acked_lost", 0, None).as_json()["measured"] is None
