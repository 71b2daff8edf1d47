"""The models in `kvorum status`: their figures, their problems, and a narrow terminal."""

import io
from dataclasses import replace

import pytest
from rich.console import Console

from kvorum.cli.commands.status.command import plain, report, rich_view
from kvorum.client.admin.hosts import HostInfo
from kvorum.core.config.zone_prices import ZonePrices
from kvorum.core.status.account import ENTRIES
from kvorum.core.status.host_status import LEAVING, NO_RESPONSE
from kvorum.v1.model_status import describe_model
from kvorum.v1.usage_pb2 import ModelStatus
from tests.unit.cli.commands.status.test_command import node, replica, topology

HOST = HostInfo("gpu-1", "a", "gpu-1:7421", "", 0.0, "1", "", {"arena_bytes": 1 << 40})
COUNTS = {"gpu": 100, "memory": 500, "evicted": 300, "new": 100, "recently_evicted": 200}


def status(hosts=(HOST,), counts=COUNTS, **fields):
    fields = {"names": ["coder"], "engines": {"serving": 8}, "is_on_hosts": True} | fields
    model = ModelStatus(tenant="t", namespace="llama-1", totals=counts, recent=counts, **fields)
    counters = {"supplied_memory_tokens": 500, "prompt_tokens": 1_000, "delivered_bytes": 1 << 30}
    known = {"models": (describe_model(model),), "groups": (replica(group="control"),)}
    nodes = [node("a", 0, **known, counters=counters, prices=ZonePrices())]
    return report(topology(nodes), nodes, hosts=hosts)


def test_the_gpu_time_is_unknown_until_an_engine_has_measured_it():
    unmeasured = status()
    assert unmeasured["cost"]["saved_gpu_s"] is None
    assert "coder last hour 50.0% unknown +20.0% 1,000" in " ".join(plain(unmeasured).split())
    measured = status(counts=COUNTS | {"timed_tokens": 100, "timed_gpu_us": 4_000_000})
    assert measured["models"][0]["last_hour"]["saved_gpu_s"] == 20.0
    assert measured["cost"]["saved_gpu_s"] == 20.0


def test_a_restart_of_the_nodes_leaves_one_share_in_the_text():
    text = plain(status(counts={"memory": 900, "new": 100}))
    assert "supplied 90.0% of the last hour's prompt tokens" in text
    assert "tokens supplied" not in text
    assert "since each node started" not in text


def test_without_hosts_the_gain_is_unknown():
    assert status(hosts=(), is_on_hosts=False)["models"][0]["last_hour"]["doubling_gain"] is None


@pytest.mark.parametrize(
    ("problems", "engines", "expected"),
    [
        (["", NO_RESPONSE], {"serving": 1, "stopped": 1}, None),
        ([LEAVING], {}, None),
        ([], {}, None),
        ([], {"serving": 1}, "no host node serves"),
        ([NO_RESPONSE], {}, "no host node serves"),
        ([""], {"serving": 1, "refused": 1}, "refuse the token of 1 of 2 engines of coder"),
        ([""], {"stopped": 2}, "audits have stopped every engine of coder"),
    ],
)
def test_health_says_whether_engines_are_served(problems, engines, expected):
    found = status([replace(HOST, problem=problem) for problem in problems], engines=engines)
    assert found["health"] == ("degraded" if expected else "ok")
    assert all(expected in problem for problem in found["problems"])


def test_nothing_is_cut_at_80_columns():
    counts = dict.fromkeys(ENTRIES, 123_456_789_012) | {"timed_tokens": 1, "timed_gpu_us": 400}
    found = status(counts=counts, names=["meta-llama/Llama-4-Maverick-17B-128E-Instruct-FP8"])
    console = Console(file=io.StringIO(), width=80)
    console.print(rich_view(found, 80))
    text = console.file.getvalue()
    assert "…" not in text
    assert f"{123_456_789_012 * len(ENTRIES):,}" in text
    assert max(map(len, text.splitlines())) <= 80


def test_the_buffer_reasons_of_all_members_are_one_warning():
    def member(zone, applied_index, **reasons):
        model = ModelStatus(tenant="t", namespace="n", names=["coder"], buffer_reasons=reasons)
        groups = (replica(group="control", applied_index=applied_index),)
        return node(zone, 0, models=(describe_model(model),), groups=groups)

    nodes = [member("a", 1, gpu1="no [driver]"), member("b", 2), member("c", 1, gpu2="other")]
    found = report(topology(nodes), nodes)
    assert found["models"][0]["buffer_reasons"] == {"gpu1": "no [driver]", "gpu2": "other"}
    assert not any("buffer" in problem for problem in found["problems"])
    console = Console(file=io.StringIO(), width=200)
    console.print(rich_view(found, 200))
    for text in (plain(found), console.file.getvalue()):
        assert "engine gpu1 and 1 more load hits of coder through a buffer: no [driver]" in text
        assert "hint: " in text
