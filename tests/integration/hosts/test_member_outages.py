"""Engines keep their host node for the namespace's lease, whatever happens to the members."""

import itertools

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from kvorum.client.engines.shared.audit.link import AuditLink
from kvorum.core.audit.ledger import Ledger, Report
from kvorum.core.errors import KvorumError
from tests.integration.hosts.fleet import MIB, MODEL, home_of, is_restored, new_fleet, prompt_of
from tests.integration.operations.test_membership import administer
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HOUR = NamespacePolicy(locality="host", host_lease_s=3_600)
SEEDS = itertools.count(1)
OLD = prompt_of(2, 0)


@pytest.fixture
def fleet(tmp_path):
    with new_fleet(tmp_path, hosts=1) as fleet:
        yield fleet


def stores_and_hits(client):
    new = prompt_of(2, next(SEEDS))
    return (
        client.store(new.tokens, new.kv) and is_restored(client, new) and is_restored(client, OLD)
    )


def refresh(client):
    client.submit(client.core.operations._refresher.refresh(TIMEOUT_S)).result()


def test_only_a_long_lease_outlasts_the_members(fleet):
    cluster = fleet.cluster
    first, second, third = (member.name for member in cluster.members)
    with fleet.engines(0, namespace="long") as (lasting,), fleet.engines(0) as (brief,):
        assert lasting.store(OLD.tokens, OLD.kv)
        assert brief.store(OLD.tokens, OLD.kv)
        fleet.admin(lambda admin: admin.update("long", HOUR, tenant="alpha"))
        link = AuditLink(lasting, Report(engine=1, name="engine"))
        eventually(link._has_ledger.is_set)

        def is_brief_turned_away():
            assert stores_and_hits(lasting)
            return not is_restored(brief, OLD) and home_of(brief) is None

        cluster.kill(first)
        cluster.kill(second)
        eventually(is_brief_turned_away, deadline_s=60, poll_s=0.5)
        with pytest.raises(KvorumError):
            lasting.delete(prompt_of(2, next(SEEDS)).tokens)

        # The last member hangs, is gone, and returns without a quorum.
        for fault in (cluster.pause, cluster.kill, cluster.restart):
            fault(third)
            refresh(lasting)
            lasting.core.operations._refresher._bulk.renew_sessions()
            assert stores_and_hits(lasting)
            assert home_of(lasting) == "host-0"
            assert link.known_ledger() == Ledger()
        link.close()

        cluster.restart(first)
        eventually(lambda: stores_and_hits(brief), deadline_s=60)


@pytest.mark.parametrize("is_last_lost", [False, True], ids=["two members", "all members"])
def test_a_client_returns_to_its_host_without_the_members(fleet, is_last_lost):
    cluster = fleet.cluster
    first, second, third = (member.name for member in cluster.members)
    with fleet.engines(0, policy=HOUR) as (client,):
        assert client.store(OLD.tokens, OLD.kv)
        cluster.kill(first)
        cluster.kill(second)
        cluster.pause("host-0")
        eventually(lambda: not client.lookup(OLD.tokens) and not home_of(client), deadline_s=60)
        if is_last_lost:
            cluster.kill(third)
        cluster.resume("host-0")
        eventually(lambda: home_of(client) == "host-0" and stores_and_hits(client), deadline_s=60)


def test_a_client_can_start_while_one_member_is_left(fleet):
    with (
        fleet.engines(0, namespace="long", policy=HOUR) as (earlier,),
        fleet.engines(0) as (brief,),
    ):
        assert earlier.store(OLD.tokens, OLD.kv)
        assert brief.store(OLD.tokens, OLD.kv)
        for member in fleet.cluster.members[:2]:
            fleet.cluster.kill(member.name)
        eventually(lambda: not is_restored(brief, OLD), deadline_s=60)
        with fleet.engines(0, namespace="long") as (later,):
            eventually(lambda: stores_and_hits(later))


def test_the_first_namespace_is_on_the_hosts_although_a_member_has_never_been_seen(tmp_path):
    settings = LocalSettings(hosts=1, memory_bytes=64 * MIB, directory=tmp_path, start_s=120)
    with LocalCluster(settings) as cluster:
        a, b, c = cluster.members
        cluster.kill(c.name)
        cluster.restart(a.name)
        cluster.restart(b.name)
        options = {"fingerprint": MODEL, "policy": NamespacePolicy(locality="auto")}

        def create():
            try:
                with Client([a.address, b.address], namespace="first", **options) as client:
                    client.connect(10)
            except KvorumError:
                return False
            return True

        eventually(create)
        cluster.restart(c.name)
        namespace = administer(cluster, lambda admin: admin.namespace("first", tenant="default"))
    assert namespace.policy.locality == "host"
