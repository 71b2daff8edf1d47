"""Criteria: a scenario passes only if every value was measured and is within its limit."""

from __future__ import annotations

import pytest

from kvorum.tools.chaos.report import ALWAYS, CHECKED, Criterion, evaluate_criteria

GOOD: dict[str, float | None] = {**CHECKED, **ALWAYS, "hit_ratio_dip": 0.01}
OWN = {"hit_ratio_dip": 0.02}


def failed(measured: dict[str, float | None]) -> list[str]:
    return [
        criterion.name for criterion in evaluate_criteria(measured, OWN) if not criterion.passed
    ]


def test_value_at_its_limit_passes() -> None:
    assert failed(GOOD) == []


@pytest.mark.parametrize("name", CHECKED)
def test_criterion_fails_if_nothing_was_checked(name: str) -> None:
    assert failed(GOOD | {name: 0}) == [name]


@pytest.mark.parametrize("name", [*ALWAYS, *OWN])
def test_value_above_its_limit_fails(name: str) -> None:
    assert failed(GOOD | {name: 1_000}) == [name]


@pytest.mark.parametrize("name", GOOD)
def test_missing_measurement_fails(name: str) -> None:
    assert failed(GOOD | {name: None}) == [name]
    assert failed({other: value for other, value in GOOD.items() if other != name}) == [name]


def test_criterion_json_has_the_direction_of_its_bound() -> None:
    assert Criterion("faults", 1, 2, at_least=True).as_json() == {
        "name": "faults", "bound": "min", "limit": 1, "measured": 2, "passed": True,
    }  # fmt: skip
    assert Criterion("acked_lost", 0, None).as_json()["measured"] is None
