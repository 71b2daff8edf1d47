"""The states that the status page gives to nodes."""

import pytest

from kvorum.core.status.histogram import Histogram
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.reporting.hosts import HostActivity
from kvorum.node.member.reporting.status_page import summary
from kvorum.node.runtime.clock import Clock
from kvorum.v1 import cluster_pb2, host_pb2, load_pb2
from tests.integration.node.rig import local_file


def states(*counters):
    cluster_map = local_file(3).map
    statuses = {
        member.name: cluster_pb2.GetNodeStatusResponse(counters={"ready": 1} | own)
        for member, own in zip(cluster_map.members, counters, strict=False)
    }
    return [node["state"] for node in summary(cluster_map, statuses)["nodes"]]


@pytest.mark.parametrize(
    ("counters", "state"),
    [
        ({"replication_stopped_peers": 1}, "not replicating"),
        ({"ready": 0}, "not ready"),
        ({"ready": 0, "disk_low": 1}, "at a limit"),
        ({"ready": 0, "strong_disk_failed": 1}, "drive failed"),
        ({"cold_drives": 2, "cold_failed_drives": 1}, "drive failed"),
        ({"cold_drives": 1, "cold_drive:slow:/a:b": 1}, "drive suspended"),
        ({"cold_drives": 1, "cold_drive:low_space:/a": 1}, "up"),
    ],
)
def test_node_with_a_fault_is_not_shown_as_up(counters, state):
    assert states(counters, {}, {}) == [state, "up", "up"]


def test_replication_to_a_node_that_is_down_is_no_fault_of_the_others():
    assert states({"replication_stopped_peers": 1}, {}) == ["up", "up", "down"]


def test_samples_have_the_hosts_new_lookups_across_a_restart():
    registry, samples = HostRegistry(1 << 20, Clock()), []
    activity = HostActivity(registry)
    for unix_s, (incarnation, hits) in enumerate([(1, 900), (1, 910), (2, 0), (2, 3)]):
        host = host_pb2.Host(name="gpu-1", incarnation=incarnation)
        counters = {"local_hit_blocks": hits, "remote_hit_blocks": hits}
        registry.register(host_pb2.HostReport(host=host, counters=counters))
        samples.append(activity.sample(unix_s))
    merged = summary(local_file(3).map, {}, samples)["samples"]
    assert [sample["lookup_hits"] for sample in merged] == [0, 20, 0, 6]


def sample_after(*rounds):
    """Return the page's last sample, after some rounds of durations by host."""
    registry = HostRegistry(1 << 20, Clock())
    activity, samples = HostActivity(registry), []
    for unix_s, reports in enumerate(rounds):
        for name, durations in reports.items():
            load = load_pb2.GetLoadResponse(durations=durations)
            registry.register(host_pb2.HostReport(host=host_pb2.Host(name=name), load=load))
        samples.append(activity.sample(unix_s))
    return summary(local_file(3).map, {}, samples)["samples"][-1]


def buckets(*durations_s):
    histogram = Histogram()
    for duration_s in durations_s:
        histogram.observe(duration_s)
    return histogram.counts


def test_samples_have_all_hosts_new_requests_and_the_slowest_hosts_latency():
    sample = sample_after(
        {"fast": buckets(30), "slow": buckets()},
        {"fast": buckets(30, *[0.001] * 8), "slow": buckets(0.1, 0.1), "new": buckets(30)},
    )
    assert sample["requests_per_s"] == 2
    assert 0.05 < sample["p50_s"] < sample["p99_s"] <= 0.1


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (buckets(1), buckets(1)),
        ([], []),
        ([], buckets(1)),
        ([1], [2]),
        (buckets(1, 1), buckets(1)),
    ],
    ids=["idle", "no load", "first load", "other buckets", "older report"],
)
def test_reports_without_usable_new_durations_add_no_latency(before, after):
    sample = sample_after({"gpu-1": before}, {"gpu-1": after})
    assert (sample["requests_per_s"], sample["p99_s"]) == (0, 0)
