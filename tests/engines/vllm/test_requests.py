"""What happens to requests in one engine with chunked prefill and four pages per block."""

import threading
import time
from decimal import Decimal

import numpy as np
import pytest
from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvorum.client.engines.vllm import scheduler
from kvorum.client.engines.vllm.messages.transfers import PromptBlocks, Save, Segment
from kvorum.client.engines.vllm.planning import lookups
from kvorum.client.engines.vllm.transfer.buffers import _Gather
from kvorum.client.ops.calls import writing_as
from kvorum.core.errors import OverloadedError
from kvorum.wire.connections.connection import Connection
from tests.engines.vllm.engine import (
    FixedFetchTime,
    intercept,
    metric,
    sampling,
    save_model,
    start,
    tokens,
    unloaded,
)

pytestmark = pytest.mark.slow

PAGES = 96
BLOCK_BYTES = 128 << 10


@pytest.fixture(
    scope="module",
    params=[pytest.param(True, marks=pytest.mark.smoke), False],
    ids=["asynchronous", "synchronous"],
)
def engine(request, cluster, tmp_path_factory):
    with start(
        save_model(tmp_path_factory.mktemp("model"), seed=10 + request.param),
        cluster,
        {"memory_bytes": 12 * BLOCK_BYTES},  # two blocks per window
        asynchronous=request.param,
        block_size=32,
        max_num_batched_tokens=200,
        max_num_seqs=32,
        num_gpu_blocks_override=PAGES,
    ) as running:
        yield running


@pytest.mark.parametrize(("length", "cached"), [(100, 0), (128, 127), (129, 128), (1200, 1152)])
def test_a_prompt_is_restored_in_whole_blocks(engine, length, cached):
    before = metric("kvorum_client_cached_tokens_total")
    engine.assert_restores(tokens(length, f"whole {length}"), cached)
    assert metric("kvorum_client_cached_tokens_total") - before == cached


