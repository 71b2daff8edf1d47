"""An erasure reaches every copy, also on the drives of nodes that were away."""

from dataclasses import replace

import pytest

from kvorum.client import NamespacePolicy, Tls, prompts
from kvorum.core import limits
from tests.integration.edge.test_edges import TOKENS, edge_blocks, new_site, warm
from tests.integration.hosts.fleet import MIB, MODEL, is_restored, new_fleet, prompt_of
from tests.integration.hosts.test_pin_durability import is_absent
from tests.integration.support.owners import owned_by
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ANN, BOB, PINNED, LATER = (prompt_of(40, number) for number in range(4))


def open_store(fleet):
    tls = Tls.from_files(**fleet.tls_files)
    return prompts.PromptStore(
        fleet.cluster.endpoints, token=TOKENS["alpha"], tls=tls, timeout_s=TIMEOUT_S
    )


def erase(fleet, user):
    with open_store(fleet) as opened:
        return prompts.delete_user(opened, user)


def store_all(client):
    for user, prompt in (("ann", ANN), ("bob", BOB), ("ann", PINNED)):
        with owned_by(user):
            store(client, prompt)
    assert client.pin(PINNED.tokens) == 40


def test_copies_on_hosts_and_drives_keep_their_owner(tmp_path):
    with new_fleet(tmp_path, zones=1, hosts=2, disk_bytes=64 * MIB) as fleet:
        with fleet.engines(0, 1, namespace="n") as (writer, reader):
            store_all(writer)
            eventually(lambda: is_restored(reader, ANN) and is_restored(reader, BOB))
            fleet.wait_for_disk(1)
        fleet.cluster.shut_down(["host-1"])
        done = erase(fleet, "ann")
        assert (done.kept, done.unconfirmed) == (40, ("host-1",))
        fleet.cluster.kill("host-0")
        for host in ("host-0", "host-1"):
            fleet.cluster.restart(host)
        with fleet.engines(0, 1, namespace="n") as engines:
            for engine in engines:
                eventually(lambda engine=engine: is_restored(engine, BOB))
                eventually(lambda engine=engine: is_restored(engine, PINNED))
                assert is_absent(engine, ANN)
            assert erase(fleet, "bob").unconfirmed == ()
            eventually(lambda: all(is_absent(engine, BOB) for engine in engines))


def test_a_member_that_was_stopped_applies_an_erasure_to_its_drives(tmp_path):
    """Method: it has the only copies, so that no peer could name the blocks."""
    policy, away = NamespacePolicy(locality="writer", replicas=1), "kvorum-a-0"
    with (
        new_fleet(tmp_path, hosts=0, disk_bytes=64 * MIB) as fleet,
        fleet.client(namespace="n", fingerprint=MODEL, policy=policy, zone="a") as client,
    ):
        store_all(client)
        fleet.cluster.shut_down([away])
        assert erase(fleet, "ann").unconfirmed == (away,)
        fleet.cluster.restart(away)
        eventually(lambda: is_restored(client, BOB) and is_restored(client, PINNED))
        assert is_absent(client, ANN)
        with owned_by("ann"):
            store(client, LATER)
        fleet.cluster.shut_down([away])
        fleet.cluster.restart(away)
        eventually(lambda: is_restored(client, LATER) and is_restored(client, PINNED))
        assert is_absent(client, ANN)


def test_an_edge_stops_serving_erased_blocks(tmp_path):
    with new_site(tmp_path, zones=1) as site, site.client(namespace="n") as client:
        with owned_by("ann"):
            erased = warm(client, Prompt.draw(4, 1))
        with owned_by("bob"):
            kept = warm(client, Prompt.draw(4, 2))
        with site.direct(site.edges()[0], "n", erased) as present_at_edge:
            assert present_at_edge() == 4
            assert erase(site, "ann") == 4
            eventually(present_at_edge, holds=lambda present: present == 0)
        assert load(client, erased.tokens).tokens == 0
        eventually(lambda: edge_blocks(client, [kept]) == 4)


@pytest.mark.usefixtures("short_timers")
@pytest.mark.parametrize("tier", ["eventual", "strong"])
def test_erasures_during_and_after_a_migration_reach_both_shards(tmp_path, tier):
    policy = NamespacePolicy(locality="spread", tier=tier)
    users = {
        user: [prompt_of(4, seed, number) for number in range(24)]
        for seed, user in enumerate(["during", "after", "kept"])
    }
    with (
        new_fleet(tmp_path, zones=1, hosts=0) as fleet,
        fleet.client(namespace="n", fingerprint=MODEL, policy=policy) as client,
    ):
        for user, own in users.items():
            with owned_by(user):
                for prompt in own:
                    store(client, prompt)
        shard = fleet.cluster.add_shard()
        fleet.admin(lambda admin: admin.shards.rebalance(add=[shard], bytes_per_s=MIB))

        def moves():
            return fleet.admin(lambda admin: admin.shards.moves())

        eventually(lambda: moves().moved)
        assert not moves().is_over
        assert erase(fleet, "during").unconfirmed == ()
        eventually(lambda: moves().is_over, deadline_s=200)
        assert erase(fleet, "after").unconfirmed == ()

        eventually(lambda: all(is_restored(client, prompt) for prompt in users["kept"]))
        assert all(is_absent(client, prompt) for prompt in users["during"] + users["after"])


def test_a_full_host_erases_the_blocks_that_are_only_on_its_drives(tmp_path):
    own = [prompt_of(40, 9, number) for number in range(12)]  # 30 MiB
    with (
        new_fleet(tmp_path, zones=1, hosts=1, memory_bytes=16 * MIB, disk_bytes=128 * MIB) as fleet,
        fleet.engines(0, namespace="n") as (client,),
    ):
        for number, prompt in enumerate(own):
            with owned_by("bob" if number % 2 else "ann"):
                store(client, prompt)
            fleet.wait_for_disk(0)
        assert erase(fleet, "ann") == 6 * 40
        fleet.cluster.kill("host-0")
        fleet.cluster.restart("host-0")
        eventually(lambda: all(is_restored(client, prompt) for prompt in own[1::2]))
        assert all(is_absent(client, prompt) for prompt in own[::2])


def test_many_blocks_that_an_operator_has_pinned_hide_no_other_pin(tmp_path):
    tiny = replace(MODEL, layers=1, kv_heads=1, head_size=2)
    kept = [Prompt.draw(2_100, 1, number, fingerprint=tiny) for number in range(17)]
    own = Prompt.draw(400, 2, fingerprint=tiny)
    assert limits.ERASURE_PAGE_BLOCKS < 17 * 2_100
    with (
        new_fleet(tmp_path, zones=1, hosts=0, memory_bytes=256 * MIB) as fleet,
        fleet.client(namespace="n", fingerprint=tiny) as client,
        open_store(fleet) as opened,
    ):
        with owned_by("ann"):
            for prompt in (*kept, own):
                store(client, prompt)
        for prompt in kept:
            client.pin(prompt.tokens)
        pins = prompts.PinnedPrefixes(opened, client)
        pins.hold("request/owner/#turn", pins.chains.keys(own.tokens, None), 2e9)

        done = prompts.delete_user(opened, "ann")

        assert (done, done.kept) == (400, 17 * 2_100)
        assert is_absent(client, own)
        assert "request/owner/#turn" not in pins.read()
