"""The rows that releases up to 0.8.0 have stored: values of a `KeyedStore` with all ranks' KV."""

import math
import time

import numpy as np
import pytest
from msgspec.structs import replace

from kvorum.client import KeyExtras, prompts
from kvorum.client.buffers.sources import BufferSource
from kvorum.client.engines.shared import keyed
from kvorum.client.engines.shared.keyed import KeyedStore, Value
from kvorum.client.engines.vllm.formats.key_layout import describe_keys
from kvorum.client.engines.vllm.formats.row_names import Run
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.client.ops.calls import writing_as
from kvorum.core.audit.stamps import Stamp
from kvorum.tools.prompts.keys import KeyScheme, PromptKeys
from tests.integration.support.settling import eventually
from tests.integration.vllm import fake_engine
from tests.integration.vllm.fake_engine import rows_of
from tests.integration.vllm.fakes import PAGE_TOKENS, STATE, FakeRequest
from tests.integration.vllm.fleets import GROUPS, engines, wait_until_published
from tests.integration.vllm.test_rows import HIT, PROMPT, metric


@pytest.fixture
def kind():
    return "windows"


@pytest.fixture
def start(kind, shared_cluster, monkeypatch):
    monkeypatch.setattr(keyed, "PIECE_BYTES", 6_000)  # a pack has three
    with engines(kind, shared_cluster.endpoints) as start:
        yield lambda **options: start(2, **options)


def store_whole_rows(engine):
    """Store `PROMPT` with an engine's KV. A row has each rank's layers, and a pack its rows."""
    client, grid = engine.side.client, engine.side.finder.store.whole.grid
    names, kinds = grid.names(PROMPT, KeyExtras()), engine.scheduler.kv_cache_manager.groups
    by_rank = [rank.expected_kv(FakeRequest(PROMPT), HIT) for rank in engine.ranks]

    def row(group, number):
        tokens = np.arange(number * PAGE_TOKENS, (number + 1) * PAGE_TOKENS)
        if kinds[group] == STATE:
            tokens[:] = tokens[-1]
        return memoryview(b"".join(kv[group][:, tokens].tobytes() for kv in by_rank))

    def values(runs):
        return [
            Value(run.name(names), [row(run.group, run.first + at) for at in range(run.size)])
            for run in runs
        ]

    def store_as_prompt(blocks, tokens):
        pieces, runs, sizes = zip(*blocks, strict=True)
        source = BufferSource(list(zip(sizes)), runs)
        deadline = time.monotonic() + 60
        return ops.store_source(pieces, source, tokens, (), deadline=deadline, overwrite=True)

    store, ops = KeyedStore(engine.side.options, client.fingerprint, 16, client), OpaqueOps(client)
    assert all(store.put(values(Run(*x, 1) for x in (*grid.tail(HIT), *grid.window(HIT)))))
    store._ops.store = store_as_prompt
    assert all(store.put(values(Run(0, first, 8) for first in range(0, 40, 8))))


def keys_of(engine, layout):
    client = engine.side.client
    scheme = KeyScheme(client.namespace, client.fingerprint, describe_keys(layout, ""), KeyExtras())
    return PromptKeys(client, scheme)


@pytest.mark.parametrize("kind", ["windows", "state"])
def test_they_are_loaded_and_then_saved_as_parts_of_the_same_writer(start):
    engine = start()
    with writing_as(Stamp(0xABC, 0).writer):
        store_whole_rows(engine)
    assert engine.stored(PROMPT).as_parts.tokens == 0
    assert engine.serve(PROMPT) == HIT
    found = engine.stored(PROMPT)
    assert (found.as_parts, found.restorable(HIT)) == (None, HIT)
    assert set(engine.side.finder.list_blocks(found, 0).writers.tolist()) == {0xABC}
    assert engine.serve_cold(PROMPT) == HIT


def test_they_are_loaded_from_another_host(start, shared_cluster):
    store_whole_rows(start())
    wait_until_published(shared_cluster.endpoints, "host-0", "host-1")
    assert start(host="host-1").serve(PROMPT) == HIT


def test_a_failed_read_recomputes_the_hit(start, monkeypatch):
    engine = start()
    store_whole_rows(engine)
    monkeypatch.setattr(KeyedStore, "get", lambda *_: [False])
    assert [engine.serve_cold(PROMPT) for _ in range(2)] == [0, HIT]


def test_those_of_a_layout_that_was_copied_in_part_are_recomputed(start, monkeypatch):
    monkeypatch.setattr(fake_engine, "Part", lambda *fields: Part(*fields)._replace(cuts=()))
    engine = start()
    store_whole_rows(engine)
    assert [engine.serve_cold(PROMPT) for _ in range(2)] == [0, HIT]


@pytest.mark.parametrize("result", ["match", "difference"])
def test_they_are_audited(start, result):
    engine, before = start(), metric("audits", result=result)
    store_whole_rows(engine)
    if result == "difference":
        engine.ranks[1].weights = "damaged"
    engine.side.auditor.policy.admit_whole = lambda *_, **__: True
    assert engine.serve(PROMPT) == 0
    assert metric("audits", result=result) == before + 1


@pytest.mark.parametrize("saved_tokens", [512, HIT])
def test_a_removal_of_either_copy_takes_the_other(start, saved_tokens):
    engine = start()
    store_whole_rows(engine)
    engine.serve(PROMPT, kv_transfer_params={"max_offload_tokens": saved_tokens + 127})
    found = engine.stored(PROMPT)
    assert bool(found.as_parts) == (saved_tokens < 640)
    blocks = engine.side.finder.list_blocks(found, 0)
    engine.side.auditor.link.delete(blocks, range(blocks.index_at(512), len(blocks.keys)))
    eventually(lambda: engine.stored(PROMPT).tokens == 512)


def test_the_commands_find_them_with_either_key_layout_and_their_pin_stays(start, shared_cluster):
    engine = start()
    store_whole_rows(engine)
    client, (layout, _) = engine.side.client, rows_of(GROUPS["windows"], 2)
    earlier, present = keys_of(engine, replace(layout, parts={})), keys_of(engine, layout)
    pinned, chains = earlier.of(PROMPT), ChainOps(client)
    assert present.of(PROMPT) == pinned
    assert [x.explain(PROMPT, is_prefix=False).tokens_found for x in (earlier, present)] == [
        HIT
    ] * 2
    with prompts.PromptStore(shared_cluster.endpoints, timeout_s=20) as store:
        prompts.PinnedPrefixes(store, client).hold("faq", pinned, math.inf)
    assert engine.serve(PROMPT) == HIT
    assert all(stat.pinned for stat in chains.stat(pinned))
    assert set(present.of(PROMPT)).isdisjoint(pinned)
    assert present.explain(PROMPT, is_prefix=False).tokens_found == HIT
