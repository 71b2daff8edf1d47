"""A real Prometheus and a real browser, against a live cluster with traffic."""

from __future__ import annotations

import asyncio
import html
import itertools
import json
import os
import re
import subprocess
import threading

import prometheus_client
import pytest

from kvorum.client import ClientMetrics, Tier
from kvorum.client.monitoring.metrics import PROMPT_TOKENS
from kvorum.core.status.host_status import host_status, host_totals
from kvorum.core.status.supply import Source
from kvorum.node.config import NodeConfig
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Access, Response, Route
from kvorum.node.http.server import HttpServer
from kvorum.node.member.reporting.status_page import STATIC_ROUTES, summary
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.local.ports import free_ports
from kvorum.v1 import cluster_pb2, shard_pb2
from tests.integration.operations.observed import http_get, observed_cluster
from tests.integration.operations.prometheus import DEPLOY, WAIT_S, panels, program, prometheus
from tests.integration.support.clusters import new_file
from tests.integration.support.prompts import Prompt, load
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

NO_DATA = {"GPU memory", "Load level", "Offloaded slots", "Hit ratio of edges"}
"""Panels that need a GPU, an autoscaler or edges."""


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    directory = tmp_path_factory.mktemp("monitoring")
    flags = {"log-format": "json", "log-level": "debug"}
    with observed_cluster(directory, disk_bytes=256 << 20, **flags) as running:
        yield running