def test_a_save_copies_its_pages_only_to_the_staging_area(engine, monkeypatch):
    staged, buffered = [], []
    intercept(monkeypatch, "to_stage", lambda positions, *_: staged.extend(positions), _Gather)
    intercept(monkeypatch, "to_buffer", lambda: buffered.append(True), _Gather)
    engine.assert_restores(tokens(700, "staged"), 640)
    assert (len(staged), buffered) == (640 // 128, [])


def test_a_save_continues_in_small_windows_when_it_loses_its_staging_area(engine, monkeypatch):
    def refuse(*_):
        raise OverloadedError("staging memory is full")

    engine.generate(tokens(200, "a staged store"))
    saver, windows = get_kv_transfer_group()._worker._saver, []
    monkeypatch.setattr(saver, "_is_staged", True)
    monkeypatch.setattr(Connection, "open_stage", refuse)
    intercept(monkeypatch, "store", lambda _, blocks, **__: windows.append(len(blocks)))
    prompt = np.array(tokens(640, "unstaged"), np.uint32)
    save = Save(-2, [Segment(0, 4, [*range(1, 21)], PromptBlocks(prompt, None, 0))], 60.0)
    buffer = saver._context.new_buffer()
    assert saver._save_or_audit(save, buffer, None, time.monotonic() + 60).is_stored
    assert windows == [5, 2, 2, 1]
    assert engine.client.lookup(prompt, budget_s=30).tokens == 640


def test_loaded_tokens_are_priced_by_their_position_in_the_request(engine):
    prompt = tokens(1300, "position")
    engine.generate(prompt)
    engine.generate(prompt[:1025], max_tokens=1)
    before = engine.billed()
    engine.generate_all([prompt])  # vLLM itself has the first 1,024
    assert list(engine.billed() - before) == [1, 256, Decimal("108.8")]


def test_a_prompt_that_diverges_restores_the_common_blocks(engine):
    first = tokens(700, "diverges")
    second = first[:500] + tokens(200, "other")
    engine.generate(first)
    output = engine.generate(second)
    assert output.cached_tokens == 384
    output.assert_equals(engine.recompute(second))
    assert engine.generate(second).cached_tokens == 640


def test_generated_tokens_are_stored_for_the_next_turn(engine):
    prompt = tokens(200, "turns")
    second = prompt + engine.generate(prompt, max_tokens=70).token_ids + tokens(9, "question")
    output = engine.generate(second)
    assert output.cached_tokens == 256
    output.assert_equals(engine.recompute(second))


@pytest.mark.parametrize("local", [33, 170, 257])
def test_a_load_continues_a_hit_in_vllms_own_cache(engine, local):
    prompt = tokens(900, f"local {local}")
    cold = engine.generate(prompt)
    engine.generate(prompt[:local], max_tokens=1)
    before = engine.client.stats.lookup_tokens, metric("kvorum_client_cached_tokens_total")
    billed, start = engine.billed(), local // 32 * 32
    (warm,) = engine.generate_all([prompt])
    assert list(engine.billed() - billed) == [1, 896 - start, (896 - start) // 2]
    assert warm.cached_tokens == 896
    assert metric("kvorum_client_cached_tokens_total") - before[1] == 896 - local // 32 * 32
    warm.assert_equals(cold)


def test_a_batch_stores_its_common_prefix_once_and_is_restored(engine, monkeypatch):
    prompts = [tokens(256, "batch") + tokens(140, f"batch {at}") for at in range(32)]
    stored = []
    intercept(monkeypatch, "store", lambda _tokens, kv, **_: stored.append(len(kv)))
    cold = engine.generate_all(prompts)
    assert sum(stored) == 2 + 32
    assert engine.llm.reset_prefix_cache()
    for warm, expected in zip(engine.generate_all(prompts), cold, strict=True):
        assert warm.cached_tokens == 384
        warm.assert_equals(expected)


def test_requests_that_share_a_prefix_load_it_once(engine):
    prefix = tokens(1024, "system prompt")
    prompts = [prefix + tokens(20, f"user {at}") for at in range(16)]
    cold = engine.generate_all(prompts)
    engine.forget()
    fetched, billed = metric("kvorum_client_fetched_blocks_total"), engine.billed()
    for warm, expected in zip(engine.generate_all(prompts), cold, strict=True):
        assert warm.cached_tokens == 1024
        warm.assert_equals(expected)
    assert metric("kvorum_client_fetched_blocks_total") - fetched == 8
    assert list(engine.billed() - billed)[:2] == [1, 1024]


def test_a_waiting_request_loads_the_prefix_when_the_first_one_is_aborted(engine, monkeypatch):
    prompt, entered, gate = tokens(600, "handover"), threading.Event(), threading.Event()
    engine.generate(prompt)
    engine.forget()
    intercept(monkeypatch, "load", lambda *_, **__: (entered.set(), gate.wait(60)))
    first = engine.submit(prompt)
    engine.step_until(entered.is_set)
    engine.submit([*prompt, 9])
    engine.llm.llm_engine.step()
    engine.llm.llm_engine.abort_request([first], internal=True)
    gate.set()
    while not (outputs := engine.llm.llm_engine.step()):
        pass
    assert outputs[0].num_cached_tokens == 512
    engine.settle()


def test_a_miss_is_scheduled_in_the_first_step(engine, monkeypatch):
    monkeypatch.setattr(lookups, "_FRESH_WAIT_S", 60.0)
    entered = threading.Event()
    intercept(monkeypatch, "lookup", lambda *_, **__: entered.set())
    request_id = engine.submit(tokens(600, "no extra step"))
    assert entered.wait(60)  # before any step
    engine.llm.llm_engine.step()
    assert engine.core.scheduler.requests[request_id].num_computed_tokens > 0
    engine.settle()


def test_slow_saves_are_all_kept_while_the_kv_cache_has_room(engine, monkeypatch):
    gate, prompts = threading.Event(), [tokens(900, f"admission {at}") for at in range(3)]
    monkeypatch.setattr(scheduler, "_HELD_SHARE_MAX", 0.25)
    intercept(monkeypatch, "store", lambda *_, **__: gate.wait(60))
    engine.llm.generate([{"prompt_token_ids": one} for one in prompts], sampling(1), use_tqdm=False)
    engine.llm.llm_engine.step()
    gate.set()
    engine.settle()
    assert [engine.client.lookup(prompt).tokens for prompt in prompts] == [896] * 3


def test_a_request_for_prompt_logprobs_loads_nothing(engine):
    prompt = tokens(300, "prompt logprobs")
    engine.generate(prompt)
    engine.forget()
    request = {"prompt_token_ids": prompt}
    with unloaded() as reasons:
        (result,) = engine.llm.generate(request, sampling(1, prompt_logprobs=0), use_tqdm=False)
        engine.settle()
    assert set(reasons) <= {"not_requested"}  # it does not wait for its lookup
    assert (result.num_cached_tokens, len(result.prompt_logprobs)) == (0, 300)


def test_preempted_requests_resume_and_store_the_right_pages(engine, monkeypatch):
    prompts = [tokens(500, f"preempt {at}") for at in range(6)]  # they fit until they grow
    preempted = []
    preempt = engine.core.scheduler._preempt_request
    monkeypatch.setattr(
        engine.core.scheduler,
        "_preempt_request",
        lambda request, *args, **kwargs: preempted.append(preempt(request, *args, **kwargs)),
    )
    outputs = engine.generate_all(prompts, max_tokens=150)
    assert preempted
    for prompt, output in zip(prompts, outputs, strict=True):
        turn = prompt + output.token_ids[:144]
        restored = engine.generate(turn)
        assert restored.cached_tokens == 640
        assert restored.token_ids == output.token_ids[144:]
        restored.assert_equals(engine.recompute(turn))


def test_a_slow_save_keeps_its_pages_after_an_abort(engine, monkeypatch):
    prompt, gate = tokens(1000, "abort save"), threading.Event()
    intercept(monkeypatch, "store", lambda *_, **__: gate.wait(60))
    request_id = engine.submit(prompt, max_tokens=500)
    engine.step_until(lambda: len(engine.scheduler._saves) == 5)
    engine.llm.llm_engine.abort_request([request_id], internal=True)
    for at in range(12):  # overwrites every free page; too short to be saved
        fillers = [{"prompt_token_ids": tokens(100, f"filler {at} {one}")} for one in range(4)]
        engine.llm.generate(fillers, sampling(1), use_tqdm=False)
    gate.set()
    engine.settle()
    restored = engine.generate(prompt)
    assert restored.cached_tokens == 896
    restored.assert_equals(engine.recompute(prompt))


def test_a_stalled_cluster_delays_no_request_and_keeps_the_oldest_saves(engine, monkeypatch):
    gate, prompts = threading.Event(), [tokens(300, f"stalled {at}") for at in range(20)]
    monkeypatch.setattr(scheduler, "_HELD_SHARE_MAX", 0.25)
    intercept(monkeypatch, "store", lambda *_, **__: gate.wait())
    unsaved = metric("kvorum_client_unsaved_tokens_total")
    try:
        for prompt in prompts:  # their blocks exceed the pool
            engine.llm.generate({"prompt_token_ids": prompt}, sampling(1), use_tqdm=False)
    finally:
        gate.set()
    engine.settle()
    stored = [engine.client.lookup(prompt).tokens for prompt in prompts]
    assert stored[:10] == [256] * 10
    assert stored.count(0) == 20 - stored.count(256) > 0
    assert metric("kvorum_client_unsaved_tokens_total") - unsaved == stored.count(0) * 256
    engine.assert_restores(tokens(300, "after the stall"), 256)


@pytest.mark.parametrize("method", ["lookup", "load"])
def test_others_run_while_a_request_waits_and_it_can_be_aborted(engine, monkeypatch, method):
    prompt, entered, gate = tokens(600, f"abort {method}"), threading.Event(), threading.Event()
    engine.generate(prompt)
    assert engine.llm.reset_prefix_cache()
    intercept(monkeypatch, method, lambda *_, **__: (entered.set(), gate.wait(60)))
    request_id = engine.submit(prompt)
    engine.step_until(entered.is_set)
    engine.submit(tokens(50, "short"))
    while not any(output.finished for output in engine.llm.llm_engine.step()):
        pass
    assert list(engine.core.scheduler.requests) == [request_id]
    engine.llm.llm_engine.abort_request([request_id], internal=True)
    gate.set()
    engine.settle()


@pytest.mark.parametrize("lost", [0, 3, 6])
def test_blocks_lost_after_the_lookup_are_recomputed_and_stored_again(engine, monkeypatch, lost):
    prompt = tokens(900, f"lost {lost}")
    cold = engine.generate(prompt)
    engine.recompute(tokens(2000, "overwrite the pages"))
    engine.recompute(tokens(2000, "and the others"))
    with monkeypatch.context() as patch:
        allocated = engine.scheduler.allocated

        def lose(request, pages, external_tokens):
            if external_tokens:
                engine.client.delete(prompt)
                if lost:
                    with writing_as(engine.scheduler.auditor.writer(0)):  # for equal groups
                        writer.store(prompt[: lost * 128], kept)
            allocated(request, pages, external_tokens)

        writer = get_kv_transfer_group()._worker._context.client.result()
        kept = engine.client.fetch(engine.client.lookup(prompt)).blocks[:lost]
        patch.setattr(engine.scheduler, "allocated", lose)
        before = metric("kvorum_client_cached_tokens_total")
        billed = engine.billed()
        with unloaded() as reasons:
            engine.generate(prompt).assert_equals(cold)
        assert reasons == {"load_failed": 896 - lost * 128}
        assert list(engine.billed() - billed) == [bool(lost), lost * 128, lost * 64]
        assert metric("kvorum_client_cached_tokens_total") - before == lost * 128
    assert engine.generate(prompt).cached_tokens == 896


@pytest.mark.parametrize("method", ["lookup", "load", "store"])
def test_an_unexpected_error_fails_no_request(engine, monkeypatch, method):
    prompt = tokens(400, f"error {method}")
    cold = engine.generate(prompt[:300] if method == "store" else prompt)
    intercept(monkeypatch, method, lambda *_, **__: 1 / 0)
    output = engine.generate(prompt)
    output.assert_equals(engine.recompute(prompt) if method == "store" else cold)


def test_a_block_of_the_wrong_size_is_not_loaded(engine):
    prompt = tokens(300, "wrong size")
    engine.client.store(prompt, [b"x" * (BLOCK_BYTES - 8)] * 2)
    engine.generate(prompt).assert_equals(engine.recompute(prompt))


def test_a_request_waits_only_so_long_for_its_lookup(engine, monkeypatch):
    gate = threading.Event()
    monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.05)
    intercept(monkeypatch, "lookup", lambda *_, **__: gate.wait())
    try:
        assert len(engine.generate(tokens(300, "stuck")).token_ids) == 6
    finally:
        gate.set()


def test_only_requests_with_the_same_salt_share(engine):
    prompt = tokens(300, "salt")
    engine.assert_restores(prompt, 256, cache_salt="alice")
    assert engine.generate(prompt, cache_salt="bob").cached_tokens == 0
    assert engine.generate(prompt).cached_tokens == 0


def test_a_fetch_slower_than_the_prefill_is_skipped(engine, monkeypatch):
    prompt = tokens(300, "break-even")
    monkeypatch.setattr(engine.scheduler.load_policy, "break_even", FixedFetchTime(3_600.0))
    assert [engine.generate(prompt).cached_tokens for _ in range(4)] == [0, 256, 256, 256]
    before = metric("kvorum_client_skipped_fetch_tokens_total")
    billed = engine.billed()
    assert engine.generate(prompt).cached_tokens == 0
    assert not any(engine.billed() - billed)
    assert metric("kvorum_client_skipped_fetch_tokens_total") - before == 256
