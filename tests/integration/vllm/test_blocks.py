"""The scheduler and the workers with blocks on host nodes, driven by an engine without vLLM.

The engine checks all KV that a request uses, so a test that asserts a hit also asserts its bytes.
"""

import asyncio
import contextlib
import secrets
import socket
import threading
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from kvorum.client import Client, Hit, KeyExtras
from kvorum.client.buffers.shm import PartLocations
from kvorum.client.engines.shared.audit import link
from kvorum.client.engines.vllm import scheduler
from kvorum.client.engines.vllm.messages.transfers import Load, Segment, part_of
from kvorum.client.engines.vllm.planning import lookups, policies
from kvorum.client.engines.vllm.waiting import idle, prefetch
from kvorum.client.engines.vllm.worker import loads, shared_windows, stored, worker
from kvorum.client.lowlevel import in_place
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.in_place import InPlaceReads
from kvorum.client.ops.remote_hits import RemoteHits
from kvorum.client.transport.bulk.get import BulkGet
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.status.supply import Source
from kvorum.v1 import cache_pb2, host_pb2
from kvorum.wire.connections.pool import ConnectionPool
from tests.integration.support.prompts import delete_tail
from tests.integration.support.settling import eventually
from tests.integration.support.stray_writes import flip
from tests.integration.vllm.fake_engine import (
    BLOCK,
    NAN_TOKEN,
    PAGE_BYTES,
    SAMPLED_TOKEN,
    Engine,
    model_kv,
    tokens,
)
from tests.integration.vllm.fakes import PAGE_TOKENS, Status, lora
from tests.integration.vllm.numpy_kv import NumpyKv

BLOCK_PAGES = BLOCK // PAGE_TOKENS
PROMPT = tokens(5 * BLOCK + 20, "prompt")
STORED = 5 * BLOCK


