"""Rows on host nodes: what is saved, what is restored, and what must never be saved.

The engine checks all KV that a request uses. Rows have 16 tokens, packs 512 and windows 128.
"""

import contextlib
import random
import threading
from collections import Counter

import pytest

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit import sampler
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.vllm.formats import row_audit
from kvorum.client.engines.vllm.formats.row_names import Run, part_names
from kvorum.client.engines.vllm.planning import lookups
from kvorum.client.engines.vllm.waiting import prefetch
from kvorum.client.engines.vllm.worker import loads, stored
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.client.ops.remote_hits import RemoteHits
from kvorum.core.status.supply import Source
from tests.integration.support.settling import eventually
from tests.integration.support.stray_writes import flip
from tests.integration.vllm.fake_engine import SAMPLED_TOKEN, tokens
from tests.integration.vllm.fakes import Status, lora
from tests.integration.vllm.fleets import GROUPS, engines, wait_until_published
from tests.integration.vllm.test_blocks import serve_with_sources

PROMPT = tokens(700)
HIT = 688
FULL, SPARSE = 0, 1
PROMPT_RUNS = {(FULL, 32): 1, (FULL, 1): 11, (SPARSE, 1): 8}
"""By group and pages: the packs, their tail and a window."""
PACK, TAIL, LAST_SPARSE = Run(FULL, 0, 32), Run(FULL, 41, 1), Run(SPARSE, 42, 1)
sparse_kinds = pytest.mark.parametrize("kind", ["windows", "state"])


@pytest.fixture
def kind():
    return "windows"


@pytest.fixture
def start(kind, shared_cluster):
    with engines(kind, shared_cluster.endpoints) as start:
        yield start


@pytest.fixture
def publish(shared_cluster):
    """Return a function that waits until one host can find all blocks of the other."""
    return lambda *hosts: wait_until_published(shared_cluster.endpoints, *hosts)


def record_calls(monkeypatch, target, method, describe):
    """Return a list that gets `describe(*arguments)` before each call of a method."""
    calls, original = [], getattr(target, method)

    def record(*arguments):
        calls.append(describe(*arguments))
        return original(*arguments)

    monkeypatch.setattr(target, method, record)
    return calls


@pytest.fixture
def saved(monkeypatch):
    """Return a function that takes the number of blocks stored so far, by group and pages."""

    def describe(_context, blocks, positions, *_):
        return Counter({(blocks.segment.group, blocks.segment.block_pages): len(positions)})

    calls = record_calls(monkeypatch, stored, "store", describe)
    return lambda: sum((calls.pop() for _ in range(len(calls))), Counter())


@pytest.fixture
def block(monkeypatch, start):  # noqa: ARG001  # the gates open before the engines close
    """Return a function that holds the selected calls of a method, and returns two events."""
    with contextlib.ExitStack() as gates:

        def block(target, method, is_selected=lambda *_: True):
            is_reached, is_open = threading.Event(), threading.Event()
            gates.callback(is_open.set)

            def wait(*arguments):
                if is_selected(*arguments):
                    is_reached.set()
                    assert is_open.wait(60)

            record_calls(monkeypatch, target, method, wait)
            return is_reached, is_open

        yield block


def metric(name, **labels):
    samples = (sample for family in process_metrics().collect() for sample in family.samples)
    name = f"kvorum_client_{name}_total"
    return sum(
        at.value for at in samples if at.name == name and labels.items() <= at.labels.items()
    )


def part_name(engine, run, part=0):
    names = engine.side.finder.store.grid.names(PROMPT, KeyExtras())
    return part_names([run.name(names)], part)


def holders(engine):
    """Return the host nodes from which an engine would load each group."""
    found = engine.stored(PROMPT)
    window = [block for row in found.windows[HIT] for block in found.sparse[row]]
    packs = [block for chain in found.chains for block in chain.blocks]
    return [{block.nodes[0] for block in blocks} for blocks in (packs, window)]


