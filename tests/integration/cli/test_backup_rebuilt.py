"""A cluster loses all its volumes, while its scheduled backups go on."""

import asyncio
import shutil
import time
from dataclasses import replace
from decimal import Decimal

import pytest

from kvorum.cli import LocalCluster
from kvorum.client.admin.backups import Backups
from kvorum.core.errors import InternalError
from kvorum.core.pricing import PriceList
from tests.integration.cli.commands import SMALL
from tests.integration.cli.test_backup import site_of
from tests.integration.support.audits import auditor
from tests.integration.support.usage import admin_token, billed, report, with_admin

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NODE = "kvorum-a-0"
HIT = [{"first_token": 0, "tokens": 2_048}]


def rebuild(cluster):
    cluster.kill(NODE)
    shutil.rmtree(cluster.directory / "state" / NODE)
    process = cluster.process(NODE)
    process.start(await_readiness=True)
    process.wait_ready(time.monotonic() + 60)


async def configure(admin):
    await admin.billing.set_prices(PriceList(Decimal("0.0000025")))
    await admin.billing.add_hot_prefix("terms", [1] * 256, tenant="default", namespace="chat")
    await admin.edges.offload(0.25)
    await admin.shards.throttle(1 << 20)


async def settings(admin):
    moves = await admin.shards.moves()
    calls = admin.billing.prices(), admin.billing.hot_prefixes(), admin.edges.offloaded()
    return moves.bytes_per_s, await asyncio.gather(*calls)


def test_the_lost_clusters_backups_stay_and_restore_its_settings_usage_and_findings(tmp_path):
    root = tmp_path / "backups"
    with LocalCluster(replace(SMALL, zones=1)) as cluster:
        site, token = site_of(cluster), admin_token(cluster)

        def nightly():
            return site.run("backup", str(root), "--keep", "1", "--json").value

        with auditor(cluster) as engines:
            _, ledger = engines.stop_writer()
        with_admin(cluster.endpoints, token, configure)
        zone_prices = site.run("prices", "--cross-zone-price", "0.02", "--json").value
        before = with_admin(cluster.endpoints, token, settings)
        report(cluster.endpoints[0], "chat", HIT)
        assert nightly()["losses"] == []
        (good,) = root.iterdir()

        rebuild(cluster)
        assert nightly()["not_pruned"] == [good.name]
        assert str(good) in site.run("restore", str(root), code=1).err
        report(cluster.endpoints[0], "chat", HIT)
        for _ in range(2):
            site.run("restore", str(good))
            assert billed(cluster, "chat", token) == (2, 4_096, 0, Decimal("793.601984"))
        assert with_admin(cluster.endpoints, token, settings) == before
        assert site.run("prices", "--json").value == zone_prices
        with auditor(cluster) as engines:
            assert engines.read()[1] == ledger

        nightly()
        assert len(list(root.iterdir())) == 2
        rebuild(cluster)
        site.run("restore", str(root))  # the newest backup continues the first
        assert billed(cluster, "chat", token)[0] == 2


def test_a_failed_run_of_a_series_leaves_no_files(cluster, kvorum, tmp_path, monkeypatch):
    async def fail(*_):
        assert list(tmp_path.glob("*/catalog.pb"))
        raise InternalError("failed")

    monkeypatch.setattr(Backups, "export_page", fail)
    assert kvorum("backup", str(tmp_path), "--keep=1", f"--cluster={cluster.cluster_file}").code
    assert list(tmp_path.iterdir()) == []
