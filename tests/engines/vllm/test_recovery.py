"""Wrong KV that was stored is found and removed, and only the faulty engine stops."""

import json
import socket
import subprocess
import sys

import numpy as np
import pytest

from kvorum.client.engines.shared.audit import sampler
from tests.engines.environments import ROOT
from tests.engines.vllm import engine as engines
from tests.engines.vllm.engine import change_block, intercept_stores, metric, unloaded
from tests.engines.vllm.faults import erase_pages, wrong_layers
from tests.engines.vllm.models import FAMILIES, save_family, tokens
from tests.engines.vllm.test_audit import audits
from tests.integration.hosts.fleet import TOKENS, new_fleet
from tests.integration.support.audits import Auditor
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

both_formats = pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
SYSTEM = tokens(512, "system")
QUESTIONS = [SYSTEM + tokens(300, f"question {at}") for at in range(3)]
HITS = {"blocks": 768, "rows": 800}
"""Of a question. A block has 128 tokens, and a row one page."""
DAMAGED = {"blocks": 256, "rows": 0}
"""Where the block or the pack starts that has the token 256."""


def start(*arguments, **named):
    """Pages are shorter than a block or a pack, as they are on a GPU."""
    return engines.start(*arguments, **{"block_size": 32} | named)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    directory = tmp_path_factory.mktemp("fleet")
    with new_fleet(directory, hosts=2, memory_bytes=256 << 20) as running:
        yield running


@pytest.fixture
def options(fleet, tmp_path):
    (tmp_path / "token").write_text(TOKENS["alpha"])
    return {f"tls_{name}": str(path) for name, path in fleet.tls_files.items()} | {
        "endpoints": fleet.cluster.endpoints[0],
        "token_file": str(tmp_path / "token"),
        "weights_revision": tmp_path.name,
        "host": "host-0",
    }


@pytest.fixture
def alone(tmp_path):
    """Options for a new namespace. The engines of earlier tests would still count as running."""
    return {"weights_revision": tmp_path.name}


