"""The signals of synthetic load reports: what counts as demand, and what makes it unknown."""

from __future__ import annotations

import math
from dataclasses import fields

import pytest

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.cost import CostSettings
from kvorum.autoscaler.signals.catalog import SIGNALS
from kvorum.autoscaler.signals.estimator import SignalEstimator
from kvorum.autoscaler.signals.rates import Rates
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.client.cluster.load import ClusterLoad
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.status.histogram import BOUNDS_S
from kvorum.core.status.reuse import bucket_of
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1.common_pb2 import Answerer
from kvorum.v1.load_pb2 import GetLoadResponse, LoadCounters, ReuseSample

SETTINGS = SignalSettings(rated_bytes_per_s=1_000, rated_cpu_cores=0.5)
ARENA = 1 << 30
DOWN = UnavailableError("connection refused")


def cluster_map(shards, spare=0):
    members = tuple(
        Member(f"kvorum-{zone}-{shard}", zone, shard, f"127.0.0.1:{7000 + 3 * shard + at}")
        for shard in range(shards + spare)
        for at, zone in enumerate("abc")
    )
    return ClusterMap("test", 1, members, SlotMap.even(shards))


def report(name, uptime_s, *, requests=100, incarnation=1, gauges=None, **rates):
    """Return the report of a node that has run at constant rates."""
    counters = {
        key: rate * uptime_s if key.endswith("_s") else round(rate * uptime_s)
        for key, rate in rates.items()
    }
    return GetLoadResponse(
        answerer=Answerer(node=name, incarnation=incarnation),
        shard=int(name.rpartition("-")[2]),
        uptime_s=uptime_s,
        counters=LoadCounters(**counters),
        durations=[round(requests * uptime_s), *[0] * len(BOUNDS_S)],
        arena_bytes=ARENA,
        **gauges or {},
    )


def load(now_s, shards=1, *, spare=0, others=None, edges=(), **rates):
    members = cluster_map(shards, spare)
    nodes = {one.name: report(one.name, now_s, **rates) for one in members.members}
    of_edges = {f"edge-{at}": report(f"edge-{at}", now_s, **one) for at, one in enumerate(edges)}
    return ClusterLoad(members, nodes | (others or {}), of_edges)


def read(*arguments, times_s=(100, 110), **rates):
    estimator = SignalEstimator(SETTINGS)
    return [estimator.update(at, load(at, *arguments, **rates)) for at in times_s][-1]


def test_members_provide_all_signals_but_those_of_the_models_and_the_hosts():
    counters = dict.fromkeys(Rates._fields[:-1], 10)
    signals = read(gauges={"pinned_bytes_max": 1}, **counters).signals
    assert list(signals) == [signal.name for signal in SIGNALS]
    assert len(signals) == 27
    unknown = [name for name, value in signals.items() if value is None]
    assert unknown == [
        "forecast",
        "forecast_error",
        "marginal_performance_per_cost",
        "directory_fill",
        "hosts",
        "host_memory_gain",
        "host_disk_gain",
    ]
    assert list(counters) == [field.name for field in LoadCounters.DESCRIPTOR.fields]


def test_load_is_the_largest_of_its_parts():
    reading = read(2, sent_bytes=300, received_bytes=100, bulk_cpu_s=0.3)
    assert reading.signals["bandwidth_load"] == pytest.approx(0.4)
    assert reading.signals["load"] == reading.signals["cpu_load"] == pytest.approx(0.6)
    assert reading.demand == pytest.approx(1.2)
    assert reading.requests_per_s == pytest.approx(600)


@pytest.mark.parametrize("shards", [1, 2, 8])
@pytest.mark.parametrize("offload", [0, 0.5])
def test_demand_depends_on_neither_shards_nor_offload(shards, offload):
    """Clients read 4,800 bytes/s. Edge nodes fill a fifth of their reads from the core."""
    served, filled = 4_800 * offload, 960 * offload
    core = (4_800 - served + filled) / (3 * shards)
    edge = {"sent_bytes": served / 2, "fill_bytes": filled / 2}
    reading = read(shards, sent_bytes=core, edges=[edge, edge])
    assert reading.demand == pytest.approx(1.6)
    assert reading.signals["edge_share"] == pytest.approx(offload)


def test_an_edge_without_a_report_counts_until_it_is_unregistered():
    estimator, rates = SignalEstimator(SETTINGS), {"sent_bytes": 500}
    loads = [load(at, edges=[{"sent_bytes": 1_500}], **rates) for at in (100, 110, 120, 130)]
    loads[2].edges["edge-0"] = DOWN
    loads[3].edges.clear()
    demands = [estimator.update(100 + 10 * at, one).demand for at, one in enumerate(loads)]
    assert demands[1:] == pytest.approx([1.0, 1.0, 0.5])


def test_refused_requests_take_the_load_above_one():
    reading = read(sent_bytes=900, requests=150, refused=50)
    assert reading.signals["load"] == pytest.approx(1.35)
    assert reading.signals["refused_share"] == pytest.approx(1 / 3)