@pytest.fixture(scope="module")
def worker(observed):
    """Serve prompts on both tiers in a thread; yield the address of the clients' metrics."""
    registry, done = prometheus_client.CollectorRegistry(), threading.Event()
    metrics = ClientMetrics(registry)
    lengths = itertools.cycle((*PROMPT_TOKENS, max(PROMPT_TOKENS) + 1))

    def serve(*clients):
        for step in itertools.count():
            if done.wait(0.1):
                return
            prompt = Prompt.draw(2, step // 3)
            for client in clients:
                if not load(client, prompt.tokens):
                    client.store(prompt.tokens, prompt.kv)
            length = next(lengths)
            load(clients[0], [0] * length)
            metrics.record_request(0.2, length, 16, cached_tokens=128, ttft_s=0.1)
            metrics.record_skipped_fetch(128)
            clients[0].core.operations.tallies.record_supply({Source.REMOTE: 128}, length)

    with observed.client("chat") as chat, observed.client("kept", tier=Tier.STRONG) as kept:
        metrics.track(chat)
        metrics.track(kept)
        server, _ = prometheus_client.start_http_server(0, "127.0.0.1", registry)
        thread = threading.Thread(target=serve, args=(chat, kept))
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        done.set()
        thread.join()
        server.shutdown()
        server.server_close()


def browse(url, profile):
    """Return the page's DOM after its scripts have run."""
    off = ("gpu", "quic", "background-networking", "component-update", "sync")
    flags = ["--headless", "--no-first-run", "--no-proxy-server", "--virtual-time-budget=2000"]
    flags += [f"--disable-{feature}" for feature in off]
    flags += ["--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    flags += ["--no-sandbox"] if os.geteuid() == 0 else []
    command = [program("chromium"), *flags, f"--user-data-dir={profile}", "--dump-dom", url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True)
    return done.stdout


def test_promtool_accepts_the_metrics_and_the_rules(observed, worker):
    tool = program("promtool")
    for url in (observed.urls()[0], f"http://{worker}"):
        text = eventually(
            lambda url=url: http_get(f"{url}/metrics"),
            "a lookup on each tier is counted",
            holds=lambda text: len(re.findall(rb"hit_tokens_total\{.*\} [1-9]", text)) == 2,
        )
        subprocess.run([tool, "check", "metrics"], input=text, check=True)
    subprocess.run([tool, "test", "rules", DEPLOY / "prometheus/alerts.test.yml"], check=True)


def test_both_processes_log_json(observed):
    lines = observed.cluster.process("kvorum-a-0").log.read_text().splitlines()
    records = [json.loads(line) for line in lines if not line.startswith("ready ")]
    assert {(one["member"], one["process"]) for one in records} == {
        ("kvorum-a-0", "control"),
        ("kvorum-a-0", "data"),
    }


@pytest.mark.smoke
@pytest.mark.usefixtures("worker")
def test_a_browser_shows_the_cluster_with_the_admin_token(observed, tmp_path):
    url = observed.urls()[1]
    eventually(
        lambda: json.loads(http_get(f"{url}/status.json"))["samples"],
        "two samples with traffic, since one is drawn as a dot",
        holds=lambda samples: sum(bool(one["supplied"] and one["p50_s"]) for one in samples) > 1,
    )
    # The browser resolves this name to loopback, as after DNS rebinding.
    named = url.replace("127.0.0.1", "rebound.localhost")
    assert "kvorum-a-0" not in browse(named, tmp_path / "anonymous")
    token = ClusterFile.parse(observed.cluster.cluster_file.read_text()).admin_token
    page = browse(named.replace("//", f"//admin:{token}@"), tmp_path / "admin")
    for text in ("kvorum-a-0", "kvorum-c-0", "zone b", "control leader", "acme/chat", "3 of 3"):
        assert text in page
    assert "Supplied, last minute" in page
    assert page.count("<path ") == 5  # two of the supplied tokens, the hit ratio, p50 and p99


async def test_a_browser_shows_hostile_names_as_text(tmp_path):
    hostile = '"><img src=x onerror=alert(1)><script>document.title="run"</script>'
    cluster_map = new_file(2, free_ports(2)).map
    status = cluster_pb2.GetNodeStatusResponse(
        arena_bytes=1,
        namespaces=[cluster_pb2.NamespaceStatus(name=hostile)],
        activity=cluster_pb2.NodeActivity(moves=[shard_pb2.MoveBatch(step=hostile)]),
    )
    value = summary(cluster_map, {"kvorum-a-0": status})
    value |= {"cluster": hostile, "served_by": hostile, "zones": [hostile, "b"]}
    value["nodes"][0] |= {"name": hostile, "zone": hostile}
    value["nodes"][1] |= {"address": hostile}
    value |= {"edges": [value["nodes"][1]], "offloaded": 0.5}
    counters = {"cold_drives": 1, f"cold_drive:hung:{hostile}": 1}
    hosts = [{"name": hostile, **host_status(hostile, counters)}]
    value |= {"hosts": hosts, "host_total": host_totals(hosts), "directory_fill": 0}

    async def data(_):
        return Response.json(value)

    routes = {**STATIC_ROUTES, "/status.json": Route(data, Access.ADMIN)}
    config = NodeConfig(name="kvorum-a-0")
    server = HttpServer(config, AccessPolicy(pytest.fail, config), routes)
    server.open(cluster_map)
    serving = asyncio.create_task(server.run())
    try:
        page = await asyncio.to_thread(browse, server.url, tmp_path)
    finally:
        serving.cancel()
        await asyncio.wait([serving])
        server.close()
    assert page.count(html.escape(hostile, quote=False)) == 12  # the eleven places, and the title
    assert (page.count("<img "), page.count("<script")) == (1, 1)


def test_the_panels_have_data_without_host_nodes_and_a_killed_zone_fires_its_alert(
    observed, worker
):
    targets = {"members": observed.urls(), "hosts": [], "engines": [worker]}
    with prometheus(observed.directory, targets, has_tls=True) as query:
        for panel in panels("cache", "infrastructure", "service"):
            if panel.title not in NO_DATA and "vLLM" not in (panel.no_value or ""):
                eventually(lambda panel=panel: panel.values(query), panel.title)
        (fill,) = (panel for panel in panels("cache") if panel.title == "Arena fill")
        assert fill.values(query).keys() == {"members"}
        assert query('ALERTS{alertname="KvorumZoneDown"}') == []
        observed.cluster.kill_zone("c")
        firing = 'ALERTS{alertname="KvorumZoneDown", alertstate="firing"}'
        alerts = eventually(lambda: query(firing), "the alert fires", deadline_s=WAIT_S)
        assert [alert["metric"]["member_zone"] for alert in alerts] == ["c"]
