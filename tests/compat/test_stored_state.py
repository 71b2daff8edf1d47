"""Today's nodes start on files written by each release, and the last one's JSON keys exist."""

import asyncio
import json
import tarfile
from pathlib import Path

import aetcd
import pytest

from kvorum.client import NamedValues
from tests.compat import (
    stored_0_2,
    stored_0_3,
    stored_0_4,
    stored_0_5,
    stored_0_6,
    stored_0_7,
    stored_0_8,
)
from tests.compat import stored_state as state
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.support.release import NEWEST, RELEASES
from tests.integration.support.settling import eventually

HERE = Path(__file__).parent
SINCE_0_2 = list(RELEASES)[1:]
SINCE_0_4 = list(RELEASES)[3:]
SINCE_0_5 = list(RELEASES)[4:]
SINCE_0_6 = list(RELEASES)[5:]
SINCE_0_7 = list(RELEASES)[6:]
SINCE_0_8 = list(RELEASES)[7:]
FORMATS = {
    **dict.fromkeys(RELEASES, (stored_0_2, stored_0_3)),
    **dict.fromkeys(SINCE_0_8, (stored_0_2, stored_0_3, stored_0_8)),
    "0.1.0": (),
    "0.2.0": (stored_0_2,),
}
"""The modules whose writers ran with each release."""
AT_LEVEL_0 = "import kvorum.node.member.cluster.membership as m; m.PROTOCOL_LEVEL = 0\n"
"""Keeps the protocol level from rising, as a member that is down does."""

pytestmark = pytest.mark.slow


def cases(releases, *arguments, newest=pytest.mark.smoke):
    """The newest release is a smoke test, the oldest a slow one, and the others release tests."""
    marks = dict.fromkeys(releases, pytest.mark.release)
    marks[next(iter(releases))] = pytest.mark.slow
    marks[NEWEST] = newest
    return [pytest.param(release, *arguments, marks=mark) for release, mark in marks.items()]


def extract(directory, release, variant):
    with tarfile.open(HERE / f"v{release}/state.tar.xz") as archive:
        members = (member for member in archive if member.name.startswith(f"{variant}/"))
        archive.extractall(directory, members, filter="data")
    return state.Cluster(directory / variant, release, variant)


def assert_blocks_and_named_values(cluster):
    tokens, kv = state.prompt(state.KEPT)
    for tier, codec in state.NAMESPACES:
        with cluster.connected(tier, codec) as client:
            # An arena starts empty, so eventual blocks can only come from the cold or remote tier.
            fetched = eventually(
                lambda: client.fetch(client.lookup(tokens)),
                f"the {tier} {codec} blocks",
                holds=lambda fetched: fetched.tokens == len(tokens),
            )
            assert fetched.kv.tobytes() == kv.tobytes()
            assert client.lookup(state.prompt(state.DELETED)[0], budget_s=5).tokens == 0
    with cluster.connected("strong", "raw") as client:
        for name in state.VALUES:
            assert NamedValues(client).get(name).value == state.value(name)


def missing_keys(before, after, path):
    """List the keys of the shape `before` that `after` lacks or gives another type."""
    if before is None or after is None:
        return []
    if isinstance(before, dict) and isinstance(after, dict):
        if path.endswith((".hot_slots", ".misses", ".refused")):  # their keys depend on the traffic
            return []
        return [
            problem
            for key, item in before.items()
            for problem in missing_keys(item, after.get(key, "absent"), f"{path}.{key}")
        ] + [f"{path}.{key}" for key, item in before.items() if item is None and key not in after]
    if isinstance(before, list) and isinstance(after, list):
        return missing_keys(before[0], after[0], path) if before and after else []
    return [] if before == after else [path]


def assert_json_keys(cluster, subtests, file):
    """Run the commands of a pinned file. Only the last release has those."""
    if cluster.release != NEWEST:
        return
    for command, before in json.loads((HERE / f"v{NEWEST}" / file).read_text()).items():
        with subtests.test(command):
            assert missing_keys(before, cluster.output_shape(command), command) == []