class TestHits:
    @sparse_kinds
    def test_a_prompt_is_restored_on_its_host_and_on_another(self, start, publish, saved):
        assert start().serve(PROMPT) == 0
        saved()
        publish("host-0", "host-1")
        for host, source in (("host-0", Source.MEMORY), ("host-1", Source.REMOTE)):
            assert serve_with_sources(start(host=host), PROMPT) == {source: HIT}
        assert not saved()

    @sparse_kinds
    def test_a_load_continues_a_hit_in_the_engines_own_cache(self, start):
        writer, reader = start(), start()
        reader.serve(PROMPT[:330])
        assert writer.serve(PROMPT) == 320
        request = reader.add(PROMPT)
        reader.step_until(lambda: request.status is Status.WAITING_FOR_REMOTE_KVS)
        assert reader.side.states[request.request_id].local_tokens == 320
        reader.settle()
        assert reader.starts[request.request_id] == [HIT]

    def test_only_requests_with_the_same_salt_and_adapter_share(self, start):
        engine = start()
        variants = [{}, {"cache_salt": "tenant"}, {"lora_request": lora()}]
        assert [engine.serve(PROMPT, **fields) for fields in variants] == [0, 0, 0]
        assert [engine.serve_cold(PROMPT, **fields) for fields in variants] == [HIT] * 3
        engine.swap_adapter("second")
        assert engine.serve(PROMPT, lora_request=lora()) == 0

    @sparse_kinds
    def test_a_shared_prefix_hits_once_a_second_prompt_has_stored_its_end(self, start, kind):
        engine, prompts = start(), [tokens(700, "system") + tokens(400, at) for at in range(4)]
        third = HIT if kind == "windows" else 640
        assert [engine.serve_cold(prompt) for prompt in prompts] == [0, 0, third, HIT]

    @sparse_kinds
    def test_the_next_turn_has_only_two_lookups_with_a_miss(self, start, monkeypatch):
        """Each of those makes the host node search the cluster."""
        engine, prompt = start(), tokens(1_100)
        for length in (600, 650):
            engine.serve_cold(prompt[:length])
        searches = record_calls(monkeypatch, RemoteHits, "extend_blocking", lambda *_: None)
        assert engine.stored(prompt).restorable(1_099) == 640
        assert len(searches) == 2

    @pytest.mark.parametrize(
        ("kind", "retention_tokens", "hit"),
        [("windows", 0, 0), ("windows", 256, 256), ("windows", None, 512), ("state", None, 560)],
    )
    def test_a_branch_hits_at_a_checkpoint_of_the_retention_interval(
        self, start, retention_tokens, hit
    ):
        engine = start(retention_tokens=retention_tokens, step_tokens=80)
        engine.serve(PROMPT)
        shared = 450 if retention_tokens else 570
        assert engine.serve_cold(PROMPT[:shared] + tokens(100, "branch")) == hit

    @pytest.mark.parametrize("kind", ["only windows"])
    def test_a_model_with_only_windows_stores_only_the_last(self, start, saved):
        engine = start()
        engine.serve(PROMPT)
        assert saved() == {(0, 1): 8}
        assert engine.serve_cold(PROMPT) == HIT

    @pytest.mark.parametrize("kind", ["full rows"])
    def test_full_attention_stores_generated_tokens(self, start):
        engine = start()
        engine.serve(PROMPT[:250], max_tokens=10)
        assert engine.serve_cold(PROMPT[:250] + [SAMPLED_TOKEN] * 20) == 256
        assert engine.serve_cold(PROMPT[:128]) == 127

    def test_a_model_with_all_kinds_of_groups(self, start):
        engine = start(groups=(*GROUPS["windows"], 32, *GROUPS["state"]), pages=512)
        assert [engine.serve_cold(PROMPT[:end]) for end in (330, 700, 700)] == [0, 320, HIT]

    @pytest.mark.parametrize(
        ("kind", "result"), [("windows", "match"), ("windows", "difference"), ("state", "match")]
    )
    def test_an_audit_compares_the_end_of_a_hit(self, start, monkeypatch, result):
        monkeypatch.setattr(row_audit, "_PROMPTS_PER_START", 1)
        monkeypatch.setattr(row_audit, "_PROMPTS_PER_STATE", 1)
        monkeypatch.setattr(sampler, "_HITS_PER_AUDIT", 0)
        start().serve(PROMPT)
        reader, before = start(), metric("audits", result=result)
        if result == "difference":
            reader.ranks[0].weights = "damaged"
        reader.side.auditor.policy.admit = lambda *_, **__: True
        assert reader.serve(PROMPT) == HIT - 128
        assert metric("audits", result=result) == before + 1

    @pytest.mark.parametrize("kind", ["state"])
    def test_an_audit_notices_wrong_kv_in_an_eighth_of_a_pack(self, start):
        writer, before = start(step_tokens=448), metric("audits", result="difference")
        request = writer.add(PROMPT[:513])
        writer.step_until(lambda: request.num_computed_tokens)
        writer.ranks[0].weights = "damaged"
        writer.settle()
        reader = start()
        reader.side.auditor.policy.admit_whole = lambda *_, **__: True
        assert reader.serve(PROMPT[:513]) == 0
        assert metric("audits", result="difference") == before + 1

    def test_an_audit_waits_for_a_hit_with_a_checkpoint_just_before_its_end(
        self, start, monkeypatch
    ):
        writer, prompts = start(), [tokens(700, at) for at in range(8)]
        for prompt in prompts:
            writer.serve(prompt[:330])
            writer.serve(prompt)
        monkeypatch.setattr(sampler, "_HITS_PER_AUDIT", 0)
        reader = start()
        reader.side.auditor.policy.admit = lambda count, **_: count < HIT
        assert {reader.serve(prompt) for prompt in prompts} == {HIT, HIT - 128}

    @sparse_kinds
    def test_a_sibling_sees_no_attention_pages_before_their_window_or_state(self, start, block):
        start().serve(PROMPT)
        engine = start()
        is_reached, is_open = block(
            loads.Loader, "_load_span", lambda *call: call[2].blocks.segment.group == SPARSE
        )
        first = engine.add(PROMPT)
        engine.step_until(is_reached.is_set)
        sibling, branch = engine.add([*PROMPT, 9]), engine.add(PROMPT[:600] + tokens(9, "branch"))
        engine.step_until(branch.is_finished)
        assert (sibling.status, sibling.num_computed_tokens) == (Status.WAITING, 0)
        is_open.set()
        engine.settle()
        starts = [engine.starts[request.request_id] for request in (first, sibling, branch)]
        assert starts == [[HIT], [HIT], [0]]

    def test_loads_leave_their_requests_room_to_run(self, start):
        """Two of the hits fit in the pool, but then neither request could take a step."""
        prompts, writer = [tokens(len(PROMPT), number) for number in range(3)], start()
        for prompt in prompts:
            writer.serve(prompt)
        engine = start(pages=110)
        requests = [engine.add(prompt + tokens(200, "turn")) for prompt in prompts]
        eventually(lambda: all(map(engine.side.lookups.poll, engine.side.states.values())))
        engine.settle()
        assert [engine.starts[request.request_id] for request in requests] == [[HIT]] * 3


