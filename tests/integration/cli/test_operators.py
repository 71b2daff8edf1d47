"""Operator commands on real nodes: namespaces, named values and nodes."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Client, NamespacePolicy
from tests.integration.cli.commands import SMALL, Called, call, command, environment
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
PROMPT = list(range(OPAQUE.block_tokens))


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(SMALL) as running:
        yield running


def run(cluster: LocalCluster, *args: str, stdin: bytes = b"", code: int = 0) -> Called:
    done = call(*args, endpoints=cluster.endpoints, stdin=stdin)
    assert done.code == code, done.err
    return done


def run_when_available(cluster: LocalCluster, *args: str, stdin: bytes = b"") -> Called:
    """Call until it works: a new group may be without a leader for a while."""
    done = eventually(
        lambda: call(*args, endpoints=cluster.endpoints, stdin=stdin),
        " ".join(args),
        holds=lambda called: called.code != 4,
    )
    assert done.code == 0, done.err
    return done


def test_named_values_are_written_under_conditions_read_listed_and_deleted(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first = run_when_available(cluster, "named", "put", "head", "-", "--json", stdin=b"one").value
    assert (first["name"], first["bytes"]) == ("head", 3)
    late = run(cluster, "named", "put", "head", "-", "--if-absent", stdin=b"two", code=1)
    assert f"is at version {first['version']}" in late.err
    (tmp_path / "two").write_bytes(b"\0two")
    flags = ("--if-version", str(first["version"]), "--json")
    second = run(cluster, "named", "put", "head", str(tmp_path / "two"), *flags).value
    assert second["version"] > first["version"]
    run(cluster, "named", "get", "head", "-o", str(tmp_path / "out"))
    assert (tmp_path / "out").read_bytes() == b"\0two"
    output = run(cluster, "named", "get", "head", "--json").value
    assert output == {
        "name": "head", "version": second["version"], "bytes": 4, "staleness_s": 0.0,
    }  # fmt: skip
    run(cluster, "named", "put", "other", "-", stdin=b"")
    listed = run(cluster, "named", "list", "he", "--json").value["values"]
    assert listed == [{"name": "head", "version": second["version"], "bytes": 4}]
    run(cluster, "named", "delete", "head", "--if-version", str(first["version"]), code=1)
    run(cluster, "named", "delete", "head")
    run(cluster, "named", "delete", "head", code=3)
    run(cluster, "named", "get", "head", code=3)


def test_watch_prints_changes_until_ctrl_c(cluster: LocalCluster) -> None:
    run_when_available(cluster, "named", "put", "watched/0", "-", stdin=b"x")
    process = subprocess.Popen(
        command("named", "watch", "watched/", "--json"),
        stdout=subprocess.PIPE,
        env=environment(cluster.endpoints),
    )
    try:
        assert process.stdout is not None
        # The watch starts at an unknown time, so write until it reports a change.
        put = command("named", "put", "watched/1", "-")
        writing = subprocess.Popen(
            ["/bin/sh", "-c", 'while true; do "$@" >/dev/null; done', "sh", *put],
            env=environment(cluster.endpoints), stdin=subprocess.DEVNULL, process_group=0,
        )  # fmt: skip
        try:
            change = json.loads(process.stdout.readline())
        finally:
            writing.kill()
            writing.wait()
        assert (change["name"], change["bytes"]) == ("watched/1", 0)
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0
    finally:
        process.kill()
        process.communicate()


def test_namespaces_are_listed_changed_invalidated_and_deleted(cluster: LocalCluster) -> None:
    with Client(
        cluster.endpoints,
        namespace="models",
        fingerprint=OPAQUE,
        policy=NamespacePolicy(replicas=3),
    ) as client:
        client.connect(TIMEOUT_S)
        assert client.store(PROMPT, [b"kv"]).stored == 1
        assert client.lookup(PROMPT, budget_s=TIMEOUT_S)
        names = [
            one["name"] for one in run(cluster, "namespace", "list", "--json").value["namespaces"]
        ]
        assert "models" in names
        shown = run(cluster, "namespace", "show", "models", "--json").value
        assert shown["fingerprint"]["model"] == OPAQUE.model
        assert (shown["policy"]["replicas"], shown["policy"]["tier"]) == (3, "eventual")
        run(cluster, "namespace", "update", "models", code=2)
        run(cluster, "namespace", "update", "models", "--ttl", "3600", "--codec", "lossless")
        shown = run(cluster, "namespace", "show", "models", "--json").value
        assert (shown["policy"]["ttl_s"], shown["policy"]["codec"]) == (3600.0, "lossless")
        assert shown["policy"]["replicas"] == 3
        assert "lossless" in run(cluster, "namespace", "list").out
        done = run(cluster, "namespace", "invalidate", "models", "--json").value
        assert done == {"name": "models", "generation": 2, "behind": []}
        flags = ("models", "--if-generation", "1")
        assert "NAMESPACE_CONFLICT" in run(cluster, "namespace", "invalidate", *flags, code=1).err
        assert not client.lookup(PROMPT, budget_s=TIMEOUT_S)
    run(cluster, "namespace", "delete", "models", code=2)  # not confirmed
    run(cluster, "namespace", "delete", "models", "--yes")
    run(cluster, "namespace", "delete", "models", "--yes", code=3)
    run(cluster, "namespace", "show", "models", code=3)


def test_tenant_quota_is_shared_by_its_namespaces(cluster: LocalCluster) -> None:
    """Goal: two namespaces share a quota. Method: it holds two blocks, and three are stored."""
    file = ("--cluster", str(cluster.cluster_file))
    size = 64 << 10
    quota = 2 * size + 1_000  # the named values of other tests count too
    output = run_when_available(
        cluster, "quota", "set", "default", str(quota), *file, "--json"
    ).value
    assert output == {"tenant": "default", "quota_bytes": quota, "behind": []}
    try:
        assert run(cluster, "quota", "list", *file, "--json").value["quotas"] == {"default": quota}
        assert "unknown tenant" in run(cluster, "quota", "set", "nobody", "1", *file, code=2).err
        for name in ("one", "two", "three"):
            with Client(
                cluster.endpoints,
                namespace=name,
                fingerprint=OPAQUE,
                policy=NamespacePolicy(replicas=1),
            ) as client:
                client.connect(TIMEOUT_S)
                assert client.store(PROMPT, [bytes(size)], deadline_s=TIMEOUT_S).stored == 1
        nodes = run(cluster, "status", "--json").value["nodes"]
        assert sum(node["used_bytes"] for node in nodes) == 2 * size  # all went to one node
    finally:
        run(cluster, "quota", "set", "default", "0", *file)


def test_drain_requires_the_admin_token() -> None:
    with LocalCluster(SMALL) as cluster:
        name = cluster.members[1].name
        run_when_available(cluster, "named", "put", "x", "-", stdin=b"x")  # the groups have leaders
        assert "--admin-token" in run(cluster, "drain", name, code=2).err
        refused = run(cluster, "drain", name, "--admin-token", "wrong" * 8, code=1)
        assert "kvorum: UNAUTHENTICATED" in refused.err
        looked = run(cluster, "status", "--token", "wrong" * 8, code=1)
        assert looked.err.startswith("kvorum: UNAUTHENTICATED")
        assert looked.out == ""  # rather than a report of dead nodes
        file = ("--cluster", str(cluster.cluster_file))
        assert "unknown node" in run(cluster, "drain", "nobody", *file, code=2).err
        drained = run(cluster, "drain", name, *file, "--json").value
        assert drained == {"node": name, "remaining_entries": 0}
        states = {
            one["name"]: one["state"] for one in run(cluster, "status", "--json").value["nodes"]
        }
        assert states[name] == "draining"


def test_an_operator_readmits_a_lost_disk(tmp_path: Path) -> None:
    with LocalCluster(SMALL) as cluster:
        run_when_available(cluster, "named", "put", "x", "-", stdin=b"kept")
        name = cluster.members[2].name
        process = cluster.process(name)
        process.kill()
        state = next(each for each in cluster.cluster_file.parent.glob(f"state/{name}"))
        state.rename(tmp_path / "lost")
        process._command.append("--auto-readmit=false")
        process.start()
        process.wait_ready(time.monotonic() + TIMEOUT_S)
        file = ("--cluster", str(cluster.cluster_file))
        for group in ("control", "shard-0"):
            number = _refused_incarnation(cluster, group, name)
            flags = ("--group", group, "--incarnation", number)
            run_when_available(cluster, "readmit", name, *flags, *file)
        eventually(lambda: _votes(cluster, name), f"{name} votes", holds=all)
        assert run(cluster, "named", "get", "x").out == "kept"


def _groups(cluster: LocalCluster) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = run(cluster, "status", "--json").value["groups"]
    return found


def _refused_incarnation(cluster: LocalCluster, group: str, name: str) -> str:
    def refusals() -> list[str]:
        return [
            why
            for one in _groups(cluster)
            if one["group"] == group
            for replica in one["replicas"]
            if "incarnation" in (why := str(replica["refused"].get(name, "")))
        ]

    why = eventually(refusals, f"{group} refuses {name}")[0]
    return why.split("incarnation ")[1].split(",", maxsplit=1)[0]


def _votes(cluster: LocalCluster, name: str) -> list[bool]:
    return [
        bool(replica["is_voter"])
        for one in _groups(cluster)
        for replica in one["replicas"]
        if replica["node"] == name
    ]
