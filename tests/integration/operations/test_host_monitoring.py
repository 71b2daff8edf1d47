"""The commands, the status page and the metrics of a cluster whose traffic is all on host nodes."""

import json
import re

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum.cli.main import run
from kvorum.tools.errors import ExitCode
from tests.integration.operations.observed import http_get, observed_cluster
from tests.integration.support.prompts import Prompt, load
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

PROMPT = Prompt.draw(2, 1)


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    """Two hosts, after one miss, one local hit and one remote hit."""
    directory = tmp_path_factory.mktemp("hosts")
    with (
        observed_cluster(directory, disk_bytes=64 << 20, hosts=2) as running,
        running.client("chat", host="host-0", locality="host") as first,
        running.client("chat", host="host-1", locality="host") as second,
    ):
        assert not load(first, PROMPT.tokens)
        assert first.store(PROMPT.tokens, PROMPT.kv)
        assert load(first, PROMPT.tokens)
        eventually(
            lambda: all(node.counters["directory_locations"] == 2 for node in first.status()),
            "the members have the locations",
        )
        assert load(second, PROMPT.tokens)
        yield running


@pytest.fixture
def kvorum(observed, monkeypatch, capsys):
    for name, value in (observed.environment | {"KVORUM_HOST": "host-1"}).items():
        monkeypatch.setenv(name, value)

    def call(*arguments):
        run([*arguments, "--json"])
        output = capsys.readouterr()
        result = json.loads(output.out)
        assert "error" not in result, output.out + output.err
        return result

    return call


def metrics(url):
    families = text_string_to_metric_families(http_get(f"{url}/metrics").decode())
    return {family.name: sum(one.value for one in family.samples) for family in families}


def test_status_page_and_metrics_count_the_hosts_hits(observed, kvorum):
    def is_counted(report):
        total = report["host_total"]
        return total["local_hit_blocks"] >= total["remote_hit_blocks"] == 2

    report = eventually(lambda: kvorum("status"), "the hosts have reported", holds=is_counted)
    assert report["total"]["hit_ratio"] > 0.6
    assert report["cost"]["restored_bytes"] > 0
    assert [host["disk"]["drives"] for host in report["hosts"]] == [1, 1]
    url = observed.urls()[0]
    eventually(lambda: json.loads(http_get(f"{url}/status.json")), "the page", holds=is_counted)
    assert metrics(url)["kvorum_hosts"] == 2
    of_host = metrics(report["hosts"][1]["http_url"])
    assert of_host["kvorum_host_remote_hit_blocks"] == 2
    for name in (
        "namespace_hit_tokens",
        "cold_capacity_bytes",
        "tls_expiry_timestamp_seconds",
        "index_bytes",
    ):
        assert of_host[f"kvorum_{name}"] > 0, name
    # Alerts take these for a member's.
    assert not [name for name in of_host if re.search("node_info|kvorum_ready|shard|raft", name)]


def test_doctor_and_selftest_name_the_host_node_and_its_transport(kvorum):
    assert kvorum("selftest")["host"] == {"name": "host-1", "transport": "shm"}
    checks = {one["check"]: one for one in kvorum("doctor")["checks"]}
    assert checks["host nodes"]["detail"] == "2 of 2 serve"
    assert checks["shared memory"]["status"] == checks["bulk port"]["status"] == "ok"


def test_health_checks_the_host_nodes_that_are_named(kvorum):
    nodes = kvorum("health", "host-1", "kvorum-a-0", "host-0", "--wait", "1m")["nodes"]
    assert [node["node"] for node in nodes] == ["host-1", "kvorum-a-0", "host-0"]
    assert all(node["live"] and node["ready"] for node in nodes)
    assert nodes[0]["safe_to_stop"]
    assert len(kvorum("health")["nodes"]) == 3
    assert run(["health", "host-0", "host-2"]) == ExitCode.USAGE


def test_explain_finds_another_hosts_blocks_and_is_uncertain_of_a_miss(observed, kvorum, tmp_path):
    prompt, file = Prompt.draw(2, 2), tmp_path / "tokens.json"
    file.write_text(json.dumps(list(map(int, prompt.tokens))))
    command = ("explain", "--namespace", "chat", "--token-ids-file", str(file))
    missed = kvorum(*command)
    assert (missed["cause"], missed["certain"]) == ("NEVER_STORED", False)
    assert missed["explanation"].startswith("No host has this block")
    with observed.client("chat", host="host-0", locality="host") as client:
        assert client.store(prompt.tokens, prompt.kv)
        eventually(lambda: kvorum(*command)["blocks_found"] == 2, "the other host is found")
        client.delete(prompt.tokens)
    assert kvorum(*command)["blocks_found"] == 0
