"""Rows in real engines: sliding windows and recurrent state."""

import threading
from collections import Counter

import pytest

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.keyed import KeyedStore
from kvorum.client.engines.vllm.formats.row_names import Row, part_names
from kvorum.client.engines.vllm.formats.rows import RowFormat
from kvorum.client.engines.vllm.planning.deletions import Deletions
from kvorum.client.engines.vllm.worker import stored
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from tests.engines.vllm.engine import (
    FixedFetchTime,
    intercept,
    intercept_stores,
    metric,
    sampling,
    start,
    unloaded,
)
from tests.engines.vllm.models import FAMILIES, save_family, save_model, tokens
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TWO_RANKS = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}


def stored_rows(engine, prompt):
    return engine.scheduler.finder.find(prompt, KeyExtras())


def delete_row(engine, prompt, row):
    found = stored_rows(engine, prompt)
    assert OpaqueOps(engine.client).delete(part_names([found.run_of(row).name(found.names)], 0))


def evict_all(engine, monkeypatch):
    """Empty the namespace, and hide from the engine that this was on purpose."""
    auditor = engine.scheduler.auditor
    monkeypatch.setattr(type(auditor), "resets", auditor.resets)
    monkeypatch.setattr(Deletions, "check_reuse", lambda *_: None)
    KeyedStore(engine.scheduler.options, engine.client.fingerprint, 128, engine.client).clear()


def attention_group(engine):
    return engine.scheduler.finder.store.grid.full[0]


class TestFamilies:
    @pytest.fixture(
        scope="class", params=["gemma3_text", "granitemoehybrid", "nemotron_h", "qwen3_next"]
    )
    def engine(self, request, cluster, tmp_path_factory):
        family = FAMILIES[request.param]
        model = save_family(tmp_path_factory.mktemp("model"), request.param)
        with start(model, cluster, **family.arguments) as running:
            assert running.format == "rows"
            running.block_tokens = family.block_tokens
            yield running

    def test_a_prompt_is_restored_and_billed(self, engine):
        cached = 700 - 700 % engine.block_tokens
        before = metric("kvorum_client_cached_tokens_total")
        engine.assert_restores(tokens(700, "restore"), cached)
        assert metric("kvorum_client_cached_tokens_total") - before == cached

    def test_a_zeroed_state_changes_the_output(self, engine):
        prompt = tokens(700, "zeroed")
        cold, found = engine.generate(prompt), stored_rows(engine, prompt)
        for row, (block,) in found.sparse.items():
            (name,), size = part_names([found.names[row.group][row.number]], 0), block.size_bytes
            assert OpaqueOps(engine.client).store(
                [OpaqueBlock(name, [memoryview(bytes(size))], size)], 0
            )
        warm = engine.generate(prompt)
        assert warm.cached_tokens > 0
        assert warm.logprobs != pytest.approx(cold.logprobs, abs=2e-3)

    def test_a_shared_system_prompt_hits_on_a_cold_engine(self, engine):
        prompts = [tokens(1100, "system") + tokens(400, f"user {at}") for at in range(4)]
        with unloaded() as reasons:
            outputs = [engine.generate(prompt) for prompt in prompts]
        assert reasons == {"no_state": 1024}
        # The second prompt shows where they diverge, and stores the state at that position.
        assert [output.cached_tokens for output in outputs] == [0, 0, 1024, 1024]
        engine.generate(prompts[3][:1025])  # in bfloat16, only an equal split rounds equally
        (local,) = engine.generate_all([tokens(1100, "system") + tokens(400, "user 4")])
        engine.generate(tokens(1100, "system") + tokens(400, "user 4")).assert_equals(local)

    def test_a_warm_engine_stores_a_shared_prefix_again(self, engine, monkeypatch):
        prompts = [tokens(600, "warm") + tokens(300, f"warm {at}") for at in range(6)]
        engine.forget()
        for prompt in prompts[:3]:
            engine.generate_all([prompt])
        evict_all(engine, monkeypatch)
        assert [engine.generate_all([one])[0].cached_tokens for one in prompts[3:5]] == [512, 512]
        (local,) = engine.generate_all([prompts[5][:700]])
        restored = engine.generate(prompts[5][:600] + tokens(9, "cold"))
        assert restored.cached_tokens == 512
        engine.generate(prompts[5][:700]).assert_equals(local, tolerance=0.05)

    @pytest.mark.parametrize("is_sparse", [False, True])
    def test_a_row_lost_after_the_lookup_is_stored_again(self, engine, monkeypatch, is_sparse):
        prompt = tokens(700, f"lost {is_sparse}")
        cold = engine.generate(prompt)
        row = (
            max(stored_rows(engine, prompt).sparse)
            if is_sparse
            else Row(attention_group(engine), 1)
        )
        with monkeypatch.context() as patch:
            intercept(patch, "plan_load", lambda *_: delete_row(engine, prompt, row), RowFormat)
            before = engine.billed()
            output = engine.generate(prompt)
        assert (output.token_ids, output.cached_tokens) == (cold.token_ids, 0)
        assert not any(engine.billed() - before)
        assert engine.generate(prompt).cached_tokens == 700 - 700 % engine.block_tokens

    def test_a_batch_is_stored_although_the_engine_stops_stepping(self, engine):
        prompt = tokens(600, "offline")
        engine.llm.generate({"prompt_token_ids": prompt}, sampling(1), use_tqdm=False)
        eventually(lambda: stored_rows(engine, prompt).restorable(599) == 512, "the saves")
        engine.settle()


