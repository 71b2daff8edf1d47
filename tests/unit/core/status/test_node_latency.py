"""The slow node is named, and not the healthy ones that it measures."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvorum.core.status.node_latency import node_latencies


def node(loop_delay_s, **round_trip_s):
    return SimpleNamespace(loop_delay_s=loop_delay_s, round_trip_s=round_trip_s)


@pytest.mark.parametrize(
    ("b", "to_b_s", "slow"),
    [
        pytest.param(node(0.001, a=0.002, c=0.002), 0.002, [], id="healthy"),
        pytest.param(node(0.27, a=0.3, c=0.3), 0.27, ["b"], id="paused"),
        pytest.param(node(0.2, a=0.002, c=0.002), 0.002, ["b"], id="data process stalls"),
        pytest.param(node(0.001, a=0.2, c=0.2), 0.2, ["b"], id="slow network"),
        pytest.param(node(0.0), 0.2, ["b"], id="older release"),
    ],
)
def test_only_the_slow_node_is_flagged(b, to_b_s, slow):
    nodes = {"a": node(0.001, b=to_b_s, c=0.002), "b": b, "c": node(0.001, a=0.002, b=to_b_s)}
    assert [name for name, one in node_latencies(nodes).items() if one.is_slow] == slow


def test_a_cluster_can_be_slow_as_a_whole():
    assert all(one.is_slow for one in node_latencies({"a": node(0.9), "b": node(0.9)}).values())


def test_distant_zones_are_not_slow_and_unmeasured_nodes_are_left_out():
    nodes = {"a": node(0.001, b=0.08), "b": node(0.001, a=0.08), "old": node(0.0)}
    assert {name: one.is_slow for name, one in node_latencies(nodes).items()} == {
        "a": False,
        "b": False,
    }
