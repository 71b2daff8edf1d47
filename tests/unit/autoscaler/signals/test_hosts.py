"""The signals, decisions and advice for synthetic reports of a cluster with host nodes."""

from dataclasses import replace
from unittest import mock

import pytest

from kvorum.autoscaler.control.controller import Controller
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.cost import CostSettings
from kvorum.autoscaler.loop import ControlLoop
from kvorum.autoscaler.model import HostTraffic, Observation
from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.autoscaler.signals.estimator import Reading, SignalEstimator
from kvorum.core.limits import SLOTS
from kvorum.core.status.reuse import bucket_of
from kvorum.v1.load_pb2 import ReuseSample
from tests.unit.autoscaler.signals.test_estimator import ARENA, DOWN, SETTINGS, load, read, report

CONTROL = ControlSettings()
DAY_S = 86_400


def directory(blocks=0, **gauges):
    return {"directory_capacity": 1_000, "host_blocks": blocks, **gauges}


def with_host(shards=1, blocks=0, **rates):
    estimator = SignalEstimator(SETTINGS)
    for at in (100, 110):
        gauges = directory(blocks, hosts=[report("gpu-0", at, **rates)])
        reading = estimator.update(at, load(at, shards, gauges=gauges))
    return reading


def decide(reading, shards):
    """Return the decision after the cooldowns."""
    controller = Controller(CONTROL)
    fields = {name: getattr(reading, name) for name in ("demand", "offloadable", "floor")}
    seen = Observation(time_s=0, shards=shards, **fields)
    decisions = [controller.step(replace(seen, time_s=300 * step)) for step in range(6)]
    return next((one for one in decisions if one.action != "hold"), decisions[-1])


def test_a_busy_host_counts_once_in_the_signals_and_is_no_demand():
    reading = with_host(
        hit_tokens=30, missed_tokens=10, evicted_bytes=7, sent_bytes=1e9, bulk_cpu_s=1, refused=9
    )
    signals = reading.signals
    assert (signals["token_hit_ratio"], signals["eviction_rate"], signals["hosts"]) == (0.75, 7, 1)
    assert (reading.demand, reading.degraded) == (0, "")


def test_hosts_that_come_go_or_restart_change_rates_only_by_their_own():
    def host(number, uptime_s, **more):
        return report(f"gpu-{number}", uptime_s, evicted_bytes=10, **more)

    steps = [
        ([host(0, 500)], None),
        ([host(0, 510), host(1, 9_000)], 10),  # its earlier evictions are not recent
        ([host(0, 520), host(1, 9_010)], 20),
        ([host(0, 520), host(1, 9_020)], 20),  # no newer report
        ([host(0, 10, incarnation=2), host(0, 521), host(1, 9_030)], 20),
        ([host(0, 20, incarnation=2)], 10),
    ]
    estimator = SignalEstimator(SETTINGS)
    for step, (hosts, rate) in enumerate(steps):
        at, down = 100 + 10 * step, {"kvorum-a-0": DOWN} if step % 2 else None
        cluster = load(at, gauges=directory(hosts=hosts), others=down)
        assert estimator.update(at, cluster).signals["eviction_rate"] == rate


@pytest.mark.parametrize("shards", [1, 4, 16])
def test_only_the_cpu_time_that_shards_divide_is_demand(shards):
    lookups = 800 / shards
    cpu_s = 0.05 + (lookups + 600) / 1_000
    rates = {"directory_lookups": lookups, "host_upkeep_calls": 600, "control_cpu_s": cpu_s}
    assert read(shards, gauges=directory(), **rates).demand == pytest.approx(1.6)


@pytest.mark.parametrize(
    ("blocks", "rates", "level", "edges"),
    [
        (2_000, {"sent_bytes": 10}, 2, 0),
        (0, {"directory_lookups": 900, "control_cpu_s": 1, "sent_bytes": 10}, 2, 0),
        (0, {"received_bytes": 2_000, "sent_bytes": 10}, 2, 0),
        (0, {"sent_bytes": 2_000, "grpc_sent_bytes": 1_990}, 2, 0),
        (0, {"sent_bytes": 2_000}, 3, 3),
        (9_000, {"sent_bytes": 2_000}, 3, 3),
    ],
)
def test_edges_start_only_for_what_members_serve(blocks, rates, level, edges):
    decision = decide(read(gauges=directory(blocks), **rates), 1)
    assert (decision.level, decision.edges) == (level, edges)
    assert decision.shards >= 3