def damage_block(patch, change):
    """Change the block or pack of full attention that has the token 256."""

    def store(segment, blocks):
        if segment.start == 0 and getattr(segment.blocks, "earlier", []) == []:
            change_block(blocks, 256 // (32 * segment.block_pages), change)

    intercept_stores(patch, store)


def wait_for_removal(engine):
    ledger = eventually(lambda: engine.scheduler.auditor.link.ledger, holds=lambda x: x.epoch)
    (finding,) = ledger.findings
    return finding


def assert_cached_again(engine, prompt):
    right = engine.recompute(prompt)

    def cached_tokens():
        output = engine.generate(prompt)
        output.assert_equals(right)
        return output.cached_tokens

    eventually(cached_tokens, holds=lambda count: count == HITS[engine.format])


@pytest.mark.smoke
@both_formats
def test_a_wrong_block_is_removed_with_its_dependents(cluster, alone, tmp_path, monkeypatch, kind):
    with start(save_family(tmp_path, kind, seed=80), cluster, alone) as engine:
        other = tokens(812, "unrelated")
        engine.generate(other)
        with monkeypatch.context() as patch:
            damage_block(patch, lambda values: np.negative(values, out=values))
            engine.generate([*SYSTEM, 9])
        right = [engine.recompute(prompt) for prompt in QUESTIONS]
        wrong = [engine.generate(prompt) for prompt in QUESTIONS]
        assert wrong[-1].logprobs != pytest.approx(right[-1].logprobs, abs=0.01)
        with monkeypatch.context() as patch, audits() as results:
            patch.setattr(sampler.AuditPolicy, "admit_whole", lambda *_, **__: True)
            # vLLM's own cache has the wrong system prompt, and keeps it until `generate`.
            engine.generate_all(QUESTIONS[:1])[0].assert_equals(right[0])
        assert results == {"difference": 1}
        engine.generate_all(QUESTIONS[-1:])[0].assert_equals(right[-1])
        finding = wait_for_removal(engine)
        assert finding.first_token == DAMAGED[engine.format]
        assert finding.writer == engine.scheduler.auditor.engine
        for prompt in QUESTIONS:
            assert_cached_again(engine, prompt)
        assert engine.generate(other).cached_tokens == HITS[engine.format]


@both_formats
def test_default_audits_find_a_wrong_prefix_and_delete_it_on_all_hosts(
    fleet, options, tmp_path, kind
):
    """The last block was computed on that prefix, so a short audit matches."""
    model, prompt = save_family(tmp_path, kind), QUESTIONS[0]
    with start(model, fleet.cluster, options) as writer:
        with wrong_layers(0.5):
            writer.generate([*SYSTEM, 9])
        writer.generate(prompt)
        writer_id = writer.scheduler.auditor.engine
    with start(model, fleet.cluster, options | {"host": "host-1"}) as engine:
        before, restored = metric("kvorum_client_audits_total", result="difference"), []
        with unloaded() as reasons:
            while metric("kvorum_client_audits_total", result="difference") == before:
                restored.append(engine.generate(prompt, max_tokens=1).cached_tokens)
                assert len(restored) < 250
        assert reasons["audit"] <= sum(restored) / 100
        finding = wait_for_removal(engine)
        assert (finding.first_token, finding.writer) == (0, writer_id)
        link = engine.scheduler.auditor.link
        eventually(lambda: link._totals.deleted_blocks)  # closing the engine would cancel that
    for host in ("host-0", "host-1"):
        with start(model, fleet.cluster, options | {"host": host}) as engine:
            assert engine.scheduler.finder.find(prompt, None).tokens == 0  # without the ledger
    with start(model, fleet.cluster, options) as engine:
        assert_cached_again(engine, prompt)


@both_formats
def test_a_stored_nan_costs_one_answer(cluster, alone, tmp_path, monkeypatch, kind):
    with start(save_family(tmp_path, kind, seed=81), cluster, alone) as engine:
        right = engine.recompute(QUESTIONS[1])
        with monkeypatch.context() as patch:
            damage_block(patch, lambda values: values[:1].fill(np.nan))
            engine.generate([*SYSTEM, 9])
        assert engine.generate(QUESTIONS[0]).cached_tokens == len(SYSTEM)
        erase_pages(engine)
        with unloaded() as reasons:
            engine.generate_all(QUESTIONS[1:2])[0].assert_equals(right)
        assert reasons == {"disputed": len(SYSTEM)}
        assert wait_for_removal(engine).first_token == DAMAGED[engine.format]


@pytest.mark.parametrize("kind", ["llama", "gemma3_text", "qwen3_next"])
@pytest.mark.parametrize("is_right", [True, False])
def test_a_faulty_writers_system_prompt_stays_if_it_is_right(
    fleet, options, tmp_path, kind, is_right
):
    """With windows or state, it stores only those, because another engine came first."""
    model, arguments = save_family(tmp_path, kind), FAMILIES[kind].arguments
    if kind != "llama":
        with start(model, fleet.cluster, options, **arguments) as first:
            first.generate(SYSTEM + tokens(600, "first"))
    with start(model, fleet.cluster, options, **arguments) as writer:
        with wrong_layers(1.0 if is_right else 0.5):
            writer.generate([*SYSTEM, 9])
        writer_id = writer.scheduler.auditor.engine
    with start(model, fleet.cluster, options, **arguments) as dependent:
        assert [dependent.generate(prompt).cached_tokens for prompt in QUESTIONS] == [512] * 3
        Auditor(dependent.scheduler.client).stop_writer(writer_id)
    with start(model, fleet.cluster, options | {"host": "host-1"}, **arguments) as engine:
        with audits() as results:
            outputs = [engine.generate(prompt) for prompt in QUESTIONS]
        cached = [output.cached_tokens for output in outputs]
        if is_right:
            assert (results, cached[0]) == ({"match": 1}, 0)
            assert min(cached[1:]) >= HITS["blocks"]
        else:
            assert results == {"difference": 1}
            assert max(cached) <= len(SYSTEM)
        if kind != "qwen3_next":  # its KV has 16 bits, whose rounding depends on the hit
            for prompt, output in zip(QUESTIONS, outputs, strict=True):
                output.assert_equals(engine.recompute(prompt))


@both_formats
@pytest.mark.parametrize("fault", ["writer", "reader"])
def test_one_faulty_engine_of_four_stops_alone(fleet, options, tmp_path, kind, fault):
    model = save_family(tmp_path, kind)
    command = [sys.executable, "-m", "tests.engines.vllm.faulty_fleet", model, fault]
    output = subprocess.check_output([*command, json.dumps(options)], cwd=ROOT)
    result = json.loads(output.splitlines()[-1])
    sys.stdout.write(f"a faulty {fault}: {result}\n")
    *healthy, faulty = result["engines"]
    assert faulty["format"] == ("blocks" if kind == "llama" else "rows")
    assert [engine["state"] for engine in healthy] == ["serving"] * 3
    assert result["recovery"]["wrong"] == result["after"]["wrong"] == 0
    assert result["after"]["hits"] >= 0.9
    shown = {x["id"]: x for audited in fleet.json("status")["audits"] for x in audited["engines"]}
    assert shown[faulty["id"]]["name"].startswith(socket.gethostname())
    if fault == "writer":
        assert (faulty["state"], result["during"]["wrong"] > 0) == ("faulty_writer", True)
    else:
        assert (result["stopped_as"], faulty["epoch"]) in {("paused", 0), ("faulty_reader", 0)}
        assert result["during"]["hits"] >= 0.9
