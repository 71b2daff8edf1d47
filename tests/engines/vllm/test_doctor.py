"""`kvorum doctor --vllm` on real servers: it passes with right KV, and only then."""

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from multiprocessing import resource_tracker
from pathlib import Path

import psutil
import pytest

from kvorum.cli.commands import doctor as command
from kvorum.cli.main import run
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from kvorum.tools.doctor.vllm_check import NAMESPACE_PREFIX, prompt
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.vllm.families import row_parts
from tests.engines.vllm.models import FAMILIES, save_family
from tests.engines.vllm.server import kvorum_config
from tests.engines.vllm.two_hosts import node_flags, on_host
from tests.engines.vllm.wheels import cpu_build
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

TOKEN, API_KEY = "token-of-the-tenant", "key-of-the-server"  # made up
EARLIER = "0.31.0"
BLOCK_TOKENS = 128
FLAGS = ["--dtype=float32", "--enforce-eager", "--skip-tokenizer-init", "--max-model-len=2048"]
FLAGS += [f"--kv-cache-memory-bytes={64 << 20}"]
OTHER_LAYOUT = """
def _reverse_keys(forward):
    return lambda self, q, k, *rest: forward(self, _reverse(self, q), _reverse(self, k), *rest)

def _reverse(layer, heads):
    return heads.unflatten(-1, (-1, layer.head_size)).flip(-1).flatten(-2)

Attention.forward = _reverse_keys(Attention.forward)
"""
"""Reverses each head of the queries and keys: the same outputs and shapes, but other bytes."""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(memory_bytes=256 << 20, tenants={"team": TOKEN})) as running:
        yield running


@pytest.fixture(autouse=True)
def settings(cluster, tmp_path, monkeypatch):
    """Yield the connector's settings; afterwards no namespace or process may remain."""
    monkeypatch.setenv("VLLM_ENABLE_V1_MULTIPROCESSING", "1")
    (tmp_path / "token").write_text(TOKEN)
    own = ConnectorSettings(endpoints=cluster.endpoints, token_file=tmp_path / "token")
    resource_tracker.ensure_running()  # saving a model would start it, and it outlives the test
    monkeypatch.setenv("DOCTOR_TEST", str(tmp_path))
    yield own
    assert namespaces(own) == []
    eventually(lambda: not started_processes(), "the engines have ended")


def started_processes():
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("DOCTOR_TEST") == os.environ["DOCTOR_TEST"]:
                found += [process, *process.children(recursive=True)]
    return found


def namespaces(settings):
    async def read():
        async with settings.open_admin() as admin:
            return [one for one in await admin.namespaces() if NAMESPACE_PREFIX in one.name]

    return asyncio.run(read())


def connection_flags(settings):
    return ["--endpoint", settings.endpoints[0], "--token", TOKEN]


def doctor(capfd, *arguments):
    """Return the report, and the checks that failed."""
    capfd.readouterr()
    code = run(["doctor", "--vllm", "--json", *map(str, arguments)])
    report = json.loads(capfd.readouterr().out)
    failed = {one["check"]: one["detail"] for one in report["checks"] if one["status"] == "fail"}
    assert (code, report["passed"]) == (int(bool(failed)), not failed)
    return report, failed


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_passes_with_the_arguments_of_a_deployment(settings, tmp_path, capfd, kind):
    model, config = save_family(tmp_path / "model", kind), tmp_path / "vllm.yaml"
    transfer = kvorum_config(
        endpoints=settings.endpoints, token_file=str(settings.token_file), namespace="production"
    )
    values = {"model": str(model), "api-key": API_KEY, "kv-transfer-config": transfer}
    config.write_text(json.dumps(values | {"served-model-name": "chat"}))
    taken_port = settings.endpoints[0].rpartition(":")[2]

    report, failed = doctor(capfd, "--", "--config", config, "--port", taken_port, *FLAGS)

    assert failed == {}
    passed = {one["check"] for one in report["checks"] if one["status"] == "ok"}
    assert {"restart", "burst", "longest prompt", "audit", "logprobs"} <= passed
    assert report["vllm"]["format"] == FAMILIES[kind].format
    assert not any(text in json.dumps(report) for text in (TOKEN, API_KEY, "production"))
    assert run(["plan", str(model), *report["vllm"]["plan_flags"].split()]) == 0


