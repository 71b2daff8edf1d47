"""Host nodes and members that are lost, restarted or paused."""

import shutil
import time

import pytest

from kvorum.client import MissReason, NamespacePolicy
from kvorum.core.errors import QuotaError
from kvorum.core.keys import KnownKeys
from kvorum.node.member.cluster.hosts import DOWN_AFTER_S
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import (
    MIB,
    MODEL,
    holders,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def fleet(tmp_path):
    with new_fleet(tmp_path, hosts=2, disk_bytes=128 * MIB) as fleet:
        yield fleet


def wait_for_home(client, prompt, name):
    """A client notices a failure only when it makes a request."""
    eventually(lambda: client.lookup(prompt.tokens) is None or home_of(client) == name)


def wait_for_locations(fleet, count):
    eventually(
        lambda: fleet.member_counters("directory_locations"),
        holds=lambda found: min(found) >= count,
    )


def test_a_restarted_host_has_its_disk_without_what_changed_meanwhile(fleet, caplog):
    kept, deleted, replaced, unpinned, later = (prompt_of(20, number) for number in range(5))
    with fleet.engines(0, 1) as (own, other), fleet.engines(0) as (invalidated,):
        for prompt in (kept, deleted, replaced, unpinned):
            store(own, prompt)
        store(invalidated, kept)
        own.pin(unpinned.tokens)
        fleet.wait_for_disk(0)
        fleet.cluster.kill("host-0")

        store(own, later)
        assert set(holders(own, later)) == {"host-1"}
        assert "cannot reach host node host-0" in caplog.text
        assert holders(other, kept) == []
        other.delete(deleted.tokens)
        other.unpin(unpinned.tokens)
        new = replaced.other_kv(9, fingerprint=MODEL)
        store(other, new, overwrite=True)
        fleet.admin(lambda admin: admin.invalidate(invalidated.namespace), "alpha")
        for member in fleet.cluster.members:  # the changes are on their disks
            fleet.cluster.restart(member.name)

        fleet.cluster.restart("host-0")
        status = fleet.status(0)
        assert (status.blocks, status.pinned_bytes) == (40, 0)
        wait_for_home(own, kept, "host-0")
        assert holders(own, deleted) == holders(invalidated, kept) == []
        eventually(lambda: is_restored(other, kept) and is_restored(own, new))


def test_a_lost_paused_or_restarted_member_costs_no_hit(fleet):
    prompts, cluster = [prompt_of(20, number) for number in range(8)], fleet.cluster
    with fleet.engines(0, 1) as (writer, reader):

        def check():
            for prompt in prompts:
                assert holders(writer, prompt) == holders(reader, prompt) == ["host-0"] * 20

        for prompt in prompts:
            store(writer, prompt)
        for member in cluster.members:
            wait_for_locations(fleet, 160)
            for fault in (cluster.pause, cluster.kill, cluster.restart):
                fault(member.name)
                check()
        cluster.kill(member.name)
        started_s = fleet.status(0).uptime_s
        while fleet.status(0).uptime_s < started_s + 12:  # beyond the lease that it gave
            check()
        assert reader.delete(prompts[0].tokens) == 20
        assert holders(writer, prompts[0]) == []


def test_a_stall_of_all_nodes_marks_no_host_as_down(fleet):
    prompt, cluster = prompt_of(20, 1), fleet.cluster
    with fleet.engines(0, 1) as (writer, reader):
        store(writer, prompt)
        wait_for_locations(fleet, 20)
        nodes = [*cluster.members, *cluster.hosts]
        for node in nodes:
            cluster.pause(node.name)
        time.sleep(DOWN_AFTER_S + 1)
        for node in nodes:
            cluster.resume(node.name)
        eventually(lambda: is_restored(reader, prompt))
    for member in cluster.members:
        assert "host is silent" not in (cluster.directory / f"{member.name}.log").read_text()


def test_a_host_stops_serving_without_most_members_and_keeps_its_blocks(fleet):
    prompt, members = prompt_of(4, 1), fleet.cluster.members[:2]
    with fleet.engines(0) as (client,):
        store(client, prompt)
        for member in members:
            fleet.cluster.pause(member.name)
        eventually(lambda: not fleet.counter(0, "lease_ms"))
        assert not client.lookup(prompt.tokens, budget_s=1)
        for member in members:
            fleet.cluster.resume(member.name)
        eventually(lambda: holders(client, prompt) == ["host-0"] * 4, deadline_s=60)


def test_a_holder_that_hangs_during_a_copy_is_a_timeout_and_not_blamed_on_the_home(tmp_path):
    prompt = prompt_of(4, 1)
    with new_fleet(tmp_path, zones=1, hosts=2) as fleet, fleet.engines(0, 1) as (holder, reader):
        store(holder, prompt)
        wait_found(reader, prompt)
        hit = reader.lookup(prompt.tokens, budget_s=30)
        fleet.cluster.pause("host-0")
        assert reader.fetch(hit, deadline_s=0.8).reason is MissReason.TIMEOUT
        eventually(lambda: fleet.counter(1, "failed_copies"))
        assert home_of(reader) == "host-1"
        fleet.cluster.resume("host-0")
        eventually(lambda: is_restored(reader, prompt))


def test_a_host_that_missed_more_deletes_than_the_logs_hold_discards_that_namespace(tmp_path):
    prompt, other = prompt_of(4, 1), prompt_of(4, 2)
    with (
        new_fleet(tmp_path, zones=1, hosts=1) as fleet,
        fleet.engines(0) as (client,),
        fleet.engines(0) as (unaffected,),
    ):
        store(client, prompt)
        store(client, other)
        store(unaffected, prompt)
        fleet.cluster.pause("host-0")
        wait_for_home(client, prompt, None)
        client.delete(prompt.tokens)
        for batch in range(256):
            keys = tuple((batch << 10 | n).to_bytes(64, "little") for n in range(1_024))
            client.run(client.core.operations.delete(KnownKeys(keys, 128), None))
        fleet.cluster.resume("host-0")
        log = fleet.cluster.process("host-0").log
        eventually(lambda: "discarding a namespace" in log.read_text(), deadline_s=60)
        eventually(lambda: fleet.counter(0, "ready"), deadline_s=120)
        wait_for_home(client, prompt, "host-0")
        assert holders(client, prompt) == holders(client, other) == []
        eventually(lambda: is_restored(unaffected, prompt))


@pytest.mark.alone
def test_one_lost_host_of_twelve_costs_only_its_own_long_prompts(tmp_path):
    prompts = [prompt_of(256, number) for number in range(12)]  # 32k tokens each
    with new_fleet(tmp_path, hosts=12, memory_bytes=32 * MIB) as fleet:
        for number, prompt in enumerate(prompts):
            with fleet.engines(number, namespace="long") as (engine,):
                store(engine, prompt)
        wait_for_locations(fleet, 12 * 256)
        fleet.cluster.kill("host-11")
        with fleet.engines(0, namespace="long") as (reader,):
            assert [len(holders(reader, prompt)) for prompt in prompts] == [256] * 11 + [0]


def test_tenants_are_separate_and_quotas_apply_on_each_host(tmp_path):
    prompt = prompt_of(32, 1)
    with (
        new_fleet(tmp_path, hosts=2, tenants=TOKENS) as fleet,
        fleet.engines(0, 1, namespace="same") as (writer, reader),
        fleet.engines(0, 1, namespace="same", tenant="beta") as others,
    ):
        store(writer, prompt)
        wait_found(reader, prompt)
        assert [holders(one, prompt) for one in others] == [[], []]
        assert not fleet.admin(lambda admin: admin.set_quota("alpha", MIB))
        assert not is_restored(reader, prompt)
        assert 0 < fleet.status(1).used_bytes <= MIB
        assert isinstance(reader.store(prompt.tokens, prompt.kv).blocks[-1].error, QuotaError)
        store(others[1], prompt)


@pytest.mark.usefixtures("short_timers")
def test_a_second_shard_takes_half_of_the_directory_and_costs_no_block(tmp_path):
    prompts = [prompt_of(100, number) for number in range(4)]
    with new_fleet(tmp_path, zones=1, hosts=2) as fleet, fleet.engines(0, 1) as (writer, reader):
        for prompt in prompts:
            store(writer, prompt)
        shard = fleet.cluster.add_shard()
        fleet.admin(lambda admin: admin.shards.rebalance(add=[shard]))
        eventually(lambda: fleet.admin(lambda admin: admin.shards.moves()).is_over, deadline_s=200)
        eventually(
            lambda: fleet.member_counters("directory_locations"),
            holds=lambda counts: sum(counts) == 400 and min(counts) > 150,
        )
        # A host that gets the last map only now lists its blocks again, and they miss briefly.
        eventually(lambda: all(is_restored(reader, prompt) for prompt in prompts))
        assert writer.delete(prompts[0].tokens) == 100
        assert holders(reader, prompts[0]) == []


def test_a_rebuilt_cluster_gets_no_block_from_a_hosts_disk(tmp_path):
    prompt, options = (
        prompt_of(4, 1),
        {"namespace": "n", "policy": NamespacePolicy(locality="host")},
    )
    with new_fleet(tmp_path, zones=1, hosts=1, disk_bytes=64 * MIB) as fleet:
        with fleet.engines(0, **options) as (client,):
            store(client, prompt)
        name = fleet.cluster.members[0].name
        fleet.cluster.shut_down(["host-0", name])
        shutil.rmtree(tmp_path / "state" / name)
        fleet.cluster.restart(name)
        with fleet.engines(0, **options) as (client,):
            assert home_of(client) is None
            store(client, prompt_of(4, 2))  # the members stand in
            fleet.cluster.restart("host-0")
            wait_for_home(client, prompt, "host-0")
            assert holders(client, prompt) == []
