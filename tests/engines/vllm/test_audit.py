"""The audit stops an engine whose hits are wrong, whatever the cause, and no other engine."""

import contextlib
import json
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import vllm

from kvorum.client.engines.shared.audit import sampler
from kvorum.client.engines.vllm.formats import row_audit
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.request_state import RequestState
from kvorum.client.engines.vllm.worker import stored
from kvorum.client.lowlevel.audit_calls import AuditCalls
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import ROOT
from tests.engines.vllm.engine import (
    change_block,
    intercept,
    intercept_stores,
    metric,
    start,
    unloaded,
)
from tests.engines.vllm.models import FAMILIES, save_family, save_model, tokens
from tests.engines.vllm.wheels import cpu_build
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

both_formats = pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
needs_fp8 = pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() != "AVX512", reason="vLLM needs AVX-512 for FP8 KV"
)
PROMPTS = [tokens(1000, f"audit {at}") for at in range(32)]
HIT = 896


@contextlib.contextmanager
def audits():
    """Yield a dict that receives the number of audits by result."""

    def read():
        results = ("match", "difference", "incomplete")
        return Counter({x: metric("kvorum_client_audits_total", result=x) for x in results})

    before, counts = read(), {}
    yield counts
    counts.update(read() - before)


@pytest.fixture
def every_hit(monkeypatch):
    monkeypatch.setattr(sampler, "_HITS_PER_AUDIT", 0)
    monkeypatch.setattr(sampler.AuditPolicy, "admit", lambda *_, **__: True)


def send_all(engine):
    """Return the cached tokens of each prompt, none of which the engine itself has."""
    engine.forget()
    batches = (PROMPTS[at : at + 4] for at in range(0, len(PROMPTS), 4))
    return [one.cached_tokens for batch in batches for one in engine.generate_all(batch, 1)]


def transpose(values):
    """Exchange the token and channel axes of each head."""
    heads = values.reshape(-1, 128, 32)
    heads[:] = heads.transpose(0, 2, 1).reshape(heads.shape)


def store_transposed(_segment, blocks):
    """As from a device with another layout."""
    for at in range(len(blocks)):
        change_block(blocks, at, transpose)


@both_formats
@pytest.mark.parametrize("fault", ["checkpoint", "layout"])
def test_wrong_hits_pause_an_engine_even_if_it_cannot_report(
    cluster, tmp_path, caplog, monkeypatch, kind, fault
):
    monkeypatch.setattr(AuditCalls, "report", mock.AsyncMock(side_effect=UnavailableError("down")))
    monkeypatch.setattr("kvorum.core.audit.rules._PAUSE_MS", 3_600_000)
    model, other = (save_family(tmp_path / str(seed), kind, seed=seed) for seed in (70, 71))
    options = {"weights_revision": f"audit of {fault}"}
    with pytest.MonkeyPatch.context() as patch:
        if fault == "layout":
            # Reading the blocks gathers them, and the store then sends that memory.
            intercept_stores(patch, store_transposed)
        with start(other if fault == "checkpoint" else model, cluster, options) as writer:
            send_all(writer)
    with start(model, cluster, options, asynchronous=True) as engine:
        with audits() as results:
            for _ in range(24):
                if not engine.scheduler.auditor.must_stop:
                    send_all(engine)
        assert results["difference"] >= 3
        assert "match" not in results
        assert metric("kvorum_client_audit_failed") == 1
        assert f"Kvorum audit failed: namespace={engine.client.namespace}" in caplog.text
        stores, fetched = (metric(f"kvorum_client_{x}_bytes_total") for x in ("stored", "fetched"))
        (output,) = engine.generate_all(PROMPTS[:1])  # vLLM's own cache had its wrong hit
        output.assert_equals(engine.recompute(PROMPTS[0]))
        engine.llm.collective_rpc("reload_weights", kwargs={"weights_path": str(other)})
        assert engine.generate(PROMPTS[1]).cached_tokens == 0
        assert metric("kvorum_client_stored_bytes_total") == stores
        assert metric("kvorum_client_fetched_bytes_total") == fetched
        engine.scheduler.auditor._paused_until_s = 0.0
        engine.generate(PROMPTS[2])  # with the weights that it got during the pause
        assert engine.generate(PROMPTS[2]).cached_tokens
        assert metric("kvorum_client_audit_failed") == 0


@both_formats
def test_right_hits_lose_one_block_and_at_most_a_hundredth(cluster, tmp_path, kind):
    with start(save_family(tmp_path, kind, seed=72), cluster) as engine:
        send_all(engine)
        with audits() as results, unloaded() as reasons:
            cached = [count for _ in range(3) for count in send_all(engine)]
    assert set(cached) == {HIT, HIT - 128}
    assert results == {"match": cached.count(HIT - 128)}
    assert reasons == {"audit": 128 * results["match"]}
    assert reasons["audit"] <= sum(cached) / 100


@both_formats
def test_in_report_mode_an_engine_keeps_loading(cluster, tmp_path, monkeypatch, caplog, kind):
    options = {"weights_revision": "reported", "audit": "Report"}
    with start(save_family(tmp_path / "other", kind, seed=73), cluster, options) as writer:
        writer.generate(PROMPTS[0])
    with start(save_family(tmp_path / "own", kind, seed=74), cluster, options) as engine:
        with monkeypatch.context() as patch, audits() as results:
            patch.setattr(sampler.AuditPolicy, "admit", lambda *_, **__: True)
            for _ in range(4):
                engine.generate(PROMPTS[0])
        assert (results, metric("kvorum_client_audit_failed")) == ({"difference": 4}, 1)
        assert caplog.text.count("Kvorum audit failed") == 1
        link = engine.scheduler.auditor.link
        ledger = eventually(lambda: link.ledger, holds=lambda found: found.findings)
        assert ([finding.state for finding in ledger.findings], ledger.epoch) == (["reported"], 0)
        assert engine.generate(PROMPTS[0]).cached_tokens == HIT


