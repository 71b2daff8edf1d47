"""Lifecycle: draining, and how far a node says that it lags behind."""

from __future__ import annotations

import pytest

from kvorum.core.errors import DrainingError
from kvorum.node.clock import Clock
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.placement import ClusterFile
from tests.unit.node.stand import Time

FILE = ClusterFile.local(1, 1, [7000], bytes(32), "p" * 16, "a" * 16)


def made() -> tuple[Lifecycle, Time]:
    time = Time()
    return Lifecycle(NodeIdentity(FILE.map.members[0], 9, FILE.digest()), Clock(time)), time


def test_a_draining_node_takes_no_new_work() -> None:
    lifecycle, _ = made()
    lifecycle.require_serving()
    lifecycle.draining = True
    with pytest.raises(DrainingError) as caught:
        lifecycle.require_serving()
    assert caught.value.retryable


def test_staleness_is_the_age_of_the_oldest_that_is_announced_and_not_here() -> None:
    lifecycle, time = made()
    now_ms = Clock(time).now_ms()
    assert lifecycle.answerer().staleness_ms == 0
    lifecycle.record_lag("b", now_ms - 500)
    lifecycle.record_lag("c", now_ms - 200)
    time.pass_ms(100)
    assert lifecycle.answerer().staleness_ms == 600
    lifecycle.clear_lag("b")
    assert lifecycle.answerer().staleness_ms == 300
    lifecycle.clear_lag("c")
    lifecycle.clear_lag("c")
    assert lifecycle.answerer().staleness_ms == 0


def test_who_watches_the_lag_hears_of_every_change() -> None:
    lifecycle, _ = made()
    heard: list[int] = []
    lifecycle.on_lag = lambda: heard.append(lifecycle.behind_since_ms)
    lifecycle.record_lag("b", 500)
    lifecycle.record_lag("c", 200)
    lifecycle.clear_lag("c")
    lifecycle.clear_lag("c")
    lifecycle.clear_lag("b")
    lifecycle.record_lag("b", -5)
    assert heard == [500, 200, 500, 0, 1]


def test_a_time_that_cannot_be_right_does_not_break_the_answer() -> None:
    lifecycle, time = made()
    lifecycle.record_lag("b", 0)
    assert lifecycle.answerer().staleness_ms == 2**32 - 1
    lifecycle.record_lag("b", Clock(time).now_ms() + 5_000)
    assert lifecycle.answerer().staleness_ms == 0


def test_a_node_names_itself() -> None:
    answerer = made()[0].answerer()
    assert (answerer.node, answerer.zone, answerer.incarnation) == ("kvorum-a-0", "a", 9)