@pytest.fixture(autouse=True)
def small_windows(monkeypatch, tmp_path):
    """Give a window two blocks, so that a short prompt has several."""
    monkeypatch.setattr(worker, "_WINDOW_BYTES_MAX", 2 * BLOCK_PAGES * PAGE_BYTES)
    monkeypatch.setattr(worker, "_SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(shared_windows, "_FREE_BYTES_MIN", 0)
    monkeypatch.setattr(shared_windows, "_WAIT_S_MAX", 60.0)


@pytest.fixture
def start(shared_cluster, monkeypatch):
    """Return a function that starts an engine. Those of one test have the same weights."""
    monkeypatch.setattr(link, "_FIRST_LEDGER_WAIT_S", 60.0)
    weights = secrets.token_hex(8)
    with contextlib.ExitStack() as engines:

        def start(host="host-0", **options):
            options = {"endpoints": shared_cluster.endpoints, "host": host, **options}
            engine = Engine(secrets.token_hex(8), weights_revision=weights, **options)
            return engines.enter_context(contextlib.closing(engine))

        yield start


class Gate:
    """Holds all loads, or all calls of a method of `Client`, until it is opened."""

    def __init__(self, monkeypatch, name):
        self.is_reached = threading.Event()
        self._is_open = threading.Event()
        owner, name = (InPlaceReads, "read") if name == "load" else (Client, name)
        method = getattr(owner, name)

        def held(*args, **kwargs):
            self.is_reached.set()
            assert self._is_open.wait(60)
            return method(*args, **kwargs)

        monkeypatch.setattr(owner, name, held)

    def open(self):
        self._is_open.set()


@pytest.fixture
def hold(monkeypatch, start):  # noqa: ARG001  # the gates open before the engines close
    with contextlib.ExitStack() as gates:

        def hold(name):
            gate = Gate(monkeypatch, name)
            gates.callback(gate.open)
            return gate

        yield hold


@pytest.fixture
def fetches(monkeypatch):
    """The position of each block that is loaded, and whether in place or through what memory."""
    fetched, read, fetch = [], InPlaceReads.read, loads.Loader._fetch

    def record_read(self, hit, *args):
        count = read(self, hit, *args)
        fetched.extend((block.index, "in place") for block in hit.blocks[:count])
        return count

    def record_fetch(self, running, target, positions, *memory):
        blocks = target.hit.blocks[positions.start : positions.stop]
        fetched.extend((block.index, "shared" if memory[-1] else "buffer") for block in blocks)
        return fetch(self, running, target, positions, *memory)

    monkeypatch.setattr(InPlaceReads, "read", record_read)
    monkeypatch.setattr(loads.Loader, "_fetch", record_fetch)
    return fetched


@pytest.fixture
def no_arena(monkeypatch):
    """Make the ranks unable to read in place, like a GPU that cannot register the arena."""
    monkeypatch.setattr(NumpyKv, "may_read", lambda *_: False)


def stored_blocks(engine, prompt):
    """Return the positions of the blocks that the engine can find, also after a gap."""
    chain = ChainOps(engine.side.client)
    blocks = chain.stat(chain.keys(prompt, KeyExtras()))
    return [at for at, block in enumerate(blocks) if block.reason is None]


def serve_with_sources(engine, prompt):
    """Run a request, and return its loaded tokens by their source."""
    request = engine.add(prompt)
    engine.step_until(lambda: request.status is not Status.WAITING)
    sources = engine.side.hit_sources(request, request.num_computed_tokens)
    engine.settle()
    assert engine.starts[request.request_id] == [sources.total()]
    return sources


def adapter(directory, weights):
    directory.mkdir()
    (directory / "adapter_model.safetensors").write_bytes(weights)
    (directory / "adapter_config.json").write_text("{}")
    return lora(path=str(directory))


class TestHits:
    def test_a_save_goes_to_the_host_node_where_another_engine_hits(self, start):
        writer, reader = start(step_tokens=200), start()
        assert writer.serve(PROMPT) == 0
        assert writer.ranks[0].kv.gathered_pages == STORED // PAGE_TOKENS
        assert {block.nodes for block in reader.side.client.lookup(PROMPT).blocks} == {("host-0",)}
        assert serve_with_sources(reader, PROMPT) == {Source.MEMORY: STORED}
        assert reader.ranks[0].kv.gathered_pages == 0

    def test_an_engine_on_another_host_hits(self, start):
        writer, reader = start(), start("host-1")
        writer.serve(PROMPT)
        eventually(lambda: reader.side.client.lookup(PROMPT).tokens == STORED)
        assert serve_with_sources(reader, PROMPT) == {Source.REMOTE: STORED}

    def test_a_partial_hit_saves_only_the_blocks_after_it(self, start):
        writer, reader = start(), start()
        writer.serve(PROMPT)
        branch = PROMPT[: 2 * BLOCK + 50] + tokens(2 * BLOCK, "branch")
        assert reader.serve(branch) == 2 * BLOCK
        assert reader.ranks[0].kv.gathered_pages == 2 * BLOCK_PAGES
        assert writer.serve(branch) == 4 * BLOCK

    def test_a_load_continues_a_local_hit_that_ends_inside_a_block(self, start, fetches):
        writer, reader = start(), start()
        reader.serve(PROMPT[: BLOCK + 3 * PAGE_TOKENS + 1])
        writer.serve(PROMPT)
        fetches.clear()
        assert reader.serve(PROMPT) == STORED
        assert sorted(index for index, _ in fetches) == [1, 2, 3, 4]

    def test_the_last_token_of_a_stored_prompt_is_computed(self, start):
        start().serve(PROMPT)
        assert start().serve(PROMPT[:STORED]) == STORED - 1

    def test_a_block_that_output_tokens_complete_is_saved(self, start):
        prompt = PROMPT[: 2 * BLOCK - 3]
        start().serve(prompt, max_tokens=5)
        assert start().serve(prompt + [SAMPLED_TOKEN] * 9) == 2 * BLOCK

    def test_requests_with_one_prefix_share_its_load(self, start, fetches):
        writer, reader = start(), start()
        writer.serve(PROMPT)
        requests = [reader.add(PROMPT[:STORED] + tokens(20, at)) for at in range(3)]
        reader.settle()
        assert [reader.starts[request.request_id] for request in requests] == [[STORED]] * 3
        assert len(fetches) == 5

    def test_salts_are_kept_apart(self, start):
        writer, reader = start(), start()
        writer.serve(PROMPT, cache_salt="ann")
        hits = [reader.serve(PROMPT, cache_salt=salt) for salt in (None, "bob", "ann")]
        assert hits == [0, 0, STORED]

    def test_adapters_are_identified_by_their_files(self, start, tmp_path):
        writer, reader = start(), start()
        writer.serve(PROMPT, lora_request=adapter(tmp_path / "first", b"weights"))
        other, copy = adapter(tmp_path / "other", b"other"), adapter(tmp_path / "copy", b"weights")
        copy.lora_int_id = 2
        hits = [reader.serve(PROMPT, lora_request=used) for used in (None, other, copy)]
        assert hits == [0, 0, STORED]

    @pytest.mark.parametrize("field", ["skip_reading_prefix_cache", "prompt_embeds", "resumable"])
    def test_a_request_that_must_compute_its_prompt_loads_nothing(self, start, field):
        start().serve(PROMPT)
        assert start().serve(PROMPT, **{field: True}) == 0


class TestWrongKv:
    def test_a_failed_step_is_not_saved_and_its_pages_are_not_hit(self, start):
        engine = start()
        request = engine.add(PROMPT)
        engine.fail_next_prefill()
        engine.abort(request)
        engine.settle()
        assert stored_blocks(engine, PROMPT) == []
        assert engine.serve(PROMPT) == 0
        assert start().serve(PROMPT) == STORED

    @pytest.mark.parametrize("step_tokens", [2048, BLOCK])
    def test_no_block_is_stored_from_a_non_finite_one_on(self, start, step_tokens):
        prompt = [*PROMPT[: 2 * BLOCK + 40], NAN_TOKEN, *PROMPT[2 * BLOCK + 41 :]]
        engine = start(step_tokens=step_tokens)
        engine.serve(prompt)
        assert stored_blocks(engine, prompt) == [0, 1]

    def test_later_saves_wait_for_a_slow_one_that_is_not_finite_but_other_requests_do_not(
        self, start, monkeypatch
    ):
        prompt, other = [NAN_TOKEN, *PROMPT[1:]], tokens(BLOCK + 1, "other")
        engine, store, may_store = start(step_tokens=BLOCK), Client.store, threading.Event()

        def delay_first_block(client, token_ids, *args, **options):
            if list(token_ids) == prompt[:BLOCK]:
                assert may_store.wait(60)
            return store(client, token_ids, *args, **options)

        monkeypatch.setattr(Client, "store", delay_first_block)
        for request in (engine.add(prompt), engine.add(other)):
            engine.step_until(request.is_finished)
        engine.step_until(lambda: stored_blocks(engine, other))
        may_store.set()
        engine.settle()
        assert stored_blocks(engine, prompt) == []

    def test_a_request_that_hits_non_finite_pages_in_the_engine_saves_nothing(self, start):
        prompt = [*PROMPT[: BLOCK - 1], NAN_TOKEN, *PROMPT[BLOCK:]]
        engine = start()
        engine.serve(prompt[: BLOCK + 1])
        assert engine.serve(prompt) == BLOCK
        assert stored_blocks(engine, prompt) == []

    @pytest.mark.parametrize("differs", [False, True])
    def test_an_audit_compares_the_last_block_of_a_hit(self, start, monkeypatch, differs):
        writer, reader, results = start(), start(), []
        writer.serve(PROMPT)
        policy = reader.side.auditor.policy
        monkeypatch.setattr(policy, "admit", lambda *_, **__: True)
        monkeypatch.setattr(policy, "observe_result", lambda *, differs: results.append(differs))
        if differs:
            reader.ranks[0].weights = "damaged"
        assert reader.serve(PROMPT) == STORED - BLOCK
        assert results == [differs]

    def test_a_hook_on_one_rank_ends_sharing_until_it_is_removed_and_the_cache_reset(self, start):
        engine, later = start(ranks=2), tokens(5 * BLOCK + 20, "later")
        hooks = engine.ranks[1].model.first._forward_hooks

        def serve_after_reset(prompt):
            assert engine.scheduler.reset_prefix_cache()
            return engine.serve(prompt)

        engine.serve(PROMPT)
        engine.collective_rpc(lambda _: hooks.update({1: lambda *_: None}))
        assert [serve_after_reset(prompt) for prompt in (PROMPT, later)] == [0, 0]
        engine.collective_rpc(lambda _: hooks.clear())
        engine.serve([*later, *PROMPT])  # it continues KV from the time of the hook
        assert stored_blocks(engine, later) == []
        assert serve_after_reset(PROMPT) == STORED

    def test_a_load_for_invalidated_hashes_is_repeated(self, start, fetches):
        writer, reader = start(), start()
        writer.serve(PROMPT)
        request = reader.add(PROMPT)
        reader.step_until(lambda: request.status is Status.WAITING_FOR_REMOTE_KVS)
        reader.side.provenance.origins.invalidate_all()
        reader.settle()
        assert reader.starts[request.request_id] == [STORED]
        assert len(fetches) == 2 * 5


class TestFailedLoads:
    def test_a_load_that_raises_is_recomputed(self, start, monkeypatch):
        start().serve(PROMPT)
        calls = []
        monkeypatch.setattr(NumpyKv, "load", lambda *_: calls.append(1) or 1 / 0)
        assert start().serve(PROMPT) == 0
        assert calls

    def test_an_incomplete_load_keeps_its_prefix_and_the_rest_is_saved_again(self, start, hold):
        writer, reader = start(), start()
        writer.serve(PROMPT)
        gate, request = hold("load"), reader.add(PROMPT)
        reader.step_until(gate.is_reached.is_set)
        chain = ChainOps(writer.side.client)
        delete_tail(writer.side.client, chain.keys(PROMPT, KeyExtras()), 3)
        gate.open()
        reader.settle()
        assert reader.starts[request.request_id] == [3 * BLOCK]
        assert reader.ranks[0].kv.gathered_pages == 2 * BLOCK_PAGES

    def test_a_load_that_is_given_up_in_the_queue_is_recomputed_and_never_starts(
        self, start, hold, fetches, monkeypatch
    ):
        writer, reader, other = start(), start(transfer_threads=1), tokens(BLOCK + 1, "other")
        writer.serve(PROMPT)
        writer.serve(other)
        gate = hold("load")
        reader.add(other)
        reader.step_until(gate.is_reached.is_set)
        queued = reader.add(PROMPT)
        reader.step_until(lambda: queued.status is Status.WAITING_FOR_REMOTE_KVS)
        monkeypatch.setattr(reader.side.load_policy.queue, "step", lambda *_: [queued.request_id])
        reader.step_until(queued.is_finished)
        gate.open()
        reader.settle()
        assert reader.starts[queued.request_id] == [0]
        assert len(fetches) == 1

    def test_a_load_ends_where_that_of_one_rank_has_failed(self, start, monkeypatch):
        start(ranks=2).serve(PROMPT)
        reader, read = start(ranks=2), loads.Loader._read_in_place

        def fail_in_last_window(self, running, target, blocks):
            if self._context.pages is reader.ranks[1].kv and blocks.start == 4:
                raise OSError("a failed read")
            return read(self, running, target, blocks)

        monkeypatch.setattr(loads.Loader, "_read_in_place", fail_in_last_window)
        assert reader.serve(PROMPT) == 4 * BLOCK


class TestInPlace:
    @pytest.fixture(params=[False, True], ids=["by windows", "as a whole"])
    def reader(self, request, start, monkeypatch):
        """An engine whose node has `PROMPT`. A GPU loads a hit as a whole."""
        monkeypatch.setattr(NumpyKv, "loads_whole_hits", request.param)
        start().serve(PROMPT)
        return start(transfer_threads=1)

    @pytest.fixture
    def during_load(self, monkeypatch):
        """Return a function that has a fault follow the first copy into pages."""

        def inject(fault):
            load, faults = NumpyKv.load, [fault]

            def load_with_fault(*args):
                checksums = load(*args)
                while faults:
                    faults.pop()()
                return checksums

            monkeypatch.setattr(NumpyKv, "load", load_with_fault)

        return inject

    def test_a_local_hit_takes_one_copy_for_each_span(self, reader, fetches, monkeypatch):
        load = mock.create_autospec(NumpyKv.load, side_effect=NumpyKv.load)
        monkeypatch.setattr(NumpyKv, "load", load)
        assert reader.serve(PROMPT) == STORED
        assert fetches == [(index, "in place") for index in range(5)]
        assert load.call_count == (1 if NumpyKv.loads_whole_hits else 3)
        stats = reader.ranks[0].worker._context.client.result().stats
        assert stats.fetched_bytes_by_transport == {"shm": 5 * BLOCK_PAGES * PAGE_BYTES}

    def test_blocks_without_locations_are_viewed(self, reader, fetches, monkeypatch):
        monkeypatch.setattr(PartLocations, "count_in_memory", lambda _: 0)
        assert reader.serve(PROMPT) == STORED
        assert fetches == [(index, "in place") for index in range(5)]

    @pytest.mark.parametrize("is_prefetched", [True, False])
    def test_blocks_of_another_host_are_read_in_the_home(
        self, start, fetches, monkeypatch, is_prefetched
    ):
        if not is_prefetched:
            monkeypatch.setattr(prefetch.Prefetcher, "start", lambda *_: None)
        assert stored_elsewhere(start, PROMPT).serve(PROMPT) == STORED
        assert sorted(fetches) == [(index, "in place") for index in range(5)]

    def test_a_flipped_bit_in_the_arena_ends_the_hit(self, reader):
        with reader.side.client.view(reader.side.client.lookup(PROMPT)) as view:
            flip(view.blocks[3])
        assert reader.serve(PROMPT) == 3 * BLOCK

    def test_no_unverified_byte_stays_in_a_page(self, reader):
        """Attention kernels would spread a NaN from the unused part of a page."""
        with reader.side.client.view(reader.side.client.lookup(PROMPT)) as view:
            for offset in (2, 3):
                flip(view.blocks[3], offset, int(view.blocks[3][offset]) ^ 0xFF)
        request = reader.add(PROMPT)
        reader.step_until(lambda: request.status is Status.WAITING_FOR_REMOTE_KVS)
        eventually(lambda: reader.ranks[0].worker._loader._ended)
        assert np.isfinite(reader.ranks[0].kv.array).all()
        reader.settle()

    def test_blocks_whose_lease_ends_during_their_copy_are_not_used(self, reader, during_load):
        during_load(lambda: reader.side.client.delete(PROMPT))
        assert reader.serve(PROMPT) == 0

    def test_the_frozen_leases_of_a_node_that_is_gone_prove_nothing(
        self, reader, during_load, monkeypatch
    ):
        during_load(lambda: monkeypatch.setattr(ConnectionPool, "shares", lambda *_: False))
        monkeypatch.setattr(loads.Loader, "_fetch", lambda *_: 0)
        assert reader.serve(PROMPT) == 0

    @pytest.mark.usefixtures("no_arena")
    @pytest.mark.parametrize("transport", ["shm", "tcp", "grpc"])
    def test_a_block_that_changes_in_the_buffer_is_not_used(self, start, monkeypatch, transport):
        start().serve(PROMPT)
        load, crc32c = NumpyKv.load, mock.Mock(wraps=stored.crc32c)
        monkeypatch.setattr(stored, "crc32c", crc32c)
        assert start(transport=transport).serve(PROMPT) == STORED

        def damage_second_block(kv, memory, offsets, *args):
            memory[offsets[1:]] ^= 1
            return load(kv, memory, offsets, *args)

        monkeypatch.setattr(NumpyKv, "load", damage_second_block)
        assert start(transport=transport).serve(PROMPT) == BLOCK
        assert not any(isinstance(call.args[0], memoryview) for call in crc32c.mock_calls)

    def test_the_workers_connect_before_the_first_request(self, start, monkeypatch):
        arenas = []
        monkeypatch.setattr(NumpyKv, "add_arena", lambda _, node, __: arenas.append(node))
        start().settle()
        eventually(lambda: "host-0" in arenas)


class TestPages:
    def test_a_save_keeps_the_pages_of_an_aborted_request_until_it_ends(self, start, hold):
        engine, gate = start(pages=60), hold("store")
        request = engine.add(PROMPT, max_tokens=10_000)
        engine.step_until(gate.is_reached.is_set)
        engine.abort(request)
        assert engine.used_pages == STORED // PAGE_TOKENS
        for other in [engine.add(tokens(100, at)) for at in range(9)]:  # they reuse all other pages
            engine.step_until(other.is_finished)
        gate.open()
        engine.settle()
        assert start().serve(PROMPT) == STORED

    def test_a_request_that_is_aborted_during_its_load_releases_its_pages(self, start, hold):
        writer, reader = start(), start()
        writer.serve(PROMPT)
        gate, request = hold("load"), reader.add(PROMPT)
        reader.step_until(gate.is_reached.is_set)
        reader.abort(request)
        for _ in range(5):
            reader.step()
        assert reader.used_pages == STORED // PAGE_TOKENS
        gate.open()
        reader.settle()
        assert reader.serve(PROMPT) == STORED

    def test_a_preempted_request_releases_its_pages_and_loads_what_it_had_saved(self, start):
        engine = start()
        request = engine.add(PROMPT, max_tokens=10_000)
        engine.step_until(lambda: request.num_output_tokens > 1)
        engine.preempt(request)
        assert engine.scheduler.reset_prefix_cache()
        request.max_tokens = request.num_output_tokens + 3
        engine.settle()
        assert engine.starts[request.request_id] == [0, STORED]

    def test_queued_saves_are_dropped_for_a_request_that_needs_their_pages(
        self, start, hold, monkeypatch
    ):
        monkeypatch.setattr(scheduler, "_HELD_SHARE_MAX", 0.0)
        monkeypatch.setattr("kvorum.client.engines.shared.admission.BACKLOG_S_MAX", 0.0)
        engine = start(pages=2 + 4 * BLOCK_PAGES, transfer_threads=1)
        engine.serve(tokens(BLOCK + 1, "measures the speed of saves"))
        gate, prompts = hold("store"), [tokens(2 * BLOCK + 1, at) for at in range(3)]
        for prompt in prompts:
            engine.step_until(engine.add(prompt).is_finished)
        gate.open()
        engine.settle()
        assert [stored_blocks(engine, prompt) for prompt in prompts[:2]] == [[0, 1], []]

    def test_saves_that_wait_for_another_end_although_python_is_exiting(self, start, hold):
        engine, gate = start(step_tokens=BLOCK), hold("store")
        engine.step_until(engine.add(PROMPT).is_finished)
        worker = engine.ranks[0].worker
        engine.step_until(lambda: len(worker._saver._running) == 5)
        worker._save_threads.shutdown(wait=False)
        gate.open()
        engine.settle()
        assert stored_blocks(engine, PROMPT) == [0, 1, 2, 3, 4]

    def test_a_reset_of_the_prefix_cache_finishes_the_saves_without_a_step(self, start):
        engine = start()
        engine.step_until(engine.add(PROMPT).is_finished)
        assert engine.used_pages
        assert engine.scheduler.reset_prefix_cache()
        assert stored_blocks(engine, PROMPT) == [0, 1, 2, 3, 4]


class TestRanks:
    def test_each_rank_loads_its_own_part(self, start, fetches):
        start(ranks=2).serve(PROMPT)
        assert start(ranks=2).serve(PROMPT) == STORED
        assert Counter(fetches) == {(index, "in place"): 2 for index in range(5)}

    def test_ranks_with_equal_kv_each_read_it_in_place(self, start, fetches):
        start(ranks=2, replicas=2).serve(PROMPT)
        assert start(ranks=2, replicas=2).serve(PROMPT) == STORED
        assert Counter(fetches) == {(index, "in place"): 2 for index in range(5)}

    @pytest.mark.usefixtures("no_arena")
    def test_ranks_with_equal_kv_store_and_fetch_it_once(self, start, fetches):
        writer, reader = start(ranks=2, replicas=2), start(ranks=2, replicas=2)
        writer.serve(PROMPT)
        assert [rank.kv.gathered_pages for rank in writer.ranks] == [STORED // PAGE_TOKENS, 0]
        assert reader.serve(PROMPT) == STORED
        assert sorted(fetches) == [(index, "shared") for index in range(5)]

    @pytest.mark.parametrize(
        ("other_prompt", "first_block"),
        [(PROMPT[:BLOCK] + tokens(BLOCK + 1, "other"), 0), (PROMPT, 1)],
        ids=["same first block", "same last block"],
    )
    @pytest.mark.usefixtures("no_arena")
    def test_ranks_that_number_their_windows_differently_share_no_wrong_one(
        self, start, fetches, other_prompt, first_block
    ):
        """Each rank gets another load as its first. No engine is known to do that."""
        writer, reader = start(), start(ranks=2, replicas=2)
        writer.serve(PROMPT)
        writer.serve(other_prompt)
        reader.step()
        for rank, prompt, first in zip(
            reader.ranks, (PROMPT, other_prompt), (0, first_block), strict=True
        ):
            hit = part_of(reader.side.client.lookup(prompt), first, 2)
            pages = list(range(1, 1 + hit.tokens // PAGE_TOKENS))
            rank.worker.start_load(Load("request", [Segment(0, BLOCK_PAGES, pages, hit)], 60.0))
            eventually(lambda rank=rank: rank.get_finished(set())[1])
            expected = model_kv(prompt[: 2 * BLOCK], rank.weights, 0, None, None)[
                :, first * BLOCK :
            ]
            np.testing.assert_array_equal(rank.kv.array[:, pages].reshape(expected.shape), expected)
        assert fetches[:2] == [(0, "shared"), (1, "shared")]


class TestOutages:
    """Each fault stays until the requests have ended, so no step can have waited for it."""

    def test_a_hung_lookup_delays_its_request_only_until_a_limit(self, start, hold, monkeypatch):
        engine, gate = start(), hold("lookup")
        request = engine.add(PROMPT)
        engine.step_until(gate.is_reached.is_set)
        engine.step()
        assert request.status is Status.WAITING
        monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.0)
        engine.settle()
        assert engine.starts[request.request_id] == [0]

    @pytest.mark.parametrize("method", ["load", "store"])
    def test_a_hung_transfer_delays_no_other_request(self, start, hold, method):
        start().serve(PROMPT)
        engine, gate = start(), hold(method)
        engine.add(PROMPT + tokens(BLOCK, "more"))
        engine.step_until(gate.is_reached.is_set)
        engine.step_until(engine.add(tokens(2 * BLOCK, "other")).is_finished)
        gate.open()
        engine.settle()

    def test_an_engine_serves_without_its_cluster(self, monkeypatch, caplog):
        monkeypatch.setattr(Client.connect, "__defaults__", (0.05,))
        monkeypatch.setattr("kvorum.client.ops.planner.requests.default_budget_s", lambda *_: 0.05)
        monkeypatch.setattr(scheduler, "_SAVE_BASE_S", 0.05)
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            endpoint = f"127.0.0.1:{refusing.getsockname()[1]}"
            engine = Engine("writer", endpoints=endpoint, weights_revision="weights")
            with contextlib.closing(engine):
                assert engine.serve(PROMPT) == 0
        assert "Kvorum is unreachable" in caplog.text


def stored_elsewhere(start, *prompts, **options):
    """Return an engine on another host than the one that has the prompts."""
    writer, reader = start(), start("host-1", **options)
    for prompt in prompts:
        writer.serve(prompt)
        wanted = len(prompt) // BLOCK * BLOCK
        eventually(lambda p=prompt, n=wanted: reader.side.client.lookup(p).tokens == n)
    return reader


def holders(engine, prompt):
    return [block.nodes[0] for block in engine.side.client.lookup(prompt).blocks]


class SlowNetwork:
    """Holds the copies between hosts until `is_open` is set."""

    def __init__(self, monkeypatch):
        self.is_open = threading.Event()
        self.copies = []
        copy = RemoteHits.copy

        async def held(remote, meta, blocks, *args):
            self.copies.append([block.index for block in blocks])
            while not self.is_open.is_set():  # another thread sets it
                await asyncio.sleep(0.005)
            return await copy(remote, meta, blocks, *args)

        monkeypatch.setattr(RemoteHits, "copy", held)


class TestRemoteHits:
    def test_a_hit_is_copied_while_its_request_queues(self, start):
        reader = stored_elsewhere(start, PROMPT)
        request = reader.add(PROMPT)
        eventually(lambda: holders(reader, PROMPT) == ["host-1"] * 5)
        assert not reader.used_pages
        reader.step_until(lambda: request.status is not Status.WAITING)
        assert reader.side.hit_sources(request, STORED) == {Source.REMOTE: STORED}
        reader.settle()
        assert reader.starts[request.request_id] == [STORED]

    def test_a_request_has_no_pages_until_its_copy_ends_and_others_go_first(
        self, start, monkeypatch
    ):
        reader, network = stored_elsewhere(start, PROMPT), SlowNetwork(monkeypatch)
        remote = reader.add(PROMPT)
        eventually(lambda: network.copies)
        reader.step_until(reader.add(tokens(BLOCK // 2, "other")).is_finished)
        assert remote.status is Status.WAITING
        assert not reader.used_pages
        network.is_open.set()
        reader.settle()
        assert reader.starts[remote.request_id] == [STORED]
        assert network.copies == [[0, 1, 2, 3, 4]]

    def test_a_load_starts_while_the_end_of_its_hit_is_copied(self, start, monkeypatch):
        reader, copy = stored_elsewhere(start, PROMPT), RemoteHits.copy
        has_pages = threading.Event()

        async def hold_last_block(remote, meta, blocks, *args):
            while blocks[0].index == 4 and not has_pages.is_set():  # another thread sets it
                await asyncio.sleep(0.005)
            return await copy(remote, meta, blocks, *args)

        monkeypatch.setattr(prefetch, "copy_window", lambda blocks: min(len(blocks), 4))
        monkeypatch.setattr(RemoteHits, "copy", hold_last_block)
        request = reader.add(PROMPT)
        reader.step_until(lambda: reader.used_pages)
        has_pages.set()
        reader.settle()
        assert reader.starts[request.request_id] == [STORED]

    def test_a_copy_that_is_too_slow_is_recomputed_and_saved_on_this_host(self, start, monkeypatch):
        monkeypatch.setattr(policies, "_LOAD_BASE_S", 0.0)
        monkeypatch.setattr(idle, "_WAIT_S", 0.001)
        reader = stored_elsewhere(start, PROMPT)
        reader.side.load_policy.queue._base_s = 60.0
        assert reader.side.client.fetch(reader.side.client.lookup(PROMPT[: 2 * BLOCK])).tokens
        SlowNetwork(monkeypatch)
        assert reader.serve(PROMPT) == 2 * BLOCK
        assert holders(reader, PROMPT) == ["host-1"] * 5

    def test_an_aborted_request_ends_its_copy(self, start, monkeypatch):
        reader, network = stored_elsewhere(start, PROMPT), SlowNetwork(monkeypatch)
        request = reader.add(PROMPT)
        eventually(lambda: network.copies)
        reader.abort(request)
        eventually(lambda: not reader.side.load_policy.prefetcher._running)
        assert not reader.side.load_policy.prefetcher._held
        assert holders(reader, PROMPT) == ["host-0"] * 5

    def test_an_engine_that_only_saves_copies_nothing(self, start, monkeypatch):
        reader, network = stored_elsewhere(start, PROMPT), SlowNetwork(monkeypatch)
        reader.side.load_policy.is_enabled = False
        assert reader.serve(PROMPT) == 0
        assert not network.copies


class TestSlowLookups:
    @pytest.mark.parametrize(
        ("prefill_s", "budgets_s"),
        [(1, [30, 30, 30, 30]), (20, [40, 60, 80, 80]), (40, [80, 90, 90, 90])],
    )
    def test_the_budget_in_a_busy_engine_is_the_cost_of_recomputing(
        self, start, monkeypatch, prefill_s, budgets_s
    ):
        monkeypatch.setattr(lookups, "_LOOKUP_BUDGET_S_MAX", 90.0)  # the fixture's minimum is 30 s
        engine, seen, lookup = start(), {}, Client.lookup

        def record(client, prompt, **options):
            seen[tuple(prompt)] = options["budget_s"]
            return lookup(client, prompt, **options)

        monkeypatch.setattr(Client, "lookup", record)
        engine.side.load_policy.break_even.observe_prefill(BLOCK, prefill_s)
        prompts = [tokens(BLOCK, f"prompt {number}") for number in range(5)]
        for prompt in prompts:
            engine.add(prompt)
        engine.settle()
        assert [seen[tuple(prompt)] for prompt in prompts] == [None, *budgets_s]

    @pytest.mark.parametrize(("late_share", "cached"), [(0.0, STORED), (1.0, 0)])
    def test_a_repeated_lookup_ends_a_hit_unless_it_has_timed_out(
        self, start, monkeypatch, late_share, cached
    ):
        """A request waits for its copy, and every later lookup finds nothing."""
        reader, network = stored_elsewhere(start, PROMPT), SlowNetwork(monkeypatch)
        request = reader.add(PROMPT)
        eventually(lambda: network.copies)
        miss = mock.Mock(return_value=Hit(0))
        monkeypatch.setattr(Client, "lookup", miss)
        monkeypatch.setattr(lookups, "_LATE_SHARE", late_share)
        monkeypatch.setattr(lookups, "_REFRESH_S", 0.0)
        reader.step_until(lambda: miss.call_count >= 3 or request.is_finished())
        assert miss.called
        monkeypatch.setattr(lookups, "_REFRESH_S", 60.0)
        network.is_open.set()
        reader.settle()
        assert reader.starts[request.request_id] == [cached]


class TestCosts:
    @pytest.fixture
    def reads(self, monkeypatch):
        """The number of items in each read request."""
        counts, run = [], BulkGet.run

        def record(get):
            counts.append(len(get._request.items))
            run(get)

        monkeypatch.setattr(BulkGet, "run", record)
        return counts

    def test_a_remote_hit_makes_no_grpc_call(self, start, monkeypatch):
        reader, sent, call = stored_elsewhere(start, PROMPT), set(), RpcClient.unary_untracked

        def record(rpc, node, method, request, *args, **options):
            sent.add(type(request))
            return call(rpc, node, method, request, *args, **options)

        reader.serve(tokens(BLOCK + 1, "connects the worker"))
        monkeypatch.setattr(RpcClient, "unary_untracked", record)
        assert reader.serve(PROMPT + tokens(BLOCK, "more")) == STORED
        assert not sent & {
            cache_pb2.LookupRequest,
            cache_pb2.TouchRequest,
            host_pb2.LookupRemoteRequest,
        }

    @pytest.mark.usefixtures("no_arena")
    def test_the_buffers_of_loads_exist_before_the_first_hit(self, start, monkeypatch):
        start().serve(PROMPT)
        allocate = mock.create_autospec(NumpyKv.allocate, side_effect=NumpyKv.allocate)
        monkeypatch.setattr(NumpyKv, "allocate", allocate)
        reader = start(transfer_threads=3)
        reader.step()
        eventually(lambda: allocate.call_count == 3)
        assert reader.serve(PROMPT) == STORED
        assert allocate.call_count == 3

    @pytest.mark.usefixtures("no_arena")
    def test_a_load_follows_a_failed_allocation(self, start, monkeypatch):
        start().serve(PROMPT)
        reader = start(transfer_threads=3)
        with monkeypatch.context() as patch:
            patch.setattr(NumpyKv, "allocate", allocate := mock.Mock(side_effect=MemoryError))
            reader.step()
            eventually(lambda: allocate.call_count == 3)
        assert reader.serve(PROMPT) == STORED

    def test_a_hit_that_is_faster_to_compute_is_not_copied(self, start, monkeypatch):
        reader, copy = stored_elsewhere(start, PROMPT), mock.AsyncMock()
        monkeypatch.setattr(RemoteHits, "copy", copy)
        reader.side.load_policy._uses_break_even = True
        reader.side.load_policy.break_even.is_slower = lambda *_: True
        assert reader.serve(PROMPT) == 0
        assert not copy.called

    def test_a_host_without_bulk_calls_is_called_over_grpc(self, start):
        reader = stored_elsewhere(start, PROMPT)
        (pool,) = reader.side.client.core.operations.bulk._pools.values()
        pool._calls_paused_until = float("inf")
        assert serve_with_sources(reader, PROMPT) == {Source.REMOTE: STORED}

    @pytest.mark.parametrize("blocks", [5, 40])
    def test_each_rank_loads_from_the_offsets_of_the_lookup(
        self, start, reads, monkeypatch, blocks
    ):
        monkeypatch.setattr(in_place, "request_view", lambda *_: reads.append("view"))
        prompt = tokens(blocks * BLOCK, "stored")
        start(ranks=2, pages=512).serve(prompt)
        reader = start(ranks=2, pages=512)
        reader.serve(tokens(BLOCK + 1, "connects the workers"))
        assert reader.serve(prompt + tokens(2 * BLOCK, "more")) == len(prompt)
        assert not reads

    def test_offsets_are_not_used_once_the_node_might_refuse_the_blocks(self, start, reads):
        engine = start()
        engine.serve(PROMPT)
        hit = engine.side.client.lookup(PROMPT, lease_s=60)
        # The host's own lease is shorter than the lookup's.
        assert hit.located.until_s < hit.lease_until - 30
        assert engine.side.client.fetch(hit).tokens == STORED
        assert not reads
        expired = replace(hit, located=hit.located._replace(until_s=0.0))
        assert engine.side.client.fetch(expired).tokens == STORED
        assert reads == [5]

    def test_a_delete_ends_the_offsets_of_a_block_that_is_being_read(self, start):
        engine = start()
        engine.serve(PROMPT)
        client = engine.side.client
        hit = client.lookup(PROMPT)
        with client.view(hit):
            assert not client.delete(PROMPT).unconfirmed
            assert client.fetch(hit).tokens == 0

    @pytest.fixture
    def waiting(self, start, hold, monkeypatch):
        """An engine that waits for a held load, and has no time limit that ends such a wait."""
        start().serve(PROMPT)
        engine, gate, polls = start(), hold("load"), []
        monkeypatch.setattr(idle, "_WAIT_S", 30.0)
        poll = engine.side.idle._poll

        def step_until_asleep(on_sleep):
            """Take steps until one blocks; return whether `on_sleep` has ended that wait."""

            def record(timeout_ms):
                if ready := poll.poll(0):
                    return ready
                on_sleep()
                polls.append(bool(ready := poll.poll(timeout_ms)))
                return ready

            engine.side.idle._poll = SimpleNamespace(poll=record)
            for _ in range(20):
                engine.step()
                if polls:
                    break
            engine.side.idle._poll = poll
            return polls == [True]

        request = engine.add(PROMPT)
        engine.step_until(lambda: request.status is Status.WAITING_FOR_REMOTE_KVS)
        return engine, gate, step_until_asleep

    def test_an_engine_sleeps_until_its_load_ends(self, waiting):
        engine, gate, step_until_asleep = waiting
        assert step_until_asleep(gate.open)
        engine.settle()
        assert list(engine.starts.values()) == [[STORED]]

    def test_input_ends_the_sleep(self, waiting):
        engine, _, step_until_asleep = waiting
        assert step_until_asleep(lambda: engine.input_queue.put_nowait("a request"))

    def test_an_engine_polls_if_the_wake_ups_of_a_worker_are_lost(self, start):
        engine = start()
        engine.side._session = engine.side._session._replace(wake_address=b"\0another machine")
        engine.serve(PROMPT)
        engine.serve(tokens(2 * BLOCK, "other"))
        assert engine.side.idle.must_poll
