"""The guide's two deployments, with all traffic on host nodes: dashboards, alerts and the page.

The hosts have drives and overflow their arenas. The members hold only one pinned prefix.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import prometheus_client
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientMetrics, NamespacePolicy
from kvorum.client.lowlevel import access
from kvorum.core.status.supply import Source
from tests.integration.operations.observed import http_get, observed_cluster
from tests.integration.operations.prometheus import Query, panels, prometheus
from tests.integration.operations.test_monitoring import browse
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

ARENA_BYTES = 16 << 20
DISK_BYTES = 256 << 20
BLOCK_BYTES = 4 << 10
PINNED_BLOCKS = 8
PROMPT_BLOCKS = 128
PROMPTS = 40
"""On each host: 20 MiB, so that its arena overflows and its drive does not."""

EMPTY = {
    "GPU memory": "NVIDIA's DCGM exporter is not scraped",
    "Running engines": "No vLLM engine has reported this",
    "Load level": "No autoscaler is running",
    "Offloaded slots": "No autoscaler is running",
    "Hit ratio of edges": "No edge node serves requests",
    # Members get the pins from the host, and the hosts' other blocks not at all.
    "Compression ratio of replication": "Nothing is replicated between zones",
}
"""The panels that have no data, and the reason that each shows instead."""
EMPTY_ON_ONE_HOST = {
    "Replication lag": "Nothing is replicated between zones",
    "Time until a certificate expires": "No node uses TLS",
}
EMPTY_LINES = {
    ("Shards", "desired"): "no autoscaler",
    ("Edges", "desired"): "no autoscaler",
    ("Drives by condition", "{{condition}}"): "a healthy drive has no condition",
    ("Cold tier fill", "{{member}}"): "the members have no drives",
    ("Requests", "{{member}}"): "engines send their data requests to the hosts",
}
"""Queries that may have no data, in panels whose other queries do."""


@dataclass(frozen=True)
class Deployment:
    query: Query
    page_url: str
    hosts: int
    members: int


def one_host(stack, directory):
    settings = LocalSettings(
        zones=1, hosts=1, memory_bytes=ARENA_BYTES, disk_bytes=DISK_BYTES, directory=directory
    )
    cluster = stack.enter_context(LocalCluster(settings))
    client = Client(
        cluster.endpoints,
        namespace="chat",
        fingerprint=TENSORS,
        zone="a",
        policy=NamespacePolicy(locality="host"),
        settings=replace(NO_HEDGING, host="host-0"),
    )
    stack.enter_context(client).connect(TIMEOUT_S)
    return [client], {"KVORUM_ENDPOINTS": cluster.endpoints[0]}


def several_machines(stack, directory):
    observed = stack.enter_context(observed_cluster(directory, disk_bytes=DISK_BYTES, hosts=2))
    clients = [
        stack.enter_context(observed.client("chat", host=host.name, locality="host"))
        for host in observed.cluster.hosts
    ]
    return clients, observed.environment


def http_urls(environment):
    """Return those of the hosts and of the members, found as the guide says."""
    command = [sys.executable, "-m", "kvorum.cli.main", "status", "--json"]
    status = json.loads(subprocess.check_output(command, env=os.environ | environment))
    return ([node["http_url"] for node in status[kind]] for kind in ("hosts", "nodes"))


def serve(clients, metrics, done):
    """Act as an engine on each host: load its prompts in turn, and look up unknown ones."""
    for step in itertools.count():
        for number, client in enumerate(clients):
            if done.wait(0.05):
                return
            tokens = Prompt.draw(PROMPT_BLOCKS, number, step % PROMPTS).tokens
            cached = load(client, tokens).tokens
            client.lookup([1] * len(tokens))
            client.core.operations.tallies.record_supply({Source.DISK: cached}, 2 * len(tokens))
            account = {"disk": cached, "new": len(tokens), "timed_tokens": 1, "timed_gpu_us": 100}
            access.record_account(client, account)
            metrics.record_request(0.2, len(tokens), 16, cached_tokens=cached, ttft_s=0.1)


@pytest.fixture(scope="module", params=[one_host, several_machines])
def deployment(request, tmp_path_factory):
    directory, done = tmp_path_factory.mktemp("dashboards"), threading.Event()
    registry = prometheus_client.CollectorRegistry()
    metrics = ClientMetrics(registry)
    with contextlib.ExitStack() as stack:
        clients, environment = request.param(stack, directory)
        pinned = Prompt.draw(PINNED_BLOCKS, 99)
        store(clients[0], pinned)
        assert clients[0].pin(pinned.tokens) == PINNED_BLOCKS
        for number, client in enumerate(clients):
            metrics.track(client)
            access.describe_engine(client, number + 1, "coder", "")
            for seed in range(PROMPTS):
                store(client, Prompt.draw(PROMPT_BLOCKS, number, seed))
        server, _ = prometheus_client.start_http_server(0, "127.0.0.1", registry)
        stack.callback(server.server_close)
        stack.callback(server.shutdown)
        serving = stack.enter_context(ThreadPoolExecutor(1)).submit(serve, clients, metrics, done)
        stack.callback(done.set)
        hosts, members = http_urls(environment)
        engines = [f"127.0.0.1:{server.server_port}"]
        targets = {"hosts": hosts, "members": members, "engines": engines}
        with prometheus(directory, targets, has_tls=request.param is several_machines) as query:
            yield Deployment(query, members[0], len(hosts), len(members))
    serving.result()


def test_every_panel_has_data_or_says_why_not(deployment):
    empty = EMPTY | (EMPTY_ON_ONE_HOST if deployment.members == 1 else {})
    shown = list(panels("cache", "hosts", "infrastructure", "service"))

    def without_data():
        missing = []
        for panel in (one for one in shown if one.title not in empty):
            values = panel.values(deployment.query)
            needed = {one for one in panel.queries if (panel.title, one) not in EMPTY_LINES}
            if "by prompt length" in panel.title:  # it has a query for each length
                needed = set()
            if not values or needed - values.keys():
                missing.append((panel.title, needed - values.keys()))
        return missing

    eventually(without_data, "every panel has data", holds=lambda missing: not missing, poll_s=1)
    excepted = [panel for panel in shown if panel.title in empty]
    assert {panel.title: panel.no_value for panel in excepted} == empty
    assert [panel.title for panel in excepted if panel.values(deployment.query)] == []


def test_the_panels_show_full_hosts_and_nearly_empty_members(deployment):
    by_title = {panel.title: panel for panel in panels("cache", "infrastructure")}
    hosts, members = deployment.hosts, deployment.members

    def shows(title, expected):
        panel = by_title[title]
        eventually(lambda: panel.values(deployment.query), title, holds=expected, poll_s=0.5)

    of_host, copies = PROMPTS * PROMPT_BLOCKS, min(members, 2)  # a pin is in two zones
    blocks = {"hosts": [hosts * of_host + PINNED_BLOCKS], "members": [copies * PINNED_BLOCKS]}
    shows("Blocks, all copies", lambda values: values == blocks)
    full = pytest.approx(1, abs=0.05)
    pins = pytest.approx(copies * PINNED_BLOCKS * BLOCK_BYTES / (members * ARENA_BYTES))
    shows("Arena fill", lambda values: values == {"hosts": [full], "members": [pins]})
    shows("Arena fill per node", lambda values: values.get("{{host}}") == [full] * hosts)
    # With its header, a block takes two pages.
    on_disk = pytest.approx(of_host * 2 * BLOCK_BYTES / DISK_BYTES, rel=0.1)
    shows("Cold tier fill", lambda values: values == {"{{host}}": [on_disk] * hosts})
    shows("Nodes ready", lambda values: values == {"hosts": [hosts], "members": [members]})
    half = [pytest.approx(0.5, abs=0.05)]
    shows("Cached-token share", lambda values: values == {"clients": half, "nodes": half})
    shows("Requests", lambda values: min(values.get("{{host}}", [0])) > 0)


def test_no_alert_on_the_cluster_is_pending(deployment):
    # These two depend on the machine that runs the test.
    alerts = 'ALERTS{alertname!~"KvorumNodeSlow|KvorumDiskAlmostFull"}'
    eventually(
        lambda: {one["metric"]["alertname"] for one in deployment.query(alerts)},
        "only the low hit ratio of this traffic is pending, which shows that the rules run",
        holds=lambda names: names == {"KvorumCachedShareLow"},
        poll_s=0.5,
    )


def test_the_status_page_shows_the_hosts_requests_and_memory(deployment, tmp_path):
    eventually(
        lambda: json.loads(http_get(f"{deployment.page_url}/status.json"))["samples"],
        "a sample with requests",
        holds=lambda samples: any(one["requests_per_s"] > 5 and one["p99_s"] for one in samples),
        poll_s=0.5,
    )
    page = browse(deployment.page_url, tmp_path)
    assert "No traffic" not in page
    cards = dict(re.findall(r'<span class="muted">([^<]+)</span><strong>([^<]+)', page))
    assert re.fullmatch(r"[\d.]+ [µm]?s", cards["Highest p99, last minute"])
    assert int(cards["Requests per second"]) > 0
    assert float(cards["Hosts' memory used"].removesuffix(" %")) > 95