class TestSaves:
    @pytest.mark.parametrize("step_tokens", [48, 2048])
    def test_rows_are_stored_once_wherever_steps_end(self, start, saved, step_tokens):
        engine = start(step_tokens=step_tokens)
        engine.serve(PROMPT)
        assert saved() == PROMPT_RUNS
        assert engine.serve_cold(PROMPT) == HIT

    @sparse_kinds
    def test_the_next_turn_completes_the_last_pack(self, start):
        engine, cached = start(step_tokens=200), []
        for length in (330, 340, 700, 700):
            cached.append(engine.serve_cold(PROMPT[:length]))
            assert engine.stored(PROMPT[:length]).packed(FULL) == length // 512 * 32
        assert cached == [0, 320, 336, HIT]

    def test_a_hit_that_is_computed_again_stores_nothing(self, start, saved, monkeypatch):
        monkeypatch.setattr(row_audit, "_PROMPTS_PER_START", 1)
        engine = start()
        engine.serve(PROMPT)
        saved()
        engine.side.load_policy.is_enabled = False
        assert engine.serve_cold(PROMPT) == 0
        assert not saved()

    def test_a_prompt_that_ends_with_a_pack_loads_a_part_of_it(self, start):
        engine = start()
        engine.serve(PROMPT[:512])
        assert engine.stored(PROMPT[:512]).packed(FULL) == 32
        assert engine.serve_cold(PROMPT[:512]) == 496

    def test_rows_of_a_swapped_adapter_are_not_stored_for_the_new_one(self, start):
        engine = start(step_tokens=240)
        request = engine.add(PROMPT[:256], lora_request=lora())
        engine.step_until(lambda: request.num_computed_tokens)
        engine.preempt(request)
        engine.swap_adapter("second")
        engine.settle()
        assert engine.serve_cold(PROMPT[:241], lora_request=lora()) == 240

    @sparse_kinds
    def test_a_save_keeps_pages_that_its_request_has_passed_until_it_ends(self, start, block):
        engine = start(pages=120, step_tokens=128)
        is_reached, is_open = block(stored, "store")
        request = engine.add(PROMPT[:330], max_tokens=40)
        engine.step_until(request.is_finished)
        assert is_reached.is_set()
        for other in [engine.add(tokens(15, at)) for at in range(60)]:  # they reuse all other pages
            engine.step_until(other.is_finished)
        is_open.set()
        engine.settle()
        assert engine.serve_cold(PROMPT[:330]) == 320

    def test_reusing_only_the_start_of_a_deleted_pack_counts_as_reusing_it(self, start):
        engine = start()
        engine.serve(PROMPT)
        OpaqueOps(engine.side.client).delete(part_name(engine, PACK))
        assert engine.side.finder.deleted_end(engine.stored(PROMPT)) == 128

    def test_a_shorter_prompt_keeps_the_pins_of_a_window_that_overlaps_its_own(self, start):
        engine = start(request_params=True)
        engine.serve(PROMPT, kv_transfer_params={"kvorum": {"name": "a"}})
        keys = engine.side.finder.block_keys().restored(PROMPT, KeyExtras())
        chains = ChainOps(engine.side.client)
        eventually(lambda: all(stat.pinned for stat in chains.stat(keys)), "the pin")
        assert engine.serve_cold(PROMPT[:600]) == 0
        assert all(stat.pinned for stat in chains.stat(keys))
        assert engine.serve_cold(PROMPT[:600]) == 592


