"""Adaptive lifetimes need two times, the idle one no longer than the other."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_adaptive


@pytest.mark.parametrize(("ttl", "idle_ttl"), [(0, 0), (9, 0), (0, 9), (8, 9)])
def test_lifetimes_without_two_times_are_refused(ttl: int, idle_ttl: int) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        check_adaptive(ttl, idle_ttl, "policy.adaptive_ttl")
    assert caught.value.field == "policy.adaptive_ttl"
    assert caught.value.limit


def test_equal_times_leave_no_choice_and_are_fine() -> None:
    check_adaptive(9, 9, "policy.adaptive_ttl")
