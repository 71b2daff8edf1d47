"""What was ordered earlier takes no effect after a later order."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.migration import executor
from kvorum.node.migration.executor import Fences
from kvorum.placement.moves import Fence


def test_an_order_stands_until_there_is_a_later_one_for_its_batch() -> None:
    seen = Fences()
    seen.check(1, Fence(5, 2))
    seen.check(1, Fence(5, 2))
    seen.check(2, Fence(4, 9))
    seen.check(1, Fence(6, 1))  # a later lease counts more than any number of orders
    for earlier in (Fence(5, 2), Fence(5, 99), Fence(6, 0)):
        with pytest.raises(InvalidArgumentError):
            seen.check(1, earlier)
    seen.check(1, Fence(6, 1))


def test_the_batches_that_were_seen_last_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "BATCHES_MAX", 2)
    seen = Fences()
    for batch in (1, 2, 1, 3):
        seen.check(batch, Fence(5, 5))
    with pytest.raises(InvalidArgumentError):
        seen.check(1, Fence(5, 4))
    seen.check(2, Fence(5, 4))