@pytest.mark.smoke
class TestRequests:
    """A sliding-window model with small pages, under asynchronous scheduling."""

    @pytest.fixture(scope="class")
    def engine(self, cluster, tmp_path_factory):
        model = save_family(tmp_path_factory.mktemp("model"), "gemma3_text", seed=1)
        arguments = {"block_size": 32, "max_num_batched_tokens": 200, "max_num_seqs": 32}
        with (
            start(
                model, cluster, asynchronous=True, num_gpu_blocks_override=128, **arguments
            ) as running,
        ):
            yield running

    @pytest.mark.parametrize(("length", "cached"), [(20, 0), (128, 96), (129, 128), (1200, 1184)])
    def test_a_prompt_is_restored_in_whole_rows(self, engine, length, cached):
        engine.assert_restores(tokens(length, f"whole {length}"), cached)

    def test_rows_are_stored_once_in_packs_although_steps_end_inside_them(
        self, engine, monkeypatch
    ):
        sizes = []
        intercept_stores(monkeypatch, lambda x, blocks: sizes.extend([x.block_pages] * len(blocks)))
        engine.generate(tokens(1100, "packs"))
        assert Counter(sizes) == {16: 2, 1: 2 + 4}

    def test_the_next_turn_completes_the_last_pack(self, engine):
        prompt = tokens(900, "next turn")
        engine.generate(prompt[:330])
        output = engine.generate(prompt)
        assert output.cached_tokens == 320
        output.assert_equals(engine.recompute(prompt))
        found = stored_rows(engine, prompt)
        assert (found.packed(attention_group(engine)), found.restorable(899)) == (16, 896)

    def test_a_shorter_prompt_loads_a_part_of_a_pack(self, engine):
        prompt = tokens(512, "part of a pack")
        cold = engine.generate(prompt)
        warm = engine.generate(prompt)
        assert (warm.cached_tokens, stored_rows(engine, prompt).tokens) == (480, 512)
        warm.assert_equals(cold)

    def test_a_removal_deletes_the_single_rows_behind_a_pack(self, engine):
        prompt, rows = tokens(1100, "hidden rows"), engine.scheduler.finder
        engine.generate(prompt[:650])
        engine.generate(prompt)
        found = stored_rows(engine, prompt)
        assert stored_rows(engine, prompt[:650]).tokens == 640
        blocks = engine.scheduler.finder.list_blocks(found, 0)
        engine.scheduler.auditor.link.delete(blocks, range(blocks.index_at(512), len(blocks.keys)))
        eventually(lambda: rows.find(prompt[:650], KeyExtras()).tokens == 512)

    def test_a_warm_engine_stores_a_shared_prefix_that_ends_inside_a_pack(
        self, engine, monkeypatch
    ):
        system = tokens(600, "warm system")
        engine.forget()
        for at in range(3):
            engine.generate_all([system + tokens(300, f"warm user {at}")])
        evict_all(engine, monkeypatch)
        for at in range(3, 5):
            engine.generate_all([system + tokens(300, f"warm user {at}")])
        assert engine.generate(system + tokens(300, "cold user")).cached_tokens == 576

    def test_an_aborted_prefill_stores_only_its_whole_packs(self, engine):
        prompt = tokens(1200, "aborted prefill")
        request_id = engine.submit(prompt)
        engine.step_until(lambda: engine.scheduler._saves)
        engine.llm.llm_engine.abort_request([request_id], internal=True)
        engine.settle()
        found = stored_rows(engine, prompt)
        assert found.tokens == 32 * found.packed(attention_group(engine)) < 1152
        engine.generate(prompt).assert_equals(engine.recompute(prompt))

    def test_a_batch_moves_its_common_prefix_once(self, engine, monkeypatch):
        prompts = [tokens(512, "batch") + tokens(10, f"batch {at}") for at in range(8)]
        saved, loaded = [], []
        intercept_stores(monkeypatch, lambda segment, _: saved.extend(segment.blocks.names))
        intercept(
            monkeypatch,
            "locate",
            lambda wanted: loaded.extend(x for own in wanted for x in own.segment.blocks.names),
            stored,
        )
        cold = engine.generate_all(prompts)
        engine.forget()
        for warm, expected in zip(engine.generate_all(prompts), cold, strict=True):
            assert warm.cached_tokens == 512
            warm.assert_equals(expected)
        assert len(loaded) == 1 + 128 // 32  # the pack, and the rows of one window
        assert sorted(saved) == sorted(loaded)

    def test_preempted_requests_resume(self, engine, monkeypatch):
        prompts, preempted = [tokens(400, f"preempt {at}") for at in range(6)], []
        intercept(
            monkeypatch,
            "_preempt_request",
            lambda *_, **__: preempted.append(1),
            engine.core.scheduler,
        )
        outputs = engine.generate_all(prompts, max_tokens=200)
        assert preempted
        for prompt, output in zip(prompts, outputs, strict=True):
            restored = engine.generate(prompt)
            assert (restored.cached_tokens, restored.token_ids) == (384, output.token_ids[:6])

    @pytest.mark.parametrize(
        ("owner", "method"), [(RowFormat, "find"), (stored, "locate"), (None, "load")]
    )
    def test_a_waiting_request_can_be_aborted(self, engine, monkeypatch, owner, method):
        prompt, entered, gate = tokens(600, f"abort {method}"), threading.Event(), threading.Event()
        engine.generate(prompt)
        engine.forget()
        intercept(monkeypatch, method, lambda *_: (entered.set(), gate.wait(60)), owner)
        request_id = engine.submit(prompt)
        engine.step_until(entered.is_set)
        engine.llm.llm_engine.abort_request([request_id], internal=True)
        engine.llm.llm_engine.step()
        gate.set()
        engine.settle()
        assert not engine.scheduler._loads

    @pytest.mark.parametrize(
        ("owner", "method"),
        [(RowFormat, "find"), (stored, "locate"), (None, "load"), (stored, "store")],
    )
    def test_an_unexpected_error_fails_no_request(self, engine, monkeypatch, owner, method):
        prompt = tokens(400, f"error {method}")
        cold = engine.recompute(prompt) if method == "store" else engine.generate(prompt)
        intercept(monkeypatch, method, lambda *_: 1 / 0, owner)
        engine.generate(prompt).assert_equals(cold)

    def test_a_dropped_save_is_counted_and_made_by_a_later_request(self, engine, monkeypatch):
        prompt = tokens(650, "dropped")
        with monkeypatch.context() as patch:
            patch.setattr(stored, "store", lambda *_: False)
            before = metric("kvorum_client_unsaved_tokens_total")
            engine.generate(prompt)
        assert metric("kvorum_client_unsaved_tokens_total") - before == 640
        assert stored_rows(engine, prompt).restorable(649) == 0
        assert engine.generate_all([prompt])[0].cached_tokens == 640  # in vLLM's own cache
        assert stored_rows(engine, prompt).restorable(649) == 640

    def test_only_requests_with_the_same_salt_share(self, engine):
        prompt = tokens(300, "salt")
        engine.assert_restores(prompt, 288, cache_salt="alice")
        assert engine.generate(prompt, cache_salt="bob").cached_tokens == 0

    def test_a_fetch_slower_than_the_prefill_is_skipped(self, engine, monkeypatch):
        prompt = tokens(300, "break-even")
        monkeypatch.setattr(engine.scheduler.load_policy, "break_even", FixedFetchTime(3_600.0))
        hits = [engine.generate(prompt).cached_tokens > 0 for _ in range(5)]
        assert hits == [False, True, True, True, False]


