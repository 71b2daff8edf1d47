"""The tier route on host nodes: what it saves, what it restores, and what it must never save.

The engine checks every page that a request loads. Rows have 16 tokens, packs 128 and windows 128.
"""

import socket
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

from kvorum.client import Client
from kvorum.client.engines.shared import keyed
from kvorum.client.engines.shared.keyed import KeyedStore, Value
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.vllm.formats import row_audit as audit
from kvorum.client.engines.vllm.formats.row_store import Row
from kvorum.client.engines.vllm.planning import lookups
from kvorum.client.engines.vllm.tier import mover
from kvorum.client.engines.vllm.tier.scheduler import TierScheduler
from kvorum.client.engines.vllm.waiting import idle
from kvorum.client.transport.bulk.get import BulkGet
from kvorum.core.status.supply import Source
from tests.integration.support.settling import eventually
from tests.integration.vllm.fakes import lora
from tests.integration.vllm.tier_engine import FULL, WINDOW, WINDOW_ROWS, engines, tokens

PROMPT = tokens(700)
HIT = 688


@pytest.fixture
def start(shared_cluster):
    with engines(shared_cluster.endpoints) as start:
        yield start


def record_calls(monkeypatch, target, method, describe=lambda first, *_: first):
    """Return a list that gets `describe(*arguments)` before each call of a method."""
    calls, original = [], getattr(target, method)

    def record(*arguments):
        calls.append(describe(*arguments))
        return original(*arguments)

    monkeypatch.setattr(target, method, record)
    return calls


def rows_per_value(calls):
    return Counter(len(value.runs) for values in calls for value in values)


@pytest.fixture
def block(monkeypatch, start):  # noqa: ARG001  # engines close only after their calls have returned
    """Return a function that makes the calls of a store's method wait for the returned event."""
    gates = []

    def block(engine, method):
        gates.append(gate := threading.Event())
        record_calls(monkeypatch, engine.rows.store, method, lambda *_: gate.wait())
        return gate

    yield block
    for gate in gates:
        gate.set()


def metric(name, **labels):
    samples = (sample for family in process_metrics().collect() for sample in family.samples)
    name = f"kvorum_client_{name}_total"
    return sum(
        at.value for at in samples if at.name == name and labels.items() <= at.labels.items()
    )


class TestHits:
    def test_a_prompt_is_restored_on_its_host_and_on_another(self, start, monkeypatch):
        assert start().generate(PROMPT) == 0
        for host, source in (("host-0", Source.MEMORY), ("host-1", Source.REMOTE)):
            engine = start(host)
            fetched = record_calls(monkeypatch, engine.rows.store, "get")
            stored = record_calls(monkeypatch, engine.rows.store, "put")
            tallies = engine.scheduler.client.core.operations.tallies
            supplied = record_calls(monkeypatch, type(tallies), "record_supply", lambda *at: at[1])
            assert engine.generate(PROMPT) == HIT
            assert rows_per_value(fetched) == {8: 5, 1: 3 + 8}  # packs, their tail and a window
            assert supplied == [{source: HIT}]
            assert not stored

    def test_a_hit_in_the_host_cache_fetches_nothing(self, start, monkeypatch):
        engine = start()
        engine.generate(PROMPT)
        fetched = record_calls(monkeypatch, engine.rows.store, "get")
        assert engine.generate(PROMPT) == HIT
        assert not fetched
        engine.reset_host_cache()
        assert engine.generate(PROMPT) == HIT
        assert fetched

    def test_only_requests_with_the_same_salt_and_adapter_share(self, start):
        engine = start()
        variants = [{}, {"cache_salt": "tenant"}, {"lora_request": lora()}]
        assert [engine.generate(PROMPT, **fields) for fields in variants] == [0, 0, 0]
        engine.reset_host_cache()
        assert [engine.generate(PROMPT, **fields) for fields in variants] == [HIT] * 3
        engine.swap_adapter("second")
        assert engine.generate(PROMPT, lora_request=lora()) == 0

    def test_a_shared_prefix_hits_once_a_second_prompt_has_stored_its_window(self, start):
        writer, prompts = start(), [tokens(600, "system") + tokens(400, at) for at in range(3)]
        assert [writer.generate(prompt) for prompt in prompts[:2]] == [0, 0]
        assert start("host-1").generate(prompts[2]) == 512

    def test_a_model_with_only_windows_stores_only_the_last(self, start, monkeypatch):
        writer = start(windows=(8,))
        stored = record_calls(monkeypatch, writer.rows.store, "put")
        writer.generate(PROMPT)
        assert rows_per_value(stored) == {1: 8}
        assert start(windows=(8,)).generate(PROMPT) == HIT

    def test_full_attention_stores_generated_tokens(self, start):
        start(windows=(None,)).generate(PROMPT[:200], max_tokens=70)
        assert start(windows=(None,)).generate([*PROMPT[:200], *[9] * 70, 1]) == 256

    @pytest.mark.parametrize(("weights", "result"), [("right", "match"), ("wrong", "difference")])
    def test_an_audit_compares_the_end_of_a_hit(self, start, monkeypatch, weights, result):
        monkeypatch.setattr(audit, "_PROMPTS_PER_START", 1)
        start().generate(PROMPT)
        reader, before = start("host-1"), metric("audits", result=result)
        reader.weights = weights
        reader.scheduler.auditor.policy.admit = lambda *_, **__: True
        assert reader.generate(PROMPT) == HIT - 128
        assert metric("audits", result=result) == before + 1