def test_a_node_that_refuses_everything_is_not_idle():
    estimator, stuck = SignalEstimator(SETTINGS), load(100, sent_bytes=900)
    estimator.update(100, stuck)
    for one in stuck.nodes.values():
        one.uptime_s += 10
        one.durations[0] += 2_000
        one.counters.refused += 2_000
    assert estimator.update(110, stuck).demand == pytest.approx(1.8)


def test_replication_is_cpu_demand_and_migration_is_not():
    stores = {"received_bytes": 100, "control_cpu_s": 0.55}
    assert read(peer_bytes=100, **stores).signals["cpu_load"] == pytest.approx(1)
    migrating = read(peer_bytes=100_000, **stores)
    assert migrating.signals["cpu_load"] < 0.01
    assert migrating.demand == pytest.approx(0.1)


def test_surge_compares_with_the_recent_average():
    estimator = SignalEstimator(SETTINGS)
    estimator.update(100, load(100))
    assert estimator.update(110, load(110)).signals["qps_surge"] == pytest.approx(1)
    surged = estimator.update(120, load(120, requests=(11_000 + 3_000) / 120))
    assert surged.signals["qps_surge"] == pytest.approx(3)


@pytest.mark.parametrize("times_s", [(100,), (100, 500), (100, 100)])
def test_a_first_stale_or_repeated_report_has_no_rates(times_s):
    reading = read(times_s=times_s, sent_bytes=500)
    assert (reading.demand, reading.signals["load"], reading.requests_per_s) == (None, None, None)


def test_counters_that_are_not_numbers_give_no_demand():
    assert read(bulk_cpu_s=math.nan).demand is None


def test_a_restarted_node_counts_from_zero():
    estimator = SignalEstimator(SETTINGS)
    estimator.update(100, load(100, sent_bytes=600))
    restarted = {"kvorum-a-0": report("kvorum-a-0", 5, incarnation=2, sent_bytes=1_200)}
    reading = estimator.update(110, load(110, sent_bytes=600, others=restarted))
    assert reading.demand == pytest.approx(0.6)


@pytest.mark.parametrize(
    ("dead", "demand"),
    [
        (["c-0"], 8 / 3),
        (["c-0", "c-1", "c-2"], 2),
        (["a-2", "b-2", "c-2"], 3),
        (["b-0", "b-1", "b-2", "c-0", "c-1", "c-2"], None),
    ],
)
def test_demand_is_estimated_from_a_majority_of_the_nodes(dead, demand):
    reading = read(3, sent_bytes=1_000, others={f"kvorum-{name}": DOWN for name in dead})
    assert reading.demand == (demand and pytest.approx(demand, rel=1e-3))
    assert reading.degraded.startswith("no load report from kvorum-")


@pytest.mark.parametrize(
    ("gauges", "reason"),
    [
        ({"replication_lag_s": 2}, ""),
        ({"replication_lag_s": 31}, "31 s behind"),
        ({"not_ready": "the node is draining"}, "not ready: the node is draining"),
        ({"missing_copies": 4}, "lack 4 copies"),
        ({"strong_under_replicated": 5}, "5 strong-tier blocks"),
    ],
)
def test_scale_in_guards_report_why_the_cluster_is_degraded(gauges, reason):
    degraded = read(times_s=(100, 115, 130), gauges=gauges).degraded
    assert reason in degraded
    assert bool(degraded) == bool(reason)


def test_strong_writes_in_flight_and_shards_without_slots_do_not_degrade():
    others = {"kvorum-a-1": DOWN}
    gauges = {"strong_under_replicated": 5}
    reading = read(
        spare=1, others=others, times_s=(100, 130, 160), gauges=gauges, strong_payloads=9
    )
    assert reading.degraded == ""


@pytest.mark.parametrize(
    ("samples", "compulsory", "far", "pressure"),
    [(500, 200, 400, 2), (500, 200, 40, 0), (5, 200, 400, 0), (500, 995, 5, 0)],
)
def test_only_well_sampled_avoidable_misses_are_pressure(samples, compulsory, far, pressure):
    reuse = ReuseSample(
        tokens=1_000,
        compulsory_tokens=compulsory,
        samples=samples,
        first_bucket=bucket_of(2 * ARENA),
        reused_tokens=[far],
    )
    assert read(gauges={"reuse": reuse}).signals["working_set_pressure"] == pressure


@pytest.mark.parametrize("name", [field.name for field in fields(SignalSettings)])
@pytest.mark.parametrize("value", [0, -1.0, math.nan, math.inf, True, "1"])
def test_a_bad_setting_is_named(name, value):
    with pytest.raises(InvalidArgumentError) as raised:
        SignalSettings(**{name: value})
    assert raised.value.field == name


@pytest.mark.parametrize(
    ("gauges", "recommended", "is_low"),
    [
        ({}, 1, True),
        ({"disk_fill": 0.5}, 3, True),
        ({"disk_fill": 0.7}, 4, False),
        ({"missing_copies": 1}, 1, False),
    ],
)
def test_the_cost_model_knows_what_prevents_a_scale_in(gauges, recommended, is_low):
    model = read(4, gauges=gauges).cost_model(CostSettings(), ControlSettings(), 3)
    assert (model.recommended(), model.is_marginal_low(4)) == (recommended, is_low)
