"""The `kv_transfer_params` that may change a request's KV, or limit it, in both formats."""

from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.settings import process_metrics
from tests.integration.vllm import fake_engine, fleets

PROMPT = fake_engine.tokens(1100, "prompt")
SHIFTED = {"mrope_position_delta": -5}
PREFILL = {"do_remote_decode": True, "do_remote_prefill": False, "remote_block_ids": None}


on_blocks = pytest.mark.parametrize("start", ["blocks"], indirect=True)


@pytest.fixture(params=["blocks", "windows"])
def start(request, shared_cluster):
    with fleets.engines(request.param, shared_cluster.endpoints) as start:
        yield start


def unverified_tokens():
    samples = (sample for family in process_metrics().collect() for sample in family.samples)
    return sum(at.value for at in samples if at.name == "kvorum_client_unverified_tokens_total")


@on_blocks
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


@on_blocks
@pytest.mark.parametrize("more", [{}, {"do_remote_prefill": True}])
def test_a_plain_request_does_not_hit_its_pages_and_so_saves(start, more):
    engine = start()
    engine.serve(PROMPT, kv_transfer_params=SHIFTED | more)
    assert engine.serve(PROMPT) == 0
    assert start().serve(PROMPT) > 0


@on_blocks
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


@on_blocks
def test_it_neither_pins_nor_lists_its_conversation(start, monkeypatch):
    engine, calls = start(request_params=True), []
    monkeypatch.setattr(engine.side.actions, "pin", lambda *_: calls.append("pin"))
    monkeypatch.setattr(engine.side._labels, "submit", lambda *_: calls.append("list"))
    params = {"kvorum": {"user": "ann", "conversation": "a", "pin_tokens": 512}}
    engine.serve(PROMPT, kv_transfer_params=params | SHIFTED)
    assert calls == []
    engine.serve(PROMPT, kv_transfer_params=params)
    assert calls == ["pin", "list"]


def serve_with(start, params):
    """Return the hit of a new engine after a request with these parameters."""
    start().serve(PROMPT, kv_transfer_params=params)
    return start().serve(PROMPT)


@pytest.mark.parametrize(
    ("params", "hit"), [({"max_offload_tokens": 600}, 512), ({"kvorum": {"save": False}}, 0)]
)
def test_both_formats_save_the_same(start, params, hit):
    assert serve_with(start, params) == hit


@on_blocks
def test_other_parameters_that_leave_no_hit(start):
    for params in [
        {"lmcache.skip_save": True},
        {"kvorum": {"save": False, "user": "ann"}},
        {"kvorum": "save nothing"},
        {"lmcache.tag.user": "ann"},
    ]:
        engine = start()
        engine.serve(PROMPT, kv_transfer_params=params)
        assert not engine.stored(PROMPT).tokens, params


@on_blocks
def test_equal_tags_share_kv(start):
    start().serve(PROMPT, kv_transfer_params={"lmcache.tag.user": "ann"})
    assert start().serve(PROMPT, kv_transfer_params={"lmcache.tag.user": "ann"}) >= 1024


def test_both_formats_load_the_same(start):
    engine = start()
    engine.serve(PROMPT[:513])  # for the window
    engine.serve(PROMPT)
    for params, hit in [
        ({"max_load_tokens": 512}, 512),
        ({"max_load_tokens": 600}, 512),
        ({"max_load_tokens": 0}, 0),
        ({"lmcache.skip_load": True}, 0),
        ({"kv_load_tiers": [{"medium": "cpu"}]}, 0),
    ]:
        assert engine.serve_cold(PROMPT, kv_transfer_params=params) == hit, params


def test_a_request_that_loads_nothing_still_saves(start):
    assert serve_with(start, {"max_load_tokens": 0}) >= 1024


def test_a_request_that_saves_nothing_is_still_audited(start, monkeypatch):
    start().serve(PROMPT)
    engine, audits = start(), []
    monkeypatch.setattr(engine.side.auditor.policy, "admit_whole", lambda *_, **__: True)
    monkeypatch.setattr(engine.side.auditor, "conclude", lambda _, audit: audits.append(audit))
    engine.serve(PROMPT, kv_transfer_params={"max_offload_tokens": 0})
    assert [audit.has_gaps for audit in audits] == [False]