@pytest.mark.parametrize("prefix_caching", [True, False])
def test_a_sliding_window_in_every_layer(cluster, tmp_path, prefix_caching):
    model = save_model(tmp_path, "mistral", sliding_window=64)
    with start(model, cluster, enable_prefix_caching=prefix_caching) as engine:
        engine.assert_restores(tokens(700, f"windows {prefix_caching}"), 640)


def test_full_attention_stores_generated_tokens(cluster, tmp_path):
    prompt = tokens(200, "turns")
    with start(save_model(tmp_path), cluster, {"format": "rows"}, block_size=32) as engine:
        second = prompt + engine.generate(prompt, max_tokens=70).token_ids + tokens(9, "question")
        output = engine.generate(second)
        assert (engine.format, output.cached_tokens) == ("rows", 256)
        output.assert_equals(engine.recompute(second))


def test_blocks_of_more_than_2048_tokens_and_64_mib(cluster, tmp_path):
    model = save_model(tmp_path, head_dim=256, num_key_value_heads=4, num_hidden_layers=4)
    arguments = {"block_size": 2304, "max_model_len": 4096, "kv_cache_memory_bytes": 300 << 20}
    with start(model, cluster, **arguments) as engine:
        assert engine.scheduler.finder.store.parts == {0: 4}  # each layer has 18 MiB
        engine.assert_restores(tokens(2400, "large"), 2304)