@pytest.mark.parametrize(
    ("release", "variant"),
    [
        *(pytest.param(release, "embedded", marks=pytest.mark.smoke) for release in RELEASES),
        *cases(SINCE_0_2, "log", newest=pytest.mark.slow),  # "fleet-log" is the smoke test
    ],
)
def test_raft_logs_snapshots_payloads_and_cold_segments(tmp_path, subtests, release, variant):
    cluster = extract(tmp_path, release, variant)
    assert any(cluster.directory.glob("a/state/**/*.snap")) == (variant == "embedded")
    if release in SINCE_0_2:
        stored_0_2.check_cluster_state(cluster.directory)
    if release in SINCE_0_8:
        stored_0_8.check_protocol_level(cluster.directory)
    with cluster.running():
        assert_blocks_and_named_values(cluster)
        for formats in FORMATS[release]:
            for check in formats.CHECKS:
                with subtests.test(check.__name__):
                    check(cluster)


@pytest.mark.parametrize("release", cases(SINCE_0_4))
def test_several_drives_blocks_in_use_and_incarnation(tmp_path, subtests, release):
    cluster = extract(tmp_path, release, "drives")
    drives = (*stored_0_4.CURRENT_DRIVES, stored_0_4.STALE_DRIVE)
    with cluster.running(drives=drives), cluster.connected("eventual", "raw") as client:
        for check in stored_0_4.CHECKS:
            with subtests.test(check.__name__):
                check(client)


@pytest.mark.parametrize("release", cases(SINCE_0_5))
def test_host_nodes_pins_and_logs_of_changes(tmp_path, subtests, release):
    members = extract(tmp_path, release, "hosts")
    stored_0_5.check_files(members.directory, release)
    with members.running(), members.running_host(stored_0_5.HOST) as cluster:
        assert_json_keys(cluster, subtests, "json_output_hosts.json")
        for check in stored_0_5.CHECKS:
            with subtests.test(check.__name__):
                check(cluster)


@pytest.mark.parametrize(
    ("release", "variant"), [*cases(SINCE_0_6, "fleet"), *cases(SINCE_0_6, "fleet-log")]
)
def test_log_of_the_hosts_ledger_pins_on_members_and_packs(tmp_path, subtests, release, variant):
    cluster = extract(tmp_path, release, variant)
    assert any(cluster.directory.glob("a/state/**/*.snap")) == (variant == "fleet")
    with cluster.running(), cluster.running_host(stored_0_6.HOST, stored_0_6.HOST_TOKEN_FILE):
        for check in stored_0_6.CHECKS:
            with subtests.test(check.__name__):
                check(cluster)
        assert_json_keys(cluster, subtests, "json_output_fleet.json")  # this drains the host


@pytest.mark.parametrize("release", cases(SINCE_0_7))
def test_state_directory_of_a_single_host_and_compressed_blocks(tmp_path, subtests, release):
    cluster = extract(tmp_path, release, "single")
    stored_0_7.relocate(cluster.directory)
    with stored_0_7.single_host(cluster.directory) as single:
        for check in stored_0_7.SINGLE_HOST_CHECKS:
            with subtests.test(check.__name__):
                check(cluster, single)


@pytest.mark.parametrize("release", SINCE_0_7)
def test_backup_names_the_host_nodes(tmp_path, release):
    stored_0_7.check_hosts_of_the_backup(extract(tmp_path, release, "single"))


@pytest.mark.parametrize("release", cases(SINCE_0_7))
def test_bundles_and_the_list_of_machines(tmp_path, release):
    cluster = extract(tmp_path, release, "bundles")
    stored_0_7.check_bundles(cluster)
    stored_0_7.check_machines(cluster)