class TestWrongKv:
    @sparse_kinds
    def test_a_failed_step_is_neither_saved_nor_reused(self, start):
        engine = start(step_tokens=256)
        request = engine.add(PROMPT)
        engine.step_until(lambda: request.num_computed_tokens)
        engine.fail_next_prefill()
        engine.abort(request)
        engine.settle()
        assert engine.stored(PROMPT).tokens == 0
        assert engine.serve(PROMPT) == 0
        assert engine.serve_cold(PROMPT) == HIT

    @sparse_kinds
    def test_nothing_from_a_non_finite_page_of_one_rank_on_is_found(self, start):
        engine = start(2, step_tokens=256)
        engine.ranks[1].non_finite_from = 600
        engine.serve(PROMPT)
        found = engine.stored(PROMPT)
        assert (found.tokens, found.restorable(HIT)) == (592, 0)
        engine.ranks[1].non_finite_from = None
        assert [engine.serve_cold(PROMPT) for _ in range(2)] == [0, HIT]

    @pytest.mark.parametrize("step_tokens", [256, 2048])
    def test_what_a_rank_has_stored_beside_a_non_finite_one_is_replaced(self, start, step_tokens):
        """The other rank's KV is finite but wrong."""
        engine = start(2, step_tokens=step_tokens)
        engine.ranks[0].weights, engine.ranks[1].non_finite_from = "damaged", 0
        engine.serve(PROMPT)
        healthy = start(2)
        assert [healthy.serve_cold(PROMPT) for _ in range(2)] == [0, HIT]

    def test_pages_that_a_preempted_request_has_not_written_are_not_saved(self, start):
        engine = start(step_tokens=512)
        request = engine.add(PROMPT)
        engine.step_until(lambda: request.num_computed_tokens)
        engine.preempt(request)
        engine.abort(request)
        engine.settle()
        assert engine.stored(PROMPT).tokens == 512


