"""The `kv_transfer_params` that may change a request's KV, or limit it, on both routes."""

import contextlib
import secrets
from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.audit import link
from kvorum.client.engines.shared.settings import process_metrics
from tests.integration.vllm import direct_engine, tier_engine

PROMPT = direct_engine.tokens(1100, "prompt")
SHIFTED = {"mrope_position_delta": -5}
PREFILL = {"do_remote_decode": True, "do_remote_prefill": False, "remote_block_ids": None}


def _direct(engine):
    return SimpleNamespace(serve=engine.serve, side=engine.side)


def _tier(engine):
    return SimpleNamespace(serve=engine.generate, side=engine.scheduler)


@pytest.fixture(params=["direct", "tier"])
def start(request, shared_cluster, monkeypatch):
    """Return a function that starts an engine. Those of one test have the same weights."""
    monkeypatch.setattr(link, "_FIRST_LEDGER_WAIT_S", 60.0)
    options = {"endpoints": shared_cluster.endpoints, "host": "host-0", "break_even": False}
    options["weights_revision"] = secrets.token_hex(8)
    with contextlib.ExitStack() as stack:
        start_tier = stack.enter_context(tier_engine.engines(shared_cluster.endpoints))

        def start(**more):
            if request.param == "tier":
                return _tier(start_tier(**more))
            engine = direct_engine.Engine(secrets.token_hex(8), **options, **more)
            return _direct(stack.enter_context(contextlib.closing(engine)))

        yield start


def unverified_tokens():
    samples = (sample for family in process_metrics().collect() for sample in family.samples)
    return sum(at.value for at in samples if at.name == "kvorum_client_unverified_tokens_total")


def test_its_kv_is_not_saved_but_counted_and_its_key_is_logged_once(start, caplog):
    engine, before = start(), unverified_tokens()
    params = {"new\nkey" + "x" * 1000: 1}
    assert engine.serve(PROMPT, kv_transfer_params=params) == 0
    assert unverified_tokens() - before == len(PROMPT)
    assert engine.serve(PROMPT, kv_transfer_params=params) > 0  # vLLM's own caches still work
    (line,) = (line for line in caplog.messages if "kv_transfer_params" in line)
    assert "'new\\nkey" in line
    assert len(line) < 200
    assert start().serve(PROMPT) == 0


@pytest.mark.parametrize("more", [{}, {"do_remote_prefill": True}])
def test_a_plain_request_does_not_hit_its_pages_or_rows_and_so_saves(start, more):
    engine = start()
    engine.serve(PROMPT, kv_transfer_params=SHIFTED | more)
    assert engine.serve(PROMPT) == 0
    assert start().serve(PROMPT) > 0


def test_a_prefill_request_is_saved(start):
    start().serve(PROMPT, kv_transfer_params=PREFILL)
    assert start().serve(PROMPT) > 0


def test_it_loads_but_is_never_audited_or_announced(start, monkeypatch):
    start().serve(PROMPT)
    engine, announced = start(), []
    side = engine.side
    monkeypatch.setattr(side.auditor.policy, "admit", lambda *_, **__: True)
    monkeypatch.setattr(side.auditor.policy, "admit_whole", lambda *_, **__: True)

    def finished(state):
        announced.append(side.host_tokens(state))

    side.announcers.append(SimpleNamespace(finished=finished, close=lambda: None))
    assert engine.serve(PROMPT, kv_transfer_params=SHIFTED) >= 1024
    assert announced == [0]
    assert engine.serve(PROMPT) == 0  # the policy does choose every other hit


def test_it_neither_pins_nor_lists_its_conversation(start, monkeypatch):
    engine, calls = start(request_params=True), []
    monkeypatch.setattr(engine.side.actions, "pin", lambda *_: calls.append("pin"))
    monkeypatch.setattr(engine.side._labels, "submit", lambda *_: calls.append("list"))
    params = {"kvorum": {"user": "ann", "conversation": "a", "pin_tokens": 512}}
    engine.serve(PROMPT, kv_transfer_params=params | SHIFTED)
    assert calls == []
    engine.serve(PROMPT, kv_transfer_params=params)
    assert calls == ["pin", "list"]


def test_its_nan_casts_no_doubt_on_the_kv_that_it_loaded(shared_cluster, monkeypatch):
    """Only the tier route checks KV that it does not save, on its way to the host cache."""
    with tier_engine.engines(shared_cluster.endpoints) as start:
        start().generate(PROMPT[:600])
        engine, doubted = start(), []
        engine.non_finite_from = 700
        monkeypatch.setattr(engine.scheduler.auditor, "observe_non_finite", doubted.append)
        assert engine.generate(PROMPT, kv_transfer_params=SHIFTED) > 0
        assert not doubted
        engine.generate(PROMPT)
        assert doubted


def serve_with(start, params):
    """Return the hit of a new engine after a request with these parameters."""
    start().serve(PROMPT, kv_transfer_params=params)
    return start().serve(PROMPT)


@pytest.mark.parametrize(
    ("params", "hit"),
    [
        ({"max_offload_tokens": 600}, 512),
        ({"lmcache.skip_save": True}, 0),
        ({"kvorum": {"save": False}}, 0),
        ({"kvorum": {"save": False, "user": "ann"}}, 0),
        ({"kvorum": "save nothing"}, 0),
        ({"lmcache.tag.user": "ann"}, 0),
    ],
)
def test_both_routes_save_the_same(start, params, hit):
    assert serve_with(start, params) == hit


def test_equal_tags_share_kv(start):
    start().serve(PROMPT, kv_transfer_params={"lmcache.tag.user": "ann"})
    assert start().serve(PROMPT, kv_transfer_params={"lmcache.tag.user": "ann"}) >= 1024


def test_both_routes_load_the_same(start):
    start().serve(PROMPT[:513])  # for the window
    start().serve(PROMPT)
    for params, hit in [
        ({"max_load_tokens": 512}, 512),
        ({"max_load_tokens": 600}, 512),
        ({"max_load_tokens": 0}, 0),
        ({"lmcache.skip_load": True}, 0),
        ({"kv_load_tiers": [{"medium": "cpu"}]}, 0),
    ]:
        assert start().serve(PROMPT, kv_transfer_params=params) == hit, params


def test_a_request_that_loads_nothing_still_saves(start):
    assert serve_with(start, {"max_load_tokens": 0}) >= 1024


def test_the_caps_apply_to_the_host_cache_too(shared_cluster):
    with tier_engine.engines(shared_cluster.endpoints) as start:
        engine = start()
        engine.generate(PROMPT, kv_transfer_params={"max_offload_tokens": 600})
        assert engine.generate(PROMPT) == 512
        assert engine.generate(PROMPT, kv_transfer_params={"max_load_tokens": 512}) == 512


def test_a_request_that_saves_nothing_is_still_audited(start, monkeypatch):
    start().serve(PROMPT)
    engine, audits = start(), []
    monkeypatch.setattr(engine.side.auditor.policy, "admit_whole", lambda *_, **__: True)
    monkeypatch.setattr(engine.side.auditor, "conclude", lambda _, audit: audits.append(audit))
    engine.serve(PROMPT, kv_transfer_params={"max_offload_tokens": 0})
    assert [audit.has_gaps for audit in audits] == [False]
