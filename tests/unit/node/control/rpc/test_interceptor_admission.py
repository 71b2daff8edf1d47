"""ConcurrencyLimit: bounds active calls, refuses more with a typed error, and recovers."""

from __future__ import annotations

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.control.rpc.interceptor import ConcurrencyLimit


def test_concurrency_limit_refuses_immediately_when_full_and_then_recovers() -> None:
    gate = ConcurrencyLimit("concurrent_gets_max", 2)
    with gate.enter():
        with gate.enter(), pytest.raises(OverloadedError) as caught, gate.enter():
            pytest.fail("a third one came in")
        assert gate.active == 1
        with gate.enter():
            assert gate.active == 2
    assert (gate.active, gate.refused) == (0, 1)
    assert caught.value.field == "concurrent_gets_max"
    assert caught.value.limit == "2 at once"
    assert caught.value.retryable
    assert caught.value.retry_after_s


def test_exception_releases_the_concurrency_slot() -> None:
    gate = ConcurrencyLimit("calls", 1)
    with pytest.raises(RuntimeError), gate.enter():
        raise RuntimeError
    assert gate.active == 0