class TestFaults:
    @pytest.mark.parametrize(
        ("kind", "run", "fault"),
        [
            ("windows", PACK, "missing"),
            ("windows", TAIL, "missing"),
            ("windows", PACK, "corrupt"),
            ("windows", LAST_SPARSE, "corrupt"),
            ("state", LAST_SPARSE, "missing"),
        ],
    )
    def test_a_part_that_one_rank_cannot_load_is_computed_and_stored_again(
        self, start, block, run, fault
    ):
        engine, before = start(2), metric("unloaded_tokens", reason="load_failed")
        engine.serve(PROMPT)
        client, name = engine.side.client, part_name(engine, run, part=1)
        is_reached, is_open = block(stored, "locate")
        engine.side.provenance.origins.invalidate_all()
        request = engine.add(PROMPT)
        engine.step_until(is_reached.is_set)
        if fault == "missing":
            OpaqueOps(client).delete(name)
        else:
            with client.view(OpaqueOps(client).lookup_prefix(name, 16, None)) as view:
                flip(view.blocks[0])
        is_open.set()
        engine.settle()
        assert engine.starts[request.request_id] == [0]
        assert metric("unloaded_tokens", reason="load_failed") == before + HIT
        assert engine.serve_cold(PROMPT) == HIT

    @pytest.mark.parametrize("method", ["find", "locate", "store"])
    def test_an_unexpected_error_fails_no_request(self, start, monkeypatch, caplog, method):
        engine = start()
        if method != "store":
            engine.serve(PROMPT)
        target = engine.side.finder if method == "find" else stored
        record_calls(monkeypatch, target, method, lambda *_: 1 / 0)
        assert engine.serve_cold(PROMPT) == 0
        assert "vllm.kvorum" in {record.name for record in caplog.records if record.exc_info}

    def test_a_request_that_is_aborted_while_a_rank_looks_up_releases_its_pages(self, start, block):
        engine = start()
        engine.serve(PROMPT)
        engine.side.provenance.origins.invalidate_all()
        is_reached, is_open = block(stored, "locate")
        request = engine.add(PROMPT)
        engine.step_until(is_reached.is_set)
        engine.abort(request)
        engine.step_until(engine.add(tokens(15, "other")).is_finished)
        assert engine.used_pages == HIT // 16 + 8
        is_open.set()
        engine.settle()

    def test_a_request_runs_without_a_lookup_that_hangs(self, start, block, monkeypatch):
        engine, before = start(), metric("unsaved_tokens")
        block(engine.side.finder, "find")
        monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.0)
        assert engine.serve(PROMPT) == 0
        assert metric("unsaved_tokens") == before + HIT


