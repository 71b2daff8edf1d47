"""Lifecycle: draining, and the replication lag that a node reports."""

from __future__ import annotations

import pytest

from kvorum.core.errors import DrainingError
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from tests.unit.node.fake_node import Time

FILE = ClusterFile.local(1, 1, [7000], bytes(32), "p" * 16, "a" * 16)


def make_lifecycle() -> tuple[Lifecycle, Time]:
    time = Time()
    return Lifecycle(NodeIdentity(FILE.map.members[0], 9, FILE.digest()), Clock(time)), time


def test_a_draining_node_takes_no_new_work() -> None:
    lifecycle, _ = make_lifecycle()
    lifecycle.require_serving()
    lifecycle.draining = True
    with pytest.raises(DrainingError) as caught:
        lifecycle.require_serving()
    assert caught.value.retryable


def test_staleness_is_the_age_of_the_oldest_pending_replication() -> None:
    lifecycle, time = make_lifecycle()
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


def test_on_lag_is_called_for_every_change() -> None:
    lifecycle, _ = make_lifecycle()
    observed: list[int] = []
    lifecycle.on_lag = lambda: observed.append(lifecycle.behind_since_ms)
    lifecycle.record_lag("b", 500)
    lifecycle.record_lag("c", 200)
    lifecycle.clear_lag("c")
    lifecycle.clear_lag("c")
    lifecycle.clear_lag("b")
    lifecycle.record_lag("b", -5)
    assert observed == [500, 200, 500, 0, 1]


def test_staleness_is_clamped_for_implausible_timestamps() -> None:
    lifecycle, time = make_lifecycle()
    lifecycle.record_lag("b", 0)
    assert lifecycle.answerer().staleness_ms == 2**32 - 1
    lifecycle.record_lag("b", Clock(time).now_ms() + 5_000)
    assert lifecycle.answerer().staleness_ms == 0


def test_answerer_carries_node_zone_and_incarnation() -> None:
    answerer = make_lifecycle()[0].answerer()
    assert (answerer.node, answerer.zone, answerer.incarnation) == ("kvorum-a-0", "a", 9)
