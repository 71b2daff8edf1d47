"""Engines with the option `tier: strong`, in both formats. Each checks all KV that it loads."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import prompts
from kvorum.client.engines.shared.audit import link
from kvorum.core.audit.ledger import Comparison, Opinion, Report
from tests.integration.support.audits import Auditor
from tests.integration.support.settling import eventually
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.test_removals import stored
from tests.integration.vllm.test_shared_contexts import ask, registry

PROMPT = tokens(641, "prompt")
HIT = 640
KINDS = ["blocks", "windows"]


@pytest.fixture(params=KINDS)
def start(request, shared_cluster):
    endpoints = shared_cluster.endpoints
    with fleets.engines(request.param, endpoints, tier="strong") as start:
        yield start


def test_an_engine_on_another_host_hits_on_the_members(start):
    assert start(2).serve_cold(PROMPT) == 0
    other = start(2, host="host-1")
    assert other.serve_cold(PROMPT) == HIT
    assert (other.meta.strong, other.meta.home) == (True, None)


@pytest.mark.parametrize("start", ["blocks"], indirect=True)
def test_it_has_its_own_namespace_beside_engines_with_the_default_tier(start):
    eventual = start(tier=None)
    eventual.serve_cold(PROMPT)
    strong = start()
    assert strong.side.client.namespace == f"{eventual.side.client.namespace}-strong"
    assert [engine.serve_cold(PROMPT) for engine in (strong, strong, eventual)] == [0, HIT, HIT]
    assert (strong.meta.strong, eventual.meta.strong) == (True, False)


def test_a_request_pins_and_its_user_is_deleted(start, shared_cluster, caplog):
    engine = start(request_params=True)
    engine.serve_cold(PROMPT, kv_transfer_params={"kvorum": {"user": "ann", "name": "a"}})
    with prompts.PromptStore(shared_cluster.endpoints, timeout_s=20) as store:
        pins = prompts.PinnedPrefixes(store, engine.side.client)
        eventually(lambda: [name[:8] for name in pins.read()] == ["request/"], "the pin")
        assert engine.serve_cold(PROMPT) == HIT
        assert prompts.delete_user(store, "ann") > 0
        assert pins.read() == {}
    assert engine.serve_cold(PROMPT) == 0
    assert "pin or unpin failed" not in caplog.text


@pytest.mark.parametrize("start", ["blocks"], indirect=True)
def test_a_shared_context_is_registered_without_errors(start, caplog):
    engine = start(shared_contexts=True)
    ask(engine)
    eventually(lambda: registry(engine), "a context")
    assert not engine.side.actions.contexts._pins.store.failures
    assert "did not pin" not in caplog.text


def test_an_audit_compares_with_the_stored_blocks(start, monkeypatch):
    start().serve_cold(PROMPT)
    engine, results = start(), []
    policy = engine.side.auditor.policy
    monkeypatch.setattr(policy, "admit_whole", lambda *_, **__: True)
    monkeypatch.setattr(policy, "observe_result", lambda *, differs: results.append(differs))
    assert engine.serve_cold(PROMPT) == 0
    assert results == [False]


def test_a_block_that_audits_removed_is_deleted_with_those_after_it(start, monkeypatch):
    monkeypatch.setattr(link, "_DELETE_WAIT_S", 60.0)
    engine = start()
    engine.serve_cold(PROMPT)
    blocks = stored(engine, PROMPT)
    at = blocks.index_at(512)
    wrong = Opinion(
        Comparison.DIFFERS, int(blocks.ids[at]), 0, int(blocks.short_keys[at]), 512, 128
    )
    reporter = Auditor(engine.side.client)
    for witness in (1, 2):
        reporter.report(witness)
        reporter.client.run(reporter.calls.report(Report(witness, "witness", (wrong,))))
    reporter.report(1)
    eventually(lambda: engine.side.auditor.link.ledger.epoch, "the removal")
    assert engine.serve_cold(PROMPT) <= 512
    later = {int(x) for x, end in zip(blocks.ids, blocks.ends, strict=True) if end > 512}
    assert later.isdisjoint(stored(engine, PROMPT).ids.tolist())


@pytest.mark.parametrize("start", ["windows"], indirect=True)
def test_routers_get_no_events_because_no_host_has_the_kv(start):
    engine = start(has_events=True)
    assert [engine.serve_cold(PROMPT) for _ in range(2)] == [0, HIT]
    assert not engine.host_pages._has_host
    assert engine.host_pages.take_events() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_two_ranks_load_and_save_after_the_loss_of_each_zone(kind):
    with (
        LocalCluster(LocalSettings(zones=3, memory_bytes=32 << 20)) as cluster,
        fleets.engines(kind, cluster.endpoints, tier="strong", host=None) as start,
    ):
        engine, saved = start(2, zone="a"), [PROMPT]
        engine.serve_cold(PROMPT)
        for zone in "abc":
            killed = cluster.kill_zone(zone)
            assert [engine.serve_cold(prompt) for prompt in saved] == [HIT] * len(saved)
            saved.append(tokens(641, zone))
            assert [engine.serve_cold(saved[-1]) for _ in range(2)] == [0, HIT]
            for name in killed:
                cluster.restart(name)