def test_roles(cluster, tmp_path):
    model, prompt = save_family(tmp_path, "gemma3_text", seed=2), tokens(300, "roles")

    def cached(kv_role):
        with start(model, cluster, kv_role=kv_role) as engine:
            return engine.generate(prompt).cached_tokens

    roles = ["kv_consumer", "kv_producer", "kv_producer", "kv_consumer"]
    assert [cached(role) for role in roles] == [0, 0, 0, 256]


@pytest.mark.parametrize(("is_canonical", "cached"), [(False, 0), (True, 640)])
def test_a_store_at_two_ranks_and_a_load_at_one(cluster, tmp_path, is_canonical, cached):
    model, prompt = save_family(tmp_path, "gemma3_text", seed=3), tokens(700, "ranks")
    options = {"canonical_layout": is_canonical}
    with start(model, cluster, options, **TWO_RANKS) as engine:
        engine.assert_restores(prompt, 640)
    with start(model, cluster, options) as engine:
        output = engine.generate(prompt)
        assert output.cached_tokens == cached
        output.assert_equals(engine.recompute(prompt))


@pytest.mark.parametrize("options", [{}, {"namespace": "gemma"}])
def test_a_model_that_has_blocks_keeps_them_and_their_pins(cluster, tmp_path, options):
    model, prompt = save_family(tmp_path, "gemma3_text", seed=4 + len(options)), tokens(700, "pins")
    with start(model, cluster, options | {"format": "blocks"}) as engine:
        engine.generate(prompt)
        assert engine.client.pin(prompt) == 5
    with start(model, cluster, options) as engine:
        assert (engine.format, engine.generate(prompt).cached_tokens) == ("blocks", 640)
        assert engine.client.unpin(prompt) == 5
