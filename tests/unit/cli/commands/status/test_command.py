"""`kvorum status` sums correctly, derives health from shards, and fits the terminal."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from kvorum.cli.commands.status.command import check_admitted, plain, report, tables
from kvorum.client import (
    GroupReplica,
    NamespaceUse,
    NodeInfo,
    NodeState,
    NodeStatus,
    PeerLag,
    Topology,
)
from kvorum.client.admin.hosts import HostInfo
from kvorum.core.errors import UnauthenticatedError, UnavailableError
from kvorum.core.status.host_status import NO_RESPONSE
from kvorum.core.status.tenants import ARENA_WAITING, DEFAULT_EXPOSED
from kvorum.tools.health import Health, health
from kvorum.tools.text import Table, format_size, format_uptime

GIB = 1 << 30


def replica(**values: object) -> GroupReplica:
    leads = GroupReplica("shard-0", "follower", "kvorum-a-0", 3, True, 40, 38, 4_096, "", {})
    return replace(leads, **values)  # type: ignore[arg-type]


def node(zone: str, shard: int, **values: object) -> NodeStatus:
    info = NodeInfo(f"kvorum-{zone}-{shard}", zone, shard, "127.0.0.1:1", NodeState.UP, 7)
    full: dict[str, object] = {
        "arena_bytes": GIB,
        "used_bytes": GIB // 4,
        "blocks": 10,
        "lookup_hits": 3,
        "lookup_misses": 1,
        "uptime_s": 5.0,
        "peers": (PeerLag("peer", "z", True, 2, 2 << 20, 1.5, 0),),
        "namespaces": (NamespaceUse("files", 10, GIB // 4, 3, 1, GIB // 2),),
        "groups": (replica(),),
    }
    values["counters"] = {"ready": 1} | values.get("counters", {})
    return NodeStatus(info=info, **{**full, **values})  # type: ignore[arg-type]


def dead(zone: str, shard: int) -> NodeStatus:
    return NodeStatus(info=node(zone, shard).info, error=UnavailableError("no answer"))


def draining(zone: str, shard: int) -> NodeStatus:
    whole = node(zone, shard)
    return replace(whole, info=replace(whole.info, state=NodeState.DRAINING))


def topology(nodes: list[NodeStatus]) -> Topology:
    infos = tuple(item.info for item in nodes)
    return Topology("local", 1, b"d" * 32, infos, {0: 8192, 1: 8192}, "kvorum-a-0")


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([node("a", 0), node("b", 0)], Health.OK),
        ([node("a", 0), dead("b", 0)], Health.DEGRADED),
        ([node("a", 0), draining("b", 0)], Health.DEGRADED),
        ([node("a", 0), dead("a", 1)], Health.DOWN),
        ([draining("a", 0)], Health.DOWN),
        ([node("a", 0), node("b", 0, groups=(replica(halted="disk"),))], Health.DEGRADED),
        ([node("a", 0), node("b", 0, groups=(replica(is_voter=False),))], Health.DEGRADED),
        ([node("a", 0), node("b", 0, counters={"ready": 0})], Health.DEGRADED),
        ([node("a", 0, counters={"strong_disk_failed": 1})], Health.DEGRADED),
        ([node("a", 0, counters={"ready": 1, "cold_failed_drives": 1})], Health.DEGRADED),
        ([node("a", 0, groups=(replica(leader=""),))], Health.DOWN),
        ([], Health.DOWN),
    ],
)
def test_health_is_that_of_the_worst_shard(nodes: list[NodeStatus], expected: Health) -> None:
    assert health(nodes) is expected


def test_a_stopped_shard_matters_only_if_it_has_slots_or_the_control_group() -> None:
    nodes = [node("a", 0), node("a", 1), dead("a", 2)]
    assert report(topology(nodes), nodes)["health"] == "ok"
    nodes = [dead("a", 0), node("a", 1)]
    emptied = replace(topology(nodes), slots_by_shard={1: 16_384})
    assert report(emptied, nodes)["problems"][0] == "shard 0 has no node that is up"


def test_token_rejection_is_raised_if_no_node_responds_successfully() -> None:
    refusing = replace(dead("b", 0), error=UnauthenticatedError("invalid bearer token"))
    with pytest.raises(UnauthenticatedError, match="invalid bearer token"):
        check_admitted([dead("a", 0), refusing])
    check_admitted([node("a", 0), refusing])
    check_admitted([dead("a", 0), dead("b", 0)])


def test_json_report_sums_over_nodes_zones_and_namespaces() -> None:
    nodes = [node(zone, shard) for zone in "ab" for shard in (0, 1)] + [dead("c", 0)]
    value = json.loads(json.dumps(report(topology(nodes), nodes)))
    assert value["health"] == "degraded"
    assert value["total"] == {
        "nodes": 5,
        "nodes_up": 4,
        "blocks": 40,
        "used_bytes": GIB,
        "arena_bytes": 4 * GIB,
        "fill": 0.25,
        "lookup_hits": 12,
        "lookup_misses": 4,
        "hit_ratio": 0.75,
    }
    for part in ("zones", "shards"):
        assert sum(item["blocks"] for item in value[part]) == 40
    assert value["namespaces"] == [
        {
            "name": "files",
            "host_blocks": 0,
            "disk_bytes": 0,
            "blocks": 40,
            "used_bytes": GIB,
            "lookup_hits": 12,
            "lookup_misses": 4,
            "cross_zone_bytes": 2 * GIB,
            "hit_ratio": 0.75,
            "cross_zone_cost": None,
        }
    ]
    (silent,) = [item for item in value["nodes"] if item["state"] == "down"]
    assert "no answer" in silent["error"]
    assert silent["hit_ratio"] is None


def test_shard_shows_the_hot_slots_that_its_nodes_report() -> None:
    nodes = [replace(node("a", 0), counters={"spread_slots": 2}), node("b", 0), node("a", 1)]
    value = report(topology(nodes), nodes)
    assert [shard["hot_slots"] for shard in value["shards"]] == [2, 0]


def test_cross_zone_cost_is_shown_only_with_a_price() -> None:
    nodes = [node("a", 0), node("b", 0)]
    priced = report(topology(nodes), nodes, 0.02)
    assert priced["namespaces"][0]["cross_zone_cost"] == 0.02
    assert plain(priced).splitlines()[-1].endswith("1.0 GiB, cost 0.02")
    assert plain(report(topology(nodes), nodes)).splitlines()[-1].endswith("1.0 GiB")


def test_text_has_a_line_for_every_node() -> None:
    nodes = [node("a", 0), dead("b", 0), draining("c", 0)]
    lines = plain(report(topology(nodes), nodes)).splitlines()
    assert lines[0].endswith("health degraded")
    (up,) = [line for line in lines if line.startswith("kvorum-a-0")]
    assert up.split()[4:8] == ["up", "5", "s", "25.0%"]
    assert up.endswith("1.5 s, 2.0 MiB")
    (down,) = [line for line in lines if line.startswith("kvorum-b-0")]
    assert down.split()[4:6] == ["down", "-"]


def test_disconnected_peer_is_shown() -> None:
    cut = node("a", 0, peers=(PeerLag("p", "b", False, 0, 0, 0.0, 0),))
    nodes = [cut, dead("b", 0)]
    assert "zone b cut off" in plain(report(topology(nodes), nodes))


def test_fitted_table_drops_optional_columns() -> None:
    whole = tables(report(topology([node("a", 0)]), [node("a", 0)]))[0]
    narrow = whole.fitted(80, ("address", "arena", "memory"))
    assert "address" in whole.columns
    assert "address" not in narrow.columns
    assert narrow.rows[0][0] == "kvorum-a-0"
    assert len(narrow.rows[0]) == len(narrow.columns)
    assert whole.fitted(1_000, ("address",)).columns == whole.columns


def test_plain_tables_align() -> None:
    table = Table("t", ("name", "count"), [("a", "1"), ("long name", "100")], left=("name",))
    assert table.plain() == "name       count\na              1\nlong name    100"


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1.0 KiB"),
        (512 << 20, "512.0 MiB"),
        (1 << 50, "1024.0 TiB"),
    ],
)
def test_sizes_are_binary(count: int, text: str) -> None:
    assert format_size(count) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(59.9, "59 s"), (60, "1 min"), (7_200, "2 h"), (200_000, "2 d")]
)
def test_durations_have_one_unit(seconds: float, text: str) -> None:
    assert format_uptime(seconds) == text


def test_group_leader_is_taken_from_the_highest_term() -> None:
    groups = (
        (replica(role="leader", term=2, commit_index=30),),
        (replica(leader="kvorum-c-0"), replica(group="control", term=1, leader="")),
        (replica(role="leader", leader="kvorum-c-0", is_voter=False, refused={"x": "stranger"}),),
    )
    nodes = [node(zone, 0, groups=each) for zone, each in zip("abc", groups, strict=True)]
    value = json.loads(json.dumps(report(topology(nodes), nodes)))
    control, shard = value["groups"]
    assert (control["group"], control["leader"], control["term"]) == ("control", None, 1)
    assert (shard["leader"], shard["term"], shard["commit_index"]) == ("kvorum-c-0", 3, 40)
    assert [each["node"] for each in shard["replicas"]] == [n.info.name for n in nodes]
    rows = next(table for table in tables(value) if table.title == "Consensus groups").rows
    assert rows[0][1] == "none"
    assert rows[1] == (
        *("shard-0", "kvorum-c-0", "3", "2 of 3 vote", "40", "2"),
        *(format_size(4_096), "kvorum-c-0 refuses x: stranger"),
    )


@pytest.mark.parametrize(
    ("counter", "expected", "text"),
    [
        ("cold_drive:hung:/mnt/a:b", "degraded", "drive /mnt/a:b does not respond"),
        ("cold_drive:tmpfs:/mnt/a", "ok", "is on tmpfs"),
        ("cold_drive:of_a_later_release:/mnt/a", "ok", "of_a_later_release"),
        ("cold_erase_lag_s", "ok", "blocks deleted in the last 1 s"),
        ("strong_unerased", "ok", "not erased yet"),
    ],
)
def test_drives_and_pending_erasure_are_shown(counter, expected, text):
    nodes = [node("a", 0, counters={"cold_drives": 2, counter: 1})]
    value = report(topology(nodes), nodes)
    assert value["health"] == expected
    assert text in plain(value)


def test_a_node_that_is_down_does_not_count_as_erased():
    nodes = [node("a", 0), dead("b", 0)]
    shown = [one["unerased"] for one in report(topology(nodes), nodes)["nodes"]]
    assert shown == ["", "unknown: no response"]


def test_supplied_tokens_lead_and_prefetches_stay_out_of_their_share() -> None:
    of_vllm = {"prompt_tokens": 4_000, "supplied_memory_tokens": 300, "supplied_remote_tokens": 700}
    of_sglang = {"supplied_disk_tokens": 5_000, "prefetched_tokens": 5_000}
    hosts = [HostInfo("gpu-0", "a", "h:1", "", 1.0, "1", "", of_vllm)]
    nodes = [node("a", 0, counters=of_sglang, lookup_hits=9, lookup_misses=1)]
    value = report(topology(nodes), nodes, hosts=hosts)
    assert "supplied 25.0% of prompt tokens, health" in plain(value)
    assert tables(value)[0].rows == [("6,000", "300", "5,000", "700", "4,000", "90.0%")]
    assert "supplied 5,000 tokens, health" in plain(report(topology(nodes), nodes))


def test_hundreds_of_hosts_take_a_few_rows_with_the_faulty_ones_first() -> None:
    counters = {
        "arena_bytes": GIB,
        "local_hit_blocks": 6,
        "remote_hit_blocks": 2,
        "missed_blocks": 2,
    }
    hosts = [HostInfo(f"gpu-{n}", "a", "h:1", "", 1.0, "1", "", counters) for n in range(500)]
    hosts[300] = replace(hosts[300], problem=NO_RESPONSE)
    hosts[400] = replace(
        hosts[400], counters=counters | {"cold_drives": 2, "cold_drive:hung:/a": 1}
    )
    nodes = [node(zone, 0, lookup_hits=0, lookup_misses=0) for zone in "abc"]
    value = report(topology(nodes), nodes, hosts=hosts)
    text = plain(value)
    assert "499 of 500 hosts serving, lookup hit ratio 80.0%, health ok" in text
    assert len(value["hosts"]) == 500
    titles = [table.title for table in tables(value)]
    assert titles.index("Host nodes") < titles.index("Members")
    (rows,) = (table.rows for table in tables(value) if table.title == "Host nodes")
    assert [row[:2] for row in rows[:2]] == [("gpu-400", "drive fault"), ("gpu-300", "down")]
    assert rows[12][0] == "488 more in --json"
    assert rows[13][:5] == ("all hosts", "499/500 serve", "-", "60.0%", "20.0%")
    assert ["gpu-400", "/a", "does not respond"] in [
        line.split(None, 2) for line in text.splitlines()
    ]


def test_failing_copies_slow_holders_and_single_pins_are_shown() -> None:
    counters = {
        "busy": {"recent_copies": 1_000, "recent_failed_copies": 20},
        "idle": {"recent_copies": 2, "recent_failed_copies": 2},
        "recovered": {"copies": 50, "failed_copies": 50},
        "avoiding": {"slow_holder:gpu-7": 1},
        "pinning": {"single_pins": 16},
        "failing": {"recent_copies": 20, "recent_failed_copies": 8},
    }
    hosts = [HostInfo(name, "a", "h:1", "", 1.0, "1", "", one) for name, one in counters.items()]
    hosts.append(HostInfo("lost", "a", "h:1", NO_RESPONSE, 9.0, "1", "", {"single_pins": 24}))
    nodes = [node(zone, 0, counters={"absent_host:former": 1}) for zone in "abc"]
    value = report(topology(nodes), nodes, hosts=hosts)
    assert [host["state"] for host in value["hosts"]] == ["up"] * 5 + ["copies failing", "down"]
    assert value["host_total"]["failed_copies"] == 50
    (rows,) = (table.rows for table in tables(value) if table.title == "Problems of host nodes")
    assert rows == [
        ("8 of 20 copies from other hosts failed in 5 minutes", "failing"),
        (NO_RESPONSE, "lost"),
        ("it had pinned blocks with one copy: 24", "lost"),
        ("pinned blocks with one copy: 16", "pinning"),
        ("avoids slow holders: gpu-7", "avoiding"),
        ("has not joined since the restore: give it the new host token, or stop it", "former"),
    ]


@pytest.mark.parametrize(("level", "other_max"), [(0, 0), (1, 1)])
def test_the_table_shows_the_protocol_level_only_while_it_is_behind(level, other_max):
    nodes = [
        node("a", 0, protocol_level=level, protocol_level_max=1),
        node("b", 0, protocol_level_max=other_max),
        dead("c", 0),
    ]
    value = report(topology(nodes), nodes)
    assert value["protocol_level"] == level
    assert [one["protocol_level_max"] for one in value["nodes"]] == [1, other_max, None]
    assert ("protocol level" in plain(value)) == (level == 0)


def test_an_operator_sees_every_tenant_with_its_drives():
    of_hosts = {"used_bytes": 10, "disk_bytes": 100}
    uses = (NamespaceUse("red/kv", 1, 2, 0, 0, hosts=of_hosts, disk_bytes=3),)
    nodes = [node(zone, 0, namespaces=uses, tenant_quotas={"red": 0, "new": 7}) for zone in "ab"]
    value = report(topology(nodes), nodes)
    shown = [
        (x["name"], x["quota_bytes"], x["used_bytes"], x["disk_bytes"]) for x in value["tenants"]
    ]
    assert shown == [("new", 7, 0, 0), ("red", 0, 14, 106)]
    assert "red/kv" in plain(value)
    alone = [replace(one, tenant_quotas={"red": 0}) for one in nodes]
    assert report(topology(alone), alone)["namespaces"][0]["name"] == "kv"


@pytest.mark.parametrize(
    ("counter", "remedy"), [(DEFAULT_EXPOSED, "tenant rotate default"), (ARENA_WAITING, "restart")]
)
def test_tenants_that_are_not_isolated_or_not_served_degrade_the_health(counter, remedy):
    nodes = [node("a", 0, counters={counter: 1})]
    value = report(topology(nodes), nodes)
    assert value["health"] == "degraded"
    assert remedy in value["problems"][0]
