"""Hosts and edges that the members refuse, for a while or because the cluster was recovered."""

import shutil

import pytest

from kvorum.client import NamespacePolicy
from kvorum.client.cluster.checks import node_health
from kvorum.core.status.host_status import TOKEN_REFUSED
from kvorum.placement.credentials import HOST
from tests.integration.cli.commands import call
from tests.integration.hosts.fleet import MIB, holders, home_of, is_restored, new_fleet, prompt_of
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HOUR = NamespacePolicy(locality="host", host_lease_s=3_600)
OLD, NEW = prompt_of(4, 1), prompt_of(4, 2)


def not_ready(fleet, number):
    host = fleet.cluster.hosts[number]
    health = fleet.admin(lambda admin: node_health(admin._rpc, host, b"", TIMEOUT_S))
    return "; ".join(health.not_ready)


def test_a_host_stops_serving_while_its_token_is_refused_and_keeps_its_blocks(tmp_path):
    with (
        new_fleet(tmp_path, zones=1, hosts=1) as fleet,
        fleet.engines(0, policy=HOUR) as (client,),
    ):
        store(client, OLD)
        change = fleet.admin(lambda admin: admin.credentials.rotate(HOST, overlap_s=0))
        eventually(lambda: "the members refuse this host: its token" in not_ready(fleet, 0))
        assert not is_restored(client, OLD)
        assert [one["problem"] for one in fleet.json("status")["hosts"]] == [TOKEN_REFUSED]
        (tmp_path / "host.token").write_text(change.token)
        eventually(lambda: is_restored(client, OLD))


@pytest.mark.fresh_processes  # a forked node cannot start a second data process
def test_hosts_and_edges_join_a_recovered_cluster_without_their_blocks(tmp_path):
    """Follow the backup guide. host-1 is paused meanwhile, and its lease outlasts the test."""
    old, new, backup = tmp_path / "pki", tmp_path / "new", str(tmp_path / "backup")
    with (
        new_fleet(tmp_path, zones=1, hosts=2, disk_bytes=64 * MIB) as fleet,
        fleet.engines(0, 1, namespace="kv", policy=HOUR) as clients,
    ):
        cluster, member = fleet.cluster, fleet.cluster.members[0].name
        edge = cluster.add_edge()
        for number, client in enumerate(clients):
            store(client, OLD)
            fleet.wait_for_disk(number)
        fleet.json("backup", backup)
        assert fleet.json("restore", backup)["absent_hosts"] == []
        cluster.pause("host-1")
        cluster.kill(member)
        assert is_restored(clients[0], OLD)

        shutil.rmtree(tmp_path / "state" / member)
        shutil.copy(cluster.cluster_file, old)
        assert call("init", str(new), f"--recover-from={old}").code == 0
        shutil.copy(new / "cluster.toml", cluster.cluster_file)
        cluster.restart(member)
        eventually(lambda: "the members refuse this host" in not_ready(fleet, 0))
        assert not is_restored(clients[0], OLD)
        edge_log = tmp_path / f"{edge}.log"
        eventually(lambda: "the members refuse this edge" in edge_log.read_text())

        restored = fleet.json("restore", backup, "--replace-tenants")
        assert restored["absent_hosts"] == ["host-0", "host-1"]
        with fleet.engines(0, namespace="kv", policy=HOUR) as (deleter,):
            assert deleter.delete(OLD.tokens).unconfirmed == ("host-0", "host-1")
            shutil.copy(new / "host.token", tmp_path)
            eventually(lambda: deleter.delete(NEW.tokens).unconfirmed == ("host-1",))
            assert fleet.json("status")["absent_hosts"] == ["host-1"]
            cluster.resume("host-1")
            eventually(lambda: not deleter.delete(NEW.tokens).unconfirmed)

        for number, client in enumerate(clients):
            name = f"host-{number}"
            eventually(lambda client=client: client.store(NEW.tokens, NEW.kv))
            eventually(lambda c=client, name=name: is_restored(c, NEW) and home_of(c) == name)
            eventually(lambda number=number: not not_ready(fleet, number))
            assert holders(client, OLD) == []
        eventually(lambda: [one.ready for one in fleet.edges()] == [True])