def test_the_directory_limits_a_scale_in():
    reading = read(8, gauges=directory(1_700))
    assert (reading.demand, reading.floor) == (1.7, (3, "the directory"))
    assert decide(replace(reading, demand=0), 8).shards == 3


@pytest.mark.parametrize(
    ("pinned", "shards"),
    [
        ({0: 40, SLOTS - 1: 40}, 1),
        ({0: 50, SLOTS // 2: 50}, 2),
        ({SLOTS // 2: 50, SLOTS - 1: 50}, 3),
    ],
)
def test_a_scale_in_leaves_room_for_the_pins_of_every_member(pinned, shards):
    """All members report all pins, as during a migration. The last two would share a member."""
    gauges = {"pinned_bytes": pinned, "pinned_bytes_max": 100}
    reading = read(3, gauges=gauges)
    assert (reading.demand, decide(reading, 3).shards) == (0, shards)
    assert read(3, gauges=directory(**gauges)).demand == sum(pinned.values()) / 100


@pytest.mark.parametrize(
    ("disk", "distance", "memory_gain", "from_disk", "disk_gain"),
    [
        (0, 1, 0, 0, 0),
        (0, 2, 0.4, 0, 0.4),
        (0, 3, 0, 0, 0.4),
        (9, 2, 0, 0.4, 0),
        (9, 16, 0, 0, 0.4),
    ],
)
def test_gain_of_larger_hosts(disk, distance, memory_gain, from_disk, disk_gain):
    bucket = bucket_of(distance * ARENA)
    reuse = ReuseSample(tokens=1_000, samples=500, first_bucket=bucket, reused_tokens=[400])
    reading = with_host(gauges={"reuse": reuse, "cold_bytes": disk * ARENA})
    signals = reading.signals
    assert (signals["host_memory_gain"], signals["host_disk_gain"]) == (memory_gain, disk_gain)
    assert (reading.host_growth[0].from_disk, reading.demand) == (from_disk, 0)


def test_the_cost_model_counts_remote_hits_and_warns_only_of_a_surplus():
    reading = with_host(3, 1_500, hit_tokens=90, remote_hit_tokens=30, missed_tokens=10)
    model = reading.cost_model(CostSettings(), CONTROL, 3)
    assert [model.estimate(size).hit_ratio for size in (1, 2)] == pytest.approx([0.8, 0.9])
    assert model.recommended() == 2
    assert [size for size in range(1, 6) if model.is_marginal_low(size)] == [4, 5]


async def test_hosts_are_warmed_before_their_daily_peak_also_by_a_successor():
    stored, admin = {}, mock.Mock()
    admin.policies.get = mock.AsyncMock(side_effect=lambda name: stored.get(name, b""))
    admin.policies.set = mock.AsyncMock(side_effect=lambda n, value, **_: stored.update({n: value}))
    first, second = (ControlLoop(admin, None, AutoscalerSettings(), "test", 1) for _ in range(2))

    def warms(loop, time_s):
        is_peak = 8 <= time_s % DAY_S / 3_600 < 18
        hosts = HostTraffic(tokens_per_s=5e6 if is_peak else 1e6)
        return loop._forecast_host_peak(time_s, Reading(signals={"hosts": 9}, hosts=hosts))

    assert not any(warms(first, at) for at in range(0, 4 * DAY_S, 300))
    await first._store_history()
    await second._restore()
    for forecaster in second._forecasters().values():
        forecaster.refit()
    hours = [at % DAY_S / 3_600 for at in range(4 * DAY_S, 5 * DAY_S, 300) if warms(second, at)]
    assert (hours[0], hours[-1]) == pytest.approx((7, 8), abs=0.25)