class TestPacks:
    @pytest.mark.parametrize("step_tokens", [48, 200])
    def test_rows_are_stored_once_although_steps_end_inside_packs(
        self, start, monkeypatch, step_tokens
    ):
        writer = start(step_tokens=step_tokens)
        stored = record_calls(monkeypatch, writer.rows.store, "put")
        writer.generate(PROMPT)
        assert rows_per_value(stored) == {8: 5, 1: 3 + 8}
        assert start("host-1").generate(PROMPT) == HIT

    def test_the_next_turn_completes_the_last_pack(self, start):
        engine, cached = start(step_tokens=200), []
        for length in (330, 340, 700, 700):
            cached.append(engine.generate(PROMPT[:length]))
            assert engine.stored(PROMPT[:length]).packed(FULL) == length // 128 * 8
            engine.reset_host_cache()
        assert cached == [0, 320, 336, HIT]

    def test_a_prompt_that_ends_with_a_pack_loads_a_part_of_it(self, start):
        start().generate(PROMPT[:512])
        reader = start("host-1")
        assert reader.stored(PROMPT[:512]).packed(FULL) == 32
        assert reader.generate(PROMPT[:512]) == 496

    def test_an_aborted_prefill_releases_its_unfinished_pack(self, start):
        engine = start(step_tokens=200)
        request = engine.submit(PROMPT)
        engine.step_until(lambda: engine.scheduler._packer._held)
        engine.finish(request)
        engine.settle()

    def test_rows_of_a_swapped_adapter_are_not_stored_for_the_new_one(self, start):
        """The rows 8 to 14 wait for their pack when the request starts again, in shorter steps."""
        prompt, engine = PROMPT[:256], start(step_tokens=240)
        request = engine.submit(prompt, lora_request=lora())
        engine.step_until(lambda: request.num_computed_tokens)
        engine.finish_transfers()
        assert engine.scheduler._packer._held
        engine.preempt(request)
        engine.swap_adapter("second")
        engine.step_tokens = 64
        engine.step_until(lambda: request.num_computed_tokens)
        engine.finish_transfers()
        engine.step_tokens = 2048
        engine.settle()
        reader = start("host-1")
        reader.swap_adapter("second")
        assert reader.generate(prompt[:241], lora_request=lora()) == 240


class TestOffsets:
    @pytest.fixture
    def reads(self, monkeypatch):
        """The number of items in each read request."""
        return record_calls(monkeypatch, BulkGet, "run", lambda get: len(get._request.items))

    @pytest.mark.parametrize("piece_bytes", [keyed.PIECE_BYTES, 1_500])
    def test_full_attention_is_loaded_without_a_request(
        self, start, reads, monkeypatch, piece_bytes
    ):
        monkeypatch.setattr(keyed, "PIECE_BYTES", piece_bytes)
        monkeypatch.setattr(mover, "_WINDOW_BYTES", 1)
        start().generate(PROMPT)
        assert start().generate(PROMPT) == HIT
        assert sum(reads) == WINDOW_ROWS

    @pytest.mark.parametrize("change", ["overwrite", "delete"])
    def test_a_change_ends_the_offsets(self, start, reads, change):
        store, found = start().rows.store, memoryview(bytearray(3))

        def look_up():
            assert store.put([Value(b"key", [memoryview(b"old")])], after=()) == [True]
            assert store.prefix([b"key"], 3, 16) == 1

        look_up()
        assert store.get([Value(b"key", [found])]) == [True]
        assert (found, reads) == (b"old", [])
        look_up()
        if change == "overwrite":
            store.put([Value(b"key", [memoryview(b"new")])], after=())
            assert (store.get([Value(b"key", [found])]), found) == ([True], b"new")
        else:
            assert store.delete([b"key"])
            assert store.get([Value(b"key", [found])]) == [False]


