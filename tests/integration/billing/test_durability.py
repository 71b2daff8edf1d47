"""Usage through zone loss, restarts, migration and upgrades, each on a cluster of its own."""

import time
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster
from kvorum.core.pricing import PriceList
from tests.integration.billing.test_metering import ONCE, PROMPT, find, opened
from tests.integration.cli.commands import SMALL
from tests.integration.strong.test_on_etcd import etcd  # noqa: F401  # a fixture
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token, billed, flush, report, with_admin

pytestmark = pytest.mark.slow

FREQUENT_SNAPSHOTS = """
from kvorum.cli.main import main
from kvorum.node.member.groups import groups
usual = groups.EmbeddedSettings
groups.EmbeddedSettings = lambda **given: usual(**given, snapshot_entries=2, keep_entries=0)
main()
"""


def times(count):
    return tuple(count * one for one in ONCE)


def operate(cluster, work):
    return with_admin(cluster.endpoints, admin_token(cluster), work)


def test_usage_survives_the_loss_of_each_zone():
    """One of the three zones has the leader, and one has the node that the client reports to."""
    with LocalCluster(SMALL) as cluster, opened(cluster, "chat") as client:
        for count, zone in enumerate("abc", start=1):
            assert client.fetch(find(client)).tokens == 2048
            names = cluster.kill_zone(zone)
            flush(client)
            assert billed(cluster, "chat") == times(count)
            for name in names:
                cluster.restart(name)
            eventually(lambda: client.store(PROMPT.tokens, PROMPT.kv), "a store")


@pytest.mark.parametrize("backend", ["embedded", "etcd"])
def test_everything_survives_a_restart_of_all_nodes(backend, request, tmp_path):
    settings = replace(SMALL, directory=tmp_path / "cluster")
    if backend == "etcd":
        flags = {"consensus": "etcd", "etcd-endpoints": request.getfixturevalue("etcd").endpoint}
        settings = replace(settings, node_flags=flags)
    else:
        wrap = lambda _, command: [command[0], "-c", FREQUENT_SNAPSHOTS, *command[3:]]  # noqa: E731
        settings = replace(settings, wrap=wrap)
    with LocalCluster(settings) as cluster:
        opened(cluster, "chat").close()
        scope = {"tenant": "default", "namespace": "chat"}
        report(cluster.endpoints[0], "chat", [{"tokens": 2048}], reporter=bytes(16))
        operate(cluster, lambda admin: admin.billing.add_hot_prefix("law", range(16), **scope))
        for price in range(8):  # snapshots replace the entries above
            operate(cluster, lambda admin, at=price: admin.billing.set_prices(PriceList(at)))
        if backend == "embedded":
            eventually(lambda: list(cluster.directory.glob("**/control/**/*snap*")), "a snapshot")
        processes = [cluster.process(member.name) for member in cluster.members]
        for process in processes:
            process.kill()
        for process in processes:
            process.start()
        for process in processes:
            process.wait_ready(time.monotonic() + 60)
        assert billed(cluster, "chat") == ONCE
        report(cluster.endpoints[1], "chat", [{"tokens": 2048}], reporter=bytes(16))
        assert billed(cluster, "chat") == ONCE
        assert operate(cluster, lambda admin: admin.billing.prices()) == {("", ""): PriceList(7)}
        assert len(operate(cluster, lambda admin: admin.billing.hot_prefixes())) == 1


def test_usage_continues_when_every_slot_leaves_shard_0():
    settings = replace(SMALL, zones=1, shards=2, spare_shards=1)
    with LocalCluster(settings) as cluster, opened(cluster, "chat") as client:
        client.fetch(find(client))
        flush(client)
        operate(cluster, lambda admin: admin.shards.rebalance(add=[1], remove=[0]))
        eventually(
            lambda: operate(cluster, lambda admin: admin.shards.infos())[0].slots == 0,
            "the migration",
            deadline_s=120,
        )
        eventually(lambda: client.fetch(find(client)), "a fetch")
        flush(client)
        assert billed(cluster, "chat") == times(2)


def test_a_tenant_does_not_see_the_usage_of_a_removed_one_with_its_name():
    with LocalCluster(replace(SMALL, tenants={"alpha": "a" * 32})) as cluster:
        first = operate(cluster, lambda admin: admin.credentials.add_tenant("beta")).token
        report(cluster.endpoints[0], "chat", [{"tokens": 2048}], token=first)
        operate(cluster, lambda admin: admin.credentials.remove_tenant("beta"))
        second = operate(cluster, lambda admin: admin.credentials.add_tenant("beta")).token
        assert billed(cluster, "chat", second) == times(0)
        report(cluster.endpoints[0], "chat", [{"tokens": 2048}], token=second)
        operate(cluster, lambda admin: admin.credentials.rotate("beta"))
        assert billed(cluster, "chat", second) == ONCE
        rows = operate(cluster, lambda admin: admin.billing.usage())
        assert sorted(row.tenant for row in rows) == ["beta", "beta~removed"]
