"""Fences: an earlier order has no effect after a later one."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.member.migration import executor
from kvorum.node.member.migration.executor import Fences
from kvorum.placement.moves import Fence


def test_fence_refuses_orders_older_than_the_latest_of_their_batch() -> None:
    seen = Fences()
    seen.check(1, Fence(5, 2))
    seen.check(1, Fence(5, 2))
    seen.check(2, Fence(4, 9))
    seen.check(1, Fence(6, 1))  # a later lease outranks any serial number
    for earlier in (Fence(5, 2), Fence(5, 99), Fence(6, 0)):
        with pytest.raises(InvalidArgumentError):
            seen.check(1, earlier)
    seen.check(1, Fence(6, 1))


def test_fences_remember_only_the_most_recent_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "BATCHES_MAX", 2)
    seen = Fences()
    for batch in (1, 2, 1, 3):
        seen.check(batch, Fence(5, 5))
    with pytest.raises(InvalidArgumentError):
        seen.check(1, Fence(5, 4))
    seen.check(2, Fence(5, 4))