@pytest.mark.parametrize("release", cases(SINCE_0_2))
def test_backup_is_restored_into_a_new_cluster(tmp_path, release):
    with extract(tmp_path, release, "restored").running() as cluster:
        if stored_0_3 in FORMATS[release]:
            stored_0_3.check_cluster_file_price(cluster)
        cluster.run_json("restore backup --cluster cluster.toml", check=True)
        if release in SINCE_0_8:
            stored_0_8.check_control_state_of_the_backup(cluster)
        for formats in FORMATS[release]:
            for check in formats.STRONG_CHECKS:
                check(cluster)
        with cluster.connected("strong", "raw") as client:
            for name in state.VALUES:
                assert NamedValues(client).get(name).value == state.value(name)


@pytest.mark.parametrize("variant", ["recovered", "recovered-log"])
@pytest.mark.parametrize("release", SINCE_0_8)
def test_restored_control_state_and_pins_without_drives(tmp_path, subtests, release, variant):
    cluster = extract(tmp_path, release, variant)
    assert any(cluster.directory.glob("a/state/**/*.snap")) == (variant == "recovered")
    with cluster.running(drives=()):
        for check in stored_0_8.RECOVERED_CHECKS:
            with subtests.test(check.__name__):
                check(cluster)


def test_what_is_written_before_the_level_rises_from_0_is_kept(tmp_path):
    cluster = extract(tmp_path, "0.7.0", "log")
    with cluster.running(prelude=AT_LEVEL_0 + state.EARLY_SNAPSHOTS):
        stored_0_8.write_model_account(cluster)
        stored_0_8.write_reused_tenant(cluster)
        stored_0_8.fill_control_log(cluster)
        eventually(lambda: any(cluster.directory.glob("a/state/control/*.snap")), "a snapshot")
        assert cluster.run_json("backup new --cluster cluster.toml", check=True)["losses"] == []
        cluster.run_json("restore new --cluster cluster.toml", check=True)
        assert cluster.run_json("status")["protocol_level"] == 0
    with cluster.running():
        eventually(lambda: cluster.run_json("status")["protocol_level"], "the level's rise")
        stored_0_2.check_usage(cluster)
        stored_0_8.check_model_account(cluster)
        stored_0_8.check_usage_of_a_removed_tenant(cluster)
        assert_blocks_and_named_values(cluster)


@pytest.mark.parametrize("release", cases(RELEASES))
def test_remote_envelopes(tmp_path, release):
    cluster = extract(tmp_path, release, "remote")
    assert not list(cluster.directory.glob("*/cold"))
    with cluster.running():
        assert_blocks_and_named_values(cluster)


@pytest.mark.parametrize("release", cases(RELEASES))
def test_etcd_values(tmp_path, tmp_path_factory, release):
    cluster = extract(tmp_path, release, "etcd")
    server = EtcdServer(tmp_path_factory.mktemp("etcd"))

    async def restore():
        await server.start()
        async with aetcd.Client("127.0.0.1", server.port) as client:
            for key, value in json.loads((cluster.directory / "etcd.json").read_text()).items():
                await client.put(key.encode(), bytes.fromhex(value))

    try:
        asyncio.run(restore())
        with cluster.running(server.endpoint):
            assert_blocks_and_named_values(cluster)
    finally:
        server.close()


@pytest.mark.smoke
@pytest.mark.parametrize("release", RELEASES)
def test_histories(tmp_path, release):
    verdict = extract(tmp_path, release, "embedded").run_json("check history.jsonl")
    assert verdict["ok"]
    assert verdict["operations"] >= 20


@pytest.mark.smoke
def test_json_keys_of_the_commands_and_http_routes(tmp_path, subtests):
    with extract(tmp_path, NEWEST, "embedded").running() as cluster:
        assert_json_keys(cluster, subtests, "json_output.json")


@pytest.mark.smoke
def test_missing_keys_are_detected():
    before = {"a": [{"b": "number", "c": None, "d": "string"}]}
    after = {"a": [{"d": "number", "new": "string"}]}
    assert missing_keys(before, after, "x") == ["x.a.b", "x.a.d", "x.a.c"]
