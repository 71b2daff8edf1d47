"""An adaptive TTL needs both TTLs, and the idle TTL must not exceed the other."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_adaptive


@pytest.mark.parametrize(("ttl", "idle_ttl"), [(0, 0), (9, 0), (0, 9), (8, 9)])
def test_adaptive_ttl_rejects_a_missing_ttl_or_a_longer_idle_ttl(ttl: int, idle_ttl: int) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        check_adaptive(ttl, idle_ttl, "policy.adaptive_ttl")
    assert caught.value.field == "policy.adaptive_ttl"
    assert caught.value.limit


def test_adaptive_ttl_accepts_equal_ttls() -> None:
    check_adaptive(9, 9, "policy.adaptive_ttl")