class TestRanks:
    def test_each_of_eight_ranks_reads_only_its_own_parts_in_place(self, start, monkeypatch):
        engine = start(8, transfer_threads=1)
        engine.serve(PROMPT)
        fetches = record_calls(monkeypatch, stored, "fetch", lambda *_: "through a buffer")
        assert engine.serve_cold(PROMPT) == HIT
        assert not fetches
        own_bytes = (HIT // 16 + 8) * engine.ranks[0].kv.layout.page_bytes
        for rank in engine.ranks:
            stats = rank.worker._context.client.result().stats
            assert stats.fetched_bytes_by_transport == {"shm": own_bytes}

    def test_ranks_with_equal_kv_store_it_once(self, start, saved):
        engine = start(2, replicas=2)
        engine.serve(PROMPT)
        assert saved() == PROMPT_RUNS
        assert engine.serve_cold(PROMPT) == HIT

    def test_ranks_on_two_hosts_keep_their_parts_there(self, start, publish):
        engine = start(rank_hosts=["host-0", "host-1"])
        engine.serve(PROMPT)
        publish("host-1", "host-0")
        assert engine.serve_cold(PROMPT) == HIT
        assert holders(engine) == [{"host-0", "host-1"}] * 2
        publish("host-0", "host-1")
        assert start(rank_hosts=["host-1", "host-0"]).serve(PROMPT) == HIT


class TestRemoteHits:
    def test_a_hit_is_copied_while_its_request_queues(self, start, publish):
        start().serve(PROMPT)
        publish("host-0", "host-1")
        reader = start(host="host-1")
        assert holders(reader) == [{"host-0"}] * 2
        request = reader.add(PROMPT)
        eventually(lambda: holders(reader) == [{"host-1"}] * 2)
        reader.settle()
        assert reader.starts[request.request_id] == [HIT]

    @pytest.mark.parametrize("is_prefetched", [True, False])
    def test_the_packs_and_the_window_may_be_on_different_hosts(
        self, start, publish, monkeypatch, is_prefetched
    ):
        if not is_prefetched:
            monkeypatch.setattr(prefetch.Prefetcher, "start", lambda *_: None)
        monkeypatch.setattr(row_audit.RowAudit, "checkpoints", lambda *_: [])
        first, second = start(), start(host="host-1")
        for reader in (first, second):
            prompt = tokens(700, reader.meta.home.name)
            first.serve(prompt)
            publish("host-0", "host-1")
            with monkeypatch.context() as patch:  # it stores only the window and its tail
                patch.setattr(second.side.load_policy, "is_enabled", False)
                second.serve(prompt[:600])
            publish("host-1", "host-0")
            found = reader.stored(prompt[:600])
            hosts = [found.blocks_until(592)[at].nodes[0] for at in (0, -8)]
            assert hosts == ["host-0", "host-1"]
            assert reader.serve_cold(prompt[:600]) == 592


@pytest.mark.slow
@pytest.mark.parametrize("retention_tokens", [0, None])
@pytest.mark.parametrize("kind", ["windows", "state", "only windows", "full rows"])
def test_random_traffic_in_a_small_pool_uses_only_right_kv(start, retention_tokens, kind):
    """Conversations grow and branch while requests are preempted and aborted."""
    choose, sent = random.Random(f"{kind} {retention_tokens}"), [tokens(300, "system")]
    engine = start(2, pages=160, step_tokens=208, retention_tokens=retention_tokens)
    for number in range(40):
        earlier = choose.choice(sent)
        kept = earlier[: choose.choice([len(earlier), choose.randrange(1, 500)])][:500]
        sent.append(kept + tokens(choose.choice([0, 1, 16, 100]), number))
        engine.add(sent[-1], max_tokens=choose.choice([1, 20]))
        for _ in range(choose.randrange(6)):
            engine.step()
        action, waiting = choose.randrange(8), engine.scheduler.waiting
        if action == 0 and waiting:
            engine.abort(choose.choice(waiting))
        elif action == 1 and (running := [x for x in engine.scheduler.running if x.max_tokens > 1]):
            engine.preempt(choose.choice(running))
        elif action == 2:
            engine.side.provenance.origins.invalidate_all()
    engine.settle()
    hits = [engine.serve_cold(prompt) for prompt in sent[-10:]]
    assert any(hits)
    assert not any((engine.side._held_pages, engine.side._loads, engine.side.states))
