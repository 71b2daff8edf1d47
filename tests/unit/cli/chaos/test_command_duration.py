"""Durations are numbers with a unit, within bounds."""

from __future__ import annotations

import pytest

from kvorum.cli.chaos.command import parse_duration
from kvorum.cli.errors import UsageError


@pytest.mark.parametrize(
    ("text", "seconds"), [("60", 60), ("60s", 60), ("1.5m", 90), (" 1 h", 3_600), ("5s", 5)]
)
def test_a_duration_has_a_unit_or_is_in_seconds(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "60x", "-60", "4.9", "61m", "1e3", "60 s s", "९"])
def test_anything_else_is_refused_with_the_bounds(text: str) -> None:
    with pytest.raises(UsageError) as refused:
        parse_duration(text)
    assert refused.value.field == "--duration"
    assert "5s to 3600s" in refused.value.limit
