"""Goal: the benchmarks run and report their documented fields; timings are not checked."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvorum.tools.errors import ExitCode
from tests.integration.cli.commands import environment
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.release]

ROOT = Path(__file__).parents[3]


def bench(module: str, *flags: str) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-m", f"bench.{module}", "--json", *flags],
        capture_output=True,
        check=False,
        cwd=ROOT,
        env=environment(),
    )
    assert done.returncode in {0, 1}, done.stderr.decode()
    value: dict[str, Any] = json.loads(done.stdout)
    return value


def test_memory_bench_reports_resident_memory() -> None:
    value = bench("memory", "--memory", "16MiB", "--times", "3")
    assert value["written_bytes"] >= 48 << 20
    assert value["resident_bytes_max"] >= value["resident_bytes_at_start"] > value["arena_bytes"]
    assert value["holds"] == (value["resident_bytes_max"] <= value["bound_bytes"])


@pytest.mark.parametrize(("size", "arena"), [("1KiB", "16MiB"), ("4MiB", "64MiB")])
def test_memory_bound_holds_with_nearly_all_blocks_pinned(size: str, arena: str) -> None:
    """Goal: configured memory and 150 MB more suffice, and no pinned block is evicted.

    Method: the benchmark's short form, with the default policy; it reads all pinned blocks back.
    """
    value = bench(
        "memory", f"--memory={arena}", "--times=3", f"--value-size={size}", "--pinned=0.9"
    )
    assert value["holds"], value
    assert value["pinned_bytes"] >= 0.87 * value["arena_bytes"]
    assert value["pinned_lost"] == 0
    assert value["written_bytes"] >= 3 * value["arena_bytes"]


COMMON = {"system", "path", "op", "size_bytes", "count", "clients", "crc"}


def kvorum_bench(*flags: str) -> tuple[int, dict[str, Any]]:
    done = subprocess.run(
        [sys.executable, "-m", "kvorum.cli.main", "bench", "--json", "--quick", *flags],
        capture_output=True,
        check=False,
        env=environment(),
    )
    assert done.returncode in {0, 1}, done.stderr.decode()
    value: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, value


def test_bench_reports_results_and_skipped_systems(tmp_path: Path) -> None:
    picture = tmp_path / "rates.svg"
    status, value = kvorum_bench(
        *("--rounds", "1", "--clients", "1", "--crc", "on", "--size", "1MiB"),
        *("--path", "tcp", "--path", "shm_view"),
        *("--plot", str(picture)),
    )
    assert status == 0
    assert value["rounds"] == 1
    measured = {(row["system"], row["op"], row["load"]) for row in value["rows"]}
    for system in ("kvorum", "socket"):
        for op, load in (("get", "none"), ("put", "none"), ("lookup", "none"), ("lookup", "bulk")):
            assert (system, op, load) in measured
    assert {system for system, op, _ in measured if op == "put_full"} == {"kvorum"}
    views = {(row["op"], row["load"]) for row in value["rows"] if row["path"] == "shm_view"}
    assert views == {("get", "none"), ("lookup", "none"), ("lookup", "bulk")}
    for row in value["rows"]:
        assert set(row) == COMMON | {
            "load",
            "gb_s",
            "p50_us",
            "p99_us",
            "client_cpu_us",
            "server_cpu_us",
        }
        assert 0 < row["p50_us"] <= row["p99_us"]
        assert row["gb_s"] is None if row["op"] == "lookup" else row["gb_s"] > 0
    seen = {row["system"] for row in value["rows"]} | {each["system"] for each in value["skipped"]}
    assert seen == {"kvorum", "socket", "redis", "memcached", "mooncake"}
    assert all(each["reason"] for each in value["skipped"])
    assert picture.read_bytes().startswith(b"<?xml")


def test_bench_measures_tls_with_many_clients_and_a_baseline(tmp_path: Path) -> None:
    calls, python = tmp_path / "calls", tmp_path / "python"
    python.write_text(f'#!/bin/sh\necho "$1 $3" | head -1 >> {calls}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    status, value = kvorum_bench(
        *("--rounds=1", "--clients=3", "--crc=on", "--size=1MiB", "--path=tls"),
        f"--baseline={python}",
    )
    assert status == 0
    rates = [row for row in value["rows"] if row["op"] != "lookup"]
    assert all((row["path"], row["clients"]) == ("tls", 3) and row["gb_s"] > 0 for row in rates)
    skipped = {each["system"] for each in value["skipped"] if "not installed" in each["reason"]}
    systems = {"kvorum", "baseline", "socket", "redis", "memcached"}
    assert {row["system"] for row in rates} == systems - skipped
    ratios = value["over_baseline"]["rows"]
    assert {row["op"] for row in ratios if row["ratio"] > 0} == {"get", "put", "lookup"}
    assert [line.split()[0] for line in calls.read_text().splitlines()] == ["-m", "-c", "-c", "-c"]


def test_bench_measures_a_running_cluster_and_removes_its_namespaces(cluster, kvorum):
    endpoints = ",".join(cluster.endpoints)
    called = kvorum("bench", "--endpoints", endpoints, "--rounds", "1", "--json")
    assert called.code == ExitCode.OK, called.err
    rows = called.value["prompts"]
    assert [(row["model"], row["copies"], row["tokens"]) for row in rows] == [
        (model, copies, tokens)  # a quarter of a 64 MiB arena
        for model, tokens in (("llama-3-8b", 128), ("llama-3-70b-tp8", 384))
        for copies in (1, 2)
    ]
    assert all(row["store_gb_s"] >= row["replicated_gb_s"] > 0 for row in rows)
    assert kvorum("namespace", "list", "--json").value["namespaces"] == []
    refused = kvorum("bench", "--endpoints", endpoints, "--system", "redis")
    assert (refused.code, "--system cannot be used" in refused.err) == (ExitCode.USAGE, True)


def test_sigterm_removes_the_namespace_from_a_running_cluster(cluster, kvorum):
    def namespaces():
        return kvorum("namespace", "list", "--json").value["namespaces"]

    flags = ["--endpoints", ",".join(cluster.endpoints), "--rounds", "100"]
    command = [sys.executable, "-m", "kvorum.cli.main", "bench", *flags]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment()) as bench:
        try:
            eventually(namespaces, deadline_s=60)
        finally:
            bench.terminate()
        assert bench.wait(60) == ExitCode.INTERRUPTED
    assert namespaces() == []


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_prompt_rows_have_two_copies_only_for_systems_that_replicate():
    systems = ("--system=kvorum", "--system=redis", "--system=socket")
    status, value = kvorum_bench("--prompts", "--quick", "--rounds=1", "--path=tcp", *systems)
    assert (status, value["skipped"]) == (0, [])
    assert {(row["model"], row["system"], row["copies"]) for row in value["prompts"]} == {
        (model, *subject)
        for model in ("llama-3-8b", "llama-3-70b-tp8")
        for subject in (("kvorum", 1), ("redis", 1), ("socket", 1), ("kvorum", 2), ("redis", 2))
    }
    for row in value["prompts"]:
        assert min(row["gb_s"], row["client_cpu_s_gb"], row["server_cpu_s_gb"]) > 0


def test_prompts_move_as_tensors_with_one_and_two_copies():
    """The benchmark compares every byte, and skips a subject that fails."""
    flags = ("--quick", "--rounds=1", "--path=tls", "--system=kvorum_tensor")
    status, value = kvorum_bench("--prompts", *flags)
    assert (status, value["skipped"]) == (0, [])
    measured = {(row["model"], row["copies"], row["op"]) for row in value["prompts"]}
    assert measured >= {
        (model, copies, op)
        for model in ("llama-3-8b", "llama-3-70b-tp8")
        for copies in (1, 2)
        for op in ("put", "get")
    }


def test_consensus_measures_through_a_client() -> None:
    value = bench("consensus", "--rounds=1", "--seconds=0.1")
    assert value["errors"] == []
    systems = {"embedded", "embedded-in-process", *(["etcd"] if shutil.which("etcd") else [])}
    systems |= {"kvorum-at-leader", "kvorum-at-follower"}
    assert {row["system"] for row in value["rows"] if row.get("ops_s", 0) > 0} == systems


def test_consensus_compares_the_public_client_with_a_baseline() -> None:
    flags = ("--rounds=1", "--seconds=0.1", "--ops=commit", "--etcd=")
    value = bench("consensus", *flags, f"--baseline={sys.prefix}")
    assert value["errors"] == []
    assert {
        (row["system"], row["outstanding"]) for row in value["rows"] if "over_baseline" in row
    } == {
        (f"kvorum-at-{role}", outstanding)
        for role in ("leader", "follower")
        for outstanding in (1, 16, 128)
    }


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_strong_compares_with_redis() -> None:
    value = bench("strong", "--rounds=1", "--seconds=0.2", "--outstanding=2")
    puts = {row["system"]: row for row in value["rows"] if row["op"] == "put"}
    ratio = puts["kvorum+tls"]["ops_s"] / puts["redis+tls"]["ops_s"]
    assert puts["kvorum+tls"]["over_redis"] == round(ratio, 2)


def test_bench_check_fails_if_a_target_was_not_measured() -> None:
    status, value = kvorum_bench(
        "--rounds", "1", "--clients", "1", "--size", "64KiB", "--system", "memcpy", "--check"
    )
    assert status == 1
    assert len(value["check"]) == 3
    assert not any(verdict["holds"] for verdict in value["check"])


def test_terminated_bench_leaves_no_server_running() -> None:
    flags = ["--system", "socket", "--system", "memcpy", "--size", "64KiB", "--rounds", "100"]
    command = [sys.executable, "-m", "kvorum.cli.main", "bench", *flags]
    with subprocess.Popen(command, stderr=subprocess.PIPE, env=environment(), text=True) as bench:
        assert bench.stderr is not None
        for line in bench.stderr:
            if line.startswith("round 0"):
                break
        children = psutil.Process(bench.pid).children(recursive=True)
        assert len(children) == 2 + 4 * 2  # two servers, and two clients for each path
        bench.terminate()
        bench.stderr.read()
        assert bench.wait(60) == ExitCode.INTERRUPTED
    assert not any(child.is_running() for child in children)