def test_checks_an_engine_on_two_hosts(settings, tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_WORKER_MULTIPROC_METHOD", "fork")
    model = save_family(tmp_path / "model", "gemma3_text")
    words = [sys.executable, "-m", "kvorum.cli.main", "doctor", "--vllm", "--json"]
    words += [*connection_flags(settings), "--", model, *FLAGS, "--tensor-parallel-size=2"]
    with contextlib.ExitStack() as stack:
        doctors = []
        for rank, flags in enumerate(node_flags()):
            own = [*on_host(f"host-{rank}"), *words, *flags]
            doctors.append(stack.enter_context(subprocess.Popen(own, stdout=subprocess.PIPE)))
            stack.callback(doctors[-1].terminate)
        reports = [json.loads(process.communicate()[0]) for process in doctors]

    for report in reports:
        assert [one for one in report["checks"] if one["status"] == "fail"] == []
        passed = {one["check"] for one in report["checks"] if one["status"] == "ok"}
        assert {"hosts", "restart", "burst", "longest prompt", "audit", "logprobs"} <= passed
    assert [process.returncode for process in doctors] == [0, 0]
    assert reports[0]["vllm"] == reports[1]["vllm"]
    assert reports[0]["vllm"]["format"] == "rows"
    assert reports[0]["vllm"]["load_bytes_per_s"] is None  # the model is tiny


def copy_first_block(settings, source, target):
    """Store the KV of one prompt's first block under the key of another's."""
    (namespace,) = namespaces(settings)
    settings = ConnectorSettings(
        endpoints=settings.endpoints, token_file=settings.token_file, namespace=namespace.name
    )
    if namespace.fingerprint.adapter == "none":
        with settings.open_client(namespace.fingerprint) as client:
            hit = client.lookup(source, budget_s=30)
            block = bytearray(hit.blocks[0].size_bytes)
            assert client.fetch(hit, into=[block]).tokens == BLOCK_TOKENS
            assert client.store(target, [block], overwrite=True)
        return
    with settings.open_client(namespace.fingerprint) as client:
        ops = OpaqueOps(client)
        sources, targets = (row_parts(tokens, BLOCK_TOKENS, 0) for tokens in (source, target))
        sizes = [block.size_bytes if block else 0 for block in ops.lookup(sources, 0, 0.0)]
        size = max(sizes)  # the window's group lacks that row
        group, row = sizes.index(size), [memoryview(bytearray(size))]
        assert ops.fetch([OpaqueBlock(sources[group], row, size)], BLOCK_TOKENS)
        assert ops.store([OpaqueBlock(targets[group], row, size)], BLOCK_TOKENS)


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_fails_if_one_stored_block_has_other_kv(settings, tmp_path, capfd, monkeypatch, kind):
    blocks = 1 if kind == "llama" else 4  # a pack

    def before_the_restart(text):
        if text.startswith("restarting"):
            source, target = (
                prompt(x, blocks, BLOCK_TOKENS)[: blocks * BLOCK_TOKENS] for x in (1, 10)
            )
            copy_first_block(settings, source, target)

    monkeypatch.setattr(command, "_progress", before_the_restart)
    model = save_family(tmp_path / "model", kind)
    _, failed = doctor(capfd, *connection_flags(settings), "--", model, *FLAGS)
    assert list(failed) == ["logprobs"]
    assert failed["logprobs"].startswith("1 of ")


def test_fails_if_a_load_leaves_the_pages_empty(settings, tmp_path, capfd, monkeypatch):
    """Method: store zeros, which is what the pages of a restarted engine have before a load."""

    def before_the_restart(text):
        if not text.startswith("restarting"):
            return
        (namespace,) = namespaces(settings)
        own = replace(settings, namespace=namespace.name)
        tokens = prompt(0, 2, BLOCK_TOKENS)[: 2 * BLOCK_TOKENS]
        with own.open_client(namespace.fingerprint) as client:
            zeros = [bytes(one.size_bytes) for one in client.lookup(tokens, budget_s=30).blocks]
            assert client.store(tokens, zeros, overwrite=True)

    monkeypatch.setattr(command, "_progress", before_the_restart)
    model = save_family(tmp_path / "model", "llama")
    _, failed = doctor(capfd, *connection_flags(settings), "--", model, *FLAGS)
    assert list(failed) == ["logprobs"], failed
    assert failed["logprobs"].startswith("1 of ")


@pytest.mark.parametrize("has_other_layout", [False, True])
def test_an_upgrade_passes_only_with_the_same_layout(settings, tmp_path, capfd, has_other_layout):
    earlier = cpu_build(EARLIER)
    if has_other_layout:
        earlier = Path(shutil.copytree(earlier, tmp_path / "earlier"))
        with (earlier / "vllm/model_executor/models/llama.py").open("a") as file:
            file.write(OTHER_LAYOUT)
    python = shlex.join(["env", f"PYTHONPATH={earlier}", sys.executable])
    model = save_family(tmp_path / "model", "llama")
    flags = [*connection_flags(settings), "--earlier-python", python]
    _, failed = doctor(capfd, *flags, "--", model, *FLAGS)
    assert list(failed) == ["audit", f"logprobs with KV of vLLM {EARLIER}"] * has_other_layout


def test_an_engine_that_does_not_start_is_reported_without_secrets(settings, tmp_path, capfd):
    arguments = ["vllm", "serve", tmp_path / API_KEY / "missing", "--api-key", API_KEY]
    report, failed = doctor(capfd, *connection_flags(settings), "--", *arguments)
    assert list(failed) == ["engine"]
    assert "***/missing" in failed["engine"]
    assert API_KEY not in json.dumps(report)


def test_ctrl_c_ends_the_engine_and_deletes_the_namespace(settings, tmp_path):
    model = save_family(tmp_path / "model", "gemma3_text")
    arguments = ["doctor", "--vllm", *connection_flags(settings), "--", model, *FLAGS]
    with subprocess.Popen(
        [sys.executable, "-m", "kvorum.cli.main", *arguments], stderr=subprocess.PIPE, text=True
    ) as process:
        assert any("storing" in line for line in process.stderr)
        assert namespaces(settings)
        sockets = [one for child in started_processes() for one in child.net_connections()]
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130
    listening = {one.laddr.ip for one in sockets if one.status == psutil.CONN_LISTEN}
    assert listening == {"127.0.0.1"}
