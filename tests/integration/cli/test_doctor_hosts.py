"""The doctors of one engine's hosts call each other through a cluster, and notice failures."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import NamedValues, NamespacePolicy, Tier
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.doctor import peers, vllm_check, vllm_hosts
from kvorum.tools.doctor.peers import Follower, Leader
from kvorum.tools.doctor.vllm_setup import Installation, Setup
from kvorum.tools.engine.process import EngineError
from kvorum.tools.engine.server import Description

pytestmark = pytest.mark.slow

NAMESPACE = "doctor-hosts-test"


@pytest.fixture
def connection(cluster):
    """Yield the cluster; afterwards no namespace may remain."""
    unset = dict.fromkeys(("token", "zone", "tls_ca", "tls_cert", "tls_key"))
    own = ConnectionOptions(endpoints=tuple(cluster.endpoints), timeout_s=30.0, **unset)
    yield own
    assert not run_admin(own, lambda admin: admin.namespaces())


@pytest.fixture
def threads(connection):  # noqa: ARG001  # they must end before its check
    with ThreadPoolExecutor(3) as pool:
        yield pool


def echo(connection, rank, hosts):
    with Follower(connection, NAMESPACE, rank, hosts) as follower:
        follower.join()
        while (action := follower.receive()[0]) != "end":
            follower.respond([f"{action} {rank}"])


def test_a_call_returns_the_lines_of_all_followers(connection, threads):
    followers = [threads.submit(echo, connection, rank, 3) for rank in (1, 2)]
    with Leader(connection, NAMESPACE, 3) as leader:
        leader.join()
        assert leader.call("a") == ["a 1", "a 2"]
        assert leader.call("b") == ["b 1", "b 2"]
        leader.finish("end")
    assert [follower.result() for follower in followers] == [None, None]


def test_each_side_notices_that_the_other_has_ended(connection, threads):
    follower = threads.submit(echo, connection, 1, 2)
    with Leader(connection, NAMESPACE, 2) as leader:
        leader.join()
        leader.call("a")
    with pytest.raises(EngineError, match="node rank 0 has ended"):
        follower.result()

    threads.submit(echo, connection, 1, 2)
    with Leader(connection, NAMESPACE, 2) as leader:
        leader.join()
        with pytest.raises(EngineError, match="node rank 1 has ended"):
            leader.call("end")


@pytest.mark.parametrize("rank", ["0", "1"])
def test_the_value_of_a_killed_doctor_is_ignored_and_expires(connection, threads, rank):
    stale = {"id": "x", "leader": "y", "followers": ["y"], "number": 9, "action": "end"}
    policy = NamespacePolicy(tier=Tier.STRONG)
    with connection.files(NAMESPACE, create=True, policy=policy) as client:
        NamedValues(client).put(rank, json.dumps(stale).encode(), ttl_s=2)
    threads.submit(echo, connection, 1, 2)
    with Leader(connection, NAMESPACE, 2) as leader:
        leader.join()
        assert leader.call("a") == ["a 1"]


def test_a_rank_that_is_taken_is_refused(connection, monkeypatch):
    monkeypatch.setattr(peers, "_RENEWALS_PER_TTL", 0.001)  # so the first value keeps its long TTL
    with Leader(connection, NAMESPACE, 2):
        monkeypatch.setattr(peers, "_TTL_S", 0.1)
        with pytest.raises(EngineError, match="another doctor"), Leader(connection, NAMESPACE, 2):
            pass


def failures(connection, rank, script="import time; time.sleep(600)", release="1.0"):
    """Run one of two doctors, with a script in place of vLLM."""
    description = Description(release, "cpu", {"nnodes": 2, "node_rank": rank, "key": f"key{rank}"})
    vllm = Installation([sys.executable, "-c", script], description)
    result = vllm_hosts.run(Setup(["model"], vllm, None, {}, connection, ()), lambda _: None)
    return [found.detail for found in result.findings if found.status == "fail"]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_missing_doctor_is_named(connection, monkeypatch, rank):
    monkeypatch.setattr(peers, "_JOIN_S", 0.1)
    (detail,) = failures(connection, rank)
    assert f"node rank {1 - rank}" in detail


@pytest.mark.parametrize(
    ("fault", "detail"),
    [
        ({"script": "raise SystemExit('bad key1')"}, "vLLM exited with 1: bad ***"),
        ({"release": "2.0"}, "vLLM is 2.0, but 1.0 on node rank 0"),
    ],
)
def test_both_doctors_report_a_failure_of_the_second_host(connection, threads, fault, detail):
    second = threads.submit(failures, connection, 1, **fault)
    assert failures(connection, 0) == second.result() == [f"node rank 1: {detail}"]


def test_the_prompts_are_sized_for_the_nodes_that_store_them(connection):
    with LocalCluster(LocalSettings(zones=1, hosts=1, memory_bytes=256 << 20)) as cluster:
        own, rooms = replace(connection, endpoints=cluster.endpoints), {}
        for locality in ("auto", "spread"):
            with own.files(locality, create=True, policy=NamespacePolicy(locality=locality)) as one:
                one.connect()
            rooms[locality] = vllm_check.room(own, locality)
    assert rooms["auto"] == (256 << 20, "host node")
    assert rooms["spread"][1] == "zone"