@pytest.mark.usefixtures("every_hit")
@pytest.mark.parametrize(("offset", "is_audited"), [(0, False), (255, False), (256, True)])
def test_hits_with_media_are_not_audited(offset, is_audited):
    """Two callers can give different images one `uuid`."""
    image = SimpleNamespace(mm_position=SimpleNamespace(offset=offset, length=10))
    request = SimpleNamespace(mm_features=[image], kv_transfer_params=None)
    state = RequestState(request, 0, 0, 256, Future(), 0.0)
    Auditor(sampler.AuditMode.STOP, 16, is_enabled=True).consider(state, 128, 256)
    assert bool(state.audit) == is_audited


def test_an_unknown_mode_is_refused(cluster, tmp_path):
    with (
        pytest.raises((InvalidArgumentError, ValueError), match="unknown Kvorum audit mode"),
        start(save_model(tmp_path), cluster, {"audit": False}),
    ):
        pass


@pytest.mark.usefixtures("every_hit")
@pytest.mark.parametrize(
    ("kind", "options", "arguments"),
    [
        pytest.param("llama", {}, {}, marks=pytest.mark.smoke),
        pytest.param("llama", {}, {"dtype": "bfloat16", "kv_cache_dtype": "fp8"}, marks=needs_fp8),
        ("llama", {}, {"tensor_parallel_size": 2}),
        ("llama", {"format": "rows"}, {"block_size": 32}),
        ("llama", {"canonical_layout": True}, {}),
        ("gemma3_text", {}, {"block_size": 32}),
        ("gemma3_text", {}, {"tensor_parallel_size": 2}),
        ("granitemoehybrid", {}, {}),
        ("qwen3_next", {}, {}),
    ],
)
def test_each_layout_compares_all_attention_layers(cluster, tmp_path, kind, options, arguments):
    family, prompt, layers = FAMILIES[kind], tokens(700, f"{options} {arguments}"), []
    model = save_family(tmp_path, kind, seed=75)
    with (
        pytest.MonkeyPatch.context() as patch,
        start(model, cluster, options, **family.arguments | arguments) as engine,
    ):
        patch.setattr(row_audit, "_PROMPTS_PER_START", 1)
        patch.setattr(row_audit, "_PROMPTS_PER_STATE", 1)
        intercept(patch, "record", lambda *x, **_: layers.extend(x[-1]), Auditor)
        cold = engine.generate(prompt, max_tokens=1)
        engine.generate(tokens(1000, "leaves other bytes in the pages"))
        with audits() as results, unloaded() as reasons:
            warm = engine.generate(prompt, max_tokens=1)
    assert (results, reasons) == ({"match": 1}, {"audit": family.block_tokens})
    per_rank = 4 if kind == "gemma3_text" else 2
    heads = 2 if options.get("canonical_layout") else 1  # each is a part
    assert len(layers) == per_rank * heads * arguments.get("tensor_parallel_size", 1)
    warm.assert_equals(cold, tolerance=0.1)


@both_formats
@pytest.mark.usefixtures("every_hit")
def test_a_block_that_cannot_be_fetched_is_no_difference(cluster, tmp_path, monkeypatch, kind):
    prompt = tokens(200, "one block")
    with start(save_family(tmp_path, kind, seed=76), cluster) as engine:
        cold = engine.generate(prompt)
        intercept(monkeypatch, "fetch", lambda *_: 1 / 0, stored)
        with audits() as results:
            engine.generate(prompt).assert_equals(cold)
    assert results == {"incomplete": 1}


@pytest.mark.timeout(3_600)
def test_two_thousand_audits_of_right_kv_from_another_release_stop_nothing(tmp_path):
    experts = {"num_hidden_layers": 4, "num_local_experts": 8, "num_experts_per_tok": 2}
    models = [
        save_model(tmp_path / "blocks", "mixtral", **experts),
        save_model(tmp_path / "rows", "mixtral", sliding_window=256, **experts),
    ]
    paths = {vllm.__version__: "", "0.31.0": str(cpu_build("0.31.0"))}

    def run(version, *arguments):
        command = [
            sys.executable,
            "-m",
            "tests.engines.vllm.audit_soak",
            *arguments,
            "500",
            *models,
        ]
        environment = os.environ | {"PYTHONPATH": paths[version]}
        output = subprocess.check_output(command, env=environment, cwd=ROOT)
        return json.loads(output.splitlines()[-1])

    for writer, reader in (list(paths), list(paths)[::-1]):
        with LocalCluster(LocalSettings(zones=1, memory_bytes=1 << 30)) as cluster:
            run(writer, "writer", writer, cluster.endpoints[0])
            result = run(reader, "reader", writer, cluster.endpoints[0])
        sys.stderr.write(f"audits of the KV of vLLM {writer}: {result}\n")
        assert (result["version"], result["stopped"]) == (reader, 0)
        assert result["match"] + result["difference"] == 1000