class TestWrongKv:
    def test_a_failed_step_is_neither_saved_nor_reused(self, start):
        engine, before = start(step_tokens=256), metric("unverified_tokens")
        request = engine.submit(PROMPT)
        engine.step_until(lambda: request.num_computed_tokens)
        engine.finish_transfers()
        engine.step(fails=True)
        engine.settle()
        assert engine.stored(PROMPT).tokens == 256
        assert metric("unverified_tokens") == before + 700 - 256
        assert engine.generate(PROMPT) == 0
        assert start("host-1").generate(PROMPT) == HIT

    def test_nothing_from_a_non_finite_page_on_is_saved_or_reused(self, start):
        engine = start(step_tokens=256)
        engine.non_finite_from = 300
        engine.generate(PROMPT)
        assert engine.stored(PROMPT).tokens == 256
        assert len(engine.host_cache.entries) == 16
        engine.non_finite_from = None
        assert engine.generate(PROMPT) == 0
        assert start("host-1").generate(PROMPT) == HIT

    def test_pages_that_a_preempted_request_has_not_written_are_not_copied(self, start):
        engine = start(step_tokens=256)
        request = engine.submit(PROMPT)
        engine.step_until(lambda: request.num_computed_tokens)
        engine.preempt(request)
        engine.finish(request)
        request.num_computed_tokens = len(PROMPT)  # what vLLM assumes of a request that has ended
        engine.settle()
        assert len(engine.host_cache.entries) == 16

    def test_no_load_starts_while_a_copy_from_before_a_reset_can_overwrite_it(self, start):
        engine, other = start(), tokens(700, "other")
        engine.generate(PROMPT)
        computed = engine.submit(other)
        engine.step_until(computed.is_finished)
        engine.reset_host_cache()
        request = engine.submit(PROMPT)
        engine.scheduler.state(request).pending.result()
        engine.step()
        assert not engine.host_cache.entries
        engine.settle()
        assert engine.cached[request.request_id] == HIT


class TestFaults:
    @pytest.mark.parametrize("row", [Row(FULL, 41), Row(WINDOW, 42)], ids=["tail", "window"])
    def test_a_row_lost_after_the_lookup_is_computed_and_stored_again(
        self, start, monkeypatch, row
    ):
        start().generate(PROMPT)
        reader, before = start(), metric("unloaded_tokens", reason="load_failed")
        name = reader.stored(PROMPT).names[row.group][row.number]
        with monkeypatch.context() as patch:
            record_calls(
                patch, reader.scheduler, "load", lambda _: reader.rows.store.delete([name])
            )
            assert reader.generate(PROMPT) == 0
        assert metric("unloaded_tokens", reason="load_failed") == before + HIT
        reader.reset_host_cache()
        assert reader.generate(PROMPT) == HIT

    @pytest.mark.parametrize("method", ["locate_prefix", "get", "put"])
    def test_an_unexpected_error_fails_no_request(self, start, monkeypatch, caplog, method):
        engine = start()
        if method != "put":
            engine.generate(PROMPT)
            engine.reset_host_cache()
        record_calls(monkeypatch, engine.rows.store, method, lambda *_: 1 / 0)
        assert engine.generate(PROMPT) == 0
        assert "vllm.kvorum" in {record.name for record in caplog.records if record.exc_info}

    def test_a_burst_hits_although_the_host_cache_holds_one_prompt(self, start, monkeypatch):
        writer, prompts = start(), [tokens(700, at) for at in range(4)]
        for prompt in prompts:
            writer.generate(prompt)
        reader = start("host-1", slots=80)
        waits = record_calls(monkeypatch, reader.scheduler._host, "should_wait")
        for prompt in prompts:
            reader.submit(prompt)
        for request in reader.requests:
            reader.scheduler.state(request).pending.result()
        reader.settle()
        assert list(reader.cached.values()) == [HIT] * 4
        assert waits

    def test_a_prompt_longer_than_the_host_cache_hits_in_part(self, start):
        prompt, options = tokens(2000), {"slots": 80, "step_tokens": 128}
        writer = start(**options)
        request = writer.submit(prompt)
        while not request.is_finished():
            writer.step()
            writer.finish_transfers()
        writer.settle()
        reader = start("host-1", **options)
        assert reader.generate(prompt) == reader.scheduler.capacity_tokens == (60 - 8) * 16

    def test_requests_run_while_stores_hang_and_fill_the_host_cache(self, start, block):
        engine, before = start(slots=64), metric("unsaved_tokens")
        gate = block(engine, "put")
        for prompt in (PROMPT, tokens(700, "no room")):
            engine.step_until(engine.submit(prompt).is_finished)
        engine.step()
        gate.set()
        engine.settle()
        assert metric("unsaved_tokens") == before + HIT
        assert start("host-1").generate(PROMPT) == HIT

    def test_other_requests_run_while_a_load_hangs(self, start, block):
        start().generate(PROMPT)
        engine = start()
        gate, waiting = block(engine, "get"), engine.submit(PROMPT)
        engine.step_until(engine.offloading.has_pending_push_work)
        engine.step_until(engine.submit(tokens(300, "other")).is_finished)
        assert waiting.request_id not in engine.cached
        gate.set()
        engine.settle()
        assert engine.cached[waiting.request_id] == HIT

    def test_a_request_runs_without_a_lookup_that_hangs(self, start, block, monkeypatch):
        engine, before = start(), metric("unsaved_tokens")
        block(engine, "locate_prefix")
        monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.0)
        assert engine.generate(PROMPT) == 0
        assert metric("unsaved_tokens") == before + HIT


def test_requests_run_while_the_cluster_is_unreachable(monkeypatch, caplog):
    monkeypatch.setattr(Client.connect, "__defaults__", (0.05,))
    monkeypatch.setattr("kvorum.client.ops.planner.requests.default_budget_s", lambda *_: 0.05)
    monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.0)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with engines(f"127.0.0.1:{refusing.getsockname()[1]}") as start:
            assert start().generate(PROMPT) == 0
    assert "Kvorum is unreachable" in caplog.text


class TestShares:
    """Two workers, each of which moves its own part of every row."""

    def test_each_worker_restores_its_part(self, start, tmp_path, monkeypatch):
        writer = start(shares=tmp_path, step_tokens=200)
        stored = record_calls(monkeypatch, KeyedStore, "put", lambda store, *_: store)
        writer.generate(PROMPT)
        assert set(stored) == {worker._mover.rows.store for worker in writer.share_workers}
        assert start("host-1", shares=tmp_path).generate(PROMPT) == HIT

    def test_a_load_that_fails_on_one_worker_is_a_miss(self, start, tmp_path, monkeypatch):
        engine = start(shares=tmp_path)
        engine.generate(PROMPT)
        engine.reset_host_cache()
        store = engine.share_workers[1]._mover.rows.store
        monkeypatch.setattr(store, "get", lambda values, *_: [False] * len(values))
        assert engine.generate(PROMPT) == 0

    def test_non_finite_kv_on_one_worker_keeps_all_parts_out(self, start, tmp_path):
        engine = start(shares=tmp_path)
        engine.non_finite_from = 0
        engine.generate(PROMPT)
        assert not engine.host_cache.entries
        assert not engine.stored(PROMPT).tokens

    def test_a_reset_finishes_the_saves_without_a_step(self, start, tmp_path, monkeypatch):
        engine = start(shares=tmp_path)
        saves = record_calls(monkeypatch, TierScheduler, "save")
        engine.submit(PROMPT)
        engine.step_until(lambda: saves)
        assert not engine.stored(PROMPT).tokens  # the workers get their orders with the next step
        engine.reset_host_cache()
        assert engine.generate(PROMPT) == HIT


def test_a_remote_hit_is_copied_while_its_request_queues(start):
    writer, reader = start(), start("host-1")
    writer.generate(PROMPT)

    def holders():
        return {block.nodes[0] for block in reader.stored(PROMPT).blocks_until(HIT)}

    eventually(lambda: reader.stored(PROMPT).restorable(HIT) == HIT)
    assert holders() == {"host-0"}
    request = reader.submit(PROMPT)
    eventually(lambda: holders() == {"host-1"})
    reader.settle()
    assert reader.cached[request.request_id] == HIT


def test_an_engine_sleeps_until_its_load_ends(start, block, monkeypatch):
    start().generate(PROMPT)
    engine, wake_ups = start(), []
    gate, poll = block(engine, "get"), engine.scheduler.idle._poll
    monkeypatch.setattr(idle, "_POLL_S", 30.0)

    def sleep(timeout_ms):
        if not engine.scheduler._moves or poll.poll(0):
            return poll.poll(timeout_ms)
        gate.set()
        wake_ups.append(poll.poll(timeout_ms))
        return wake_ups[-1]

    engine.scheduler.idle._poll = SimpleNamespace(poll=sleep)
    assert engine.generate(PROMPT) == HIT
    assert wake_ups
    assert all(wake_ups)
