"""An engine saves nothing from its own cache after a deletion or a bypass, in both formats.

Every engine checks the KV that its requests use, so a wrong byte fails the test.
"""

import asyncio
import contextlib
import threading
from unittest import mock

import pytest

from kvorum.client import AsyncAdmin, Client, KeyExtras
from kvorum.client.engines.vllm.planning import deletions
from kvorum.client.engines.vllm.provenance import media
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.core.audit.ledger import EngineState
from kvorum.core.keys import KnownKeys
from tests.integration.support.settling import eventually
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fakes import image

SYSTEM = tokens(512, "system")
FIRST, SECOND, THIRD = (SYSTEM + tokens(257, at) for at in range(3))
HIT = 768
NEXT_TURN = tokens(128, "turn")
"""Without new blocks, a request may end before its lookup does."""
on_blocks = pytest.mark.parametrize("kind", ["blocks"])


@pytest.fixture(params=["blocks", "windows"])
def kind(request):
    return request.param


@pytest.fixture
def start(kind, shared_cluster):
    with fleets.engines(kind, shared_cluster.endpoints) as start_engine:

        def start(**options):
            engine = start_engine(**options)
            engine.side.auditor.link.known_ledger()
            return engine

        yield start


@pytest.fixture
def reset(shared_cluster):
    """Return a function that invalidates or deletes an engine's namespace, and waits for that."""

    async def call(method, name):
        async with AsyncAdmin(shared_cluster.endpoints) as admin:
            await getattr(admin, method)(name)

    def reset(engine, method="invalidate"):
        before = engine.side.auditor.resets
        asyncio.run(call(method, engine.side.client.namespace))
        eventually(lambda: engine.side.auditor.resets > before, "the engine's notice")
        eventually(lambda: not stored_tokens(engine, FIRST), "an empty host")

    return reset


def stored_tokens(engine, prompt):
    return engine.side.finder.find(prompt, KeyExtras()).tokens


def stored_blocks(engine, prompt):
    """Count also those that no lookup reaches."""
    keys = engine.side.finder.block_keys().saved(prompt, KeyExtras())
    return sum(block.reason is None for block in ChainOps(engine.side.client).stat(keys))


def delete(engine, prompt):
    client = engine.side.client
    keys = engine.side.finder.block_keys().saved(prompt, KeyExtras())
    client.run(access.delete(client, KnownKeys(tuple(keys), client.fingerprint.block_tokens)))


@contextlib.contextmanager
def fault(engine):
    """Have an engine compute wrong KV for a while."""
    (model,) = engine.ranks
    with mock.patch.object(model, "weights", "damaged"):
        yield


@pytest.mark.parametrize(("kind", "method"), [("blocks", "delete"), ("windows", "invalidate")])
def test_wrong_kv_does_not_return_after_a_reset(start, reset, method):
    engine = start()
    engine.side.finder.deleted_end = lambda _: 0  # a node remembers only its latest deletes
    with fault(engine):
        engine.serve(FIRST)
    reset(engine, method)
    assert engine.serve(FIRST) == 0
    eventually(lambda: stored_tokens(engine, FIRST) == HIT, "the new save")
    assert start().serve_cold(FIRST) == HIT


def test_a_running_request_saves_nothing_after_a_reset(start, reset):
    engine = start(step_tokens=256)
    request = engine.add(FIRST)
    engine.step_until(lambda: request.num_computed_tokens)
    reset(engine)
    engine.settle()
    eventually(lambda: not stored_blocks(engine, FIRST))


def test_a_save_that_a_reset_overtakes_is_deleted(start, reset, kind):
    engine, has_started, gate = start(), threading.Event(), threading.Event()
    target, name = (Client, "store") if kind == "blocks" else (OpaqueOps, "store_source")
    store = getattr(target, name)

    def store_late(*args, **named):
        has_started.set()
        gate.wait(60)
        return store(*args, **named)

    with mock.patch.object(target, name, store_late):
        engine.add(FIRST)
        try:
            engine.step_until(has_started.is_set)
            reset(engine)
        finally:
            gate.set()
        engine.settle()
    eventually(lambda: not stored_blocks(engine, FIRST))


def test_without_the_members_only_fresh_kv_is_saved(start):
    engine = start(retention_tokens=None)
    with mock.patch.object(engine.side.save_policy, "is_enabled", new=False):
        engine.serve(FIRST)
    engine.side.auditor.link.close()
    engine.side.auditor.link.is_watching = False
    engine.serve(SECOND)
    assert not stored_blocks(engine, SECOND)
    engine.serve(other := tokens(HIT + 1, "other"))
    assert stored_tokens(engine, other) == HIT


def test_a_deleted_block_is_computed_again_before_it_is_saved(start):
    engine = start(retention_tokens=None)  # so that the second prompt has a hit in its own cache
    engine.serve(FIRST)
    delete(engine, FIRST)
    engine.serve(SECOND)
    assert not stored_blocks(engine, SECOND)
    assert engine.serve(THIRD) == 0
    assert start().serve_cold(THIRD) == HIT


@on_blocks
def test_deletes_cost_the_own_caches_only_once_in_a_while(start, monkeypatch):
    monkeypatch.setattr(deletions, "_FLUSH_INTERVAL_S", 3_600.0)
    engine, hits = start(), []
    for prompt in (FIRST, tokens(HIT + 1, "other")):
        engine.serve(prompt)
        delete(engine, prompt)
        engine.serve(prompt + NEXT_TURN)
        assert not stored_blocks(engine, prompt)
        hits.append(engine.serve(prompt))
    assert hits == [0, HIT]


def test_a_block_that_was_computed_after_its_deletion_is_saved(start):
    start().serve_cold(FIRST)
    engine = start()
    delete(engine, FIRST)
    with refused_stores():
        engine.serve(FIRST)
    assert engine.serve(FIRST + NEXT_TURN) == HIT
    assert start().serve_cold(FIRST + NEXT_TURN) > HIT


@contextlib.contextmanager
def refused_stores():
    with (
        mock.patch.object(Client, "store", return_value=False),
        mock.patch.object(OpaqueOps, "store_source", return_value=()),
    ):
        yield


@pytest.mark.parametrize(
    "fields",
    [
        {"resumable": True},
        {"prompt_embeds": object()},
        {"sampling_params": mock.Mock(extra_args={"prefix_lm_len": 9})},
        {"pooling_params": mock.Mock(extra_kwargs={"compressed_token_type_ids": 9})},
        {"mm_features": [image(None, "uuid", offset=600)]},
        {"kv_transfer_params": {"lmcache.token_drop": {}}},
    ],
)
@on_blocks
def test_a_bypassing_request_leaves_nothing_for_later_saves(start, fields):
    engine = start()
    with fault(engine):
        engine.serve(FIRST, **fields)
    assert engine.serve(FIRST) == 0
    assert start().serve_cold(FIRST) == HIT


@on_blocks
def test_kv_from_a_pause_is_not_saved_after_it(start):
    engine = start()
    auditor = engine.side.auditor
    auditor.refresh()
    with fault(engine), mock.patch.object(auditor, "_state_in_ledger", EngineState.PAUSED):
        engine.serve(FIRST)
    assert engine.serve(FIRST) == 0
    assert start().serve_cold(FIRST) == HIT


@on_blocks
class TestMedia:
    def test_content_decides_whatever_the_identifier_looks_like(self, start):
        cat = image("cat")
        start().serve_cold(FIRST, mm_features=[image("dog", cat.identifier)])
        assert start().serve_cold(FIRST, mm_features=[cat]) == 0
        assert start().serve_cold(FIRST, mm_features=[image("cat", "uuid")]) == HIT

    def test_a_trusted_identifier_needs_no_content(self, start):
        items = [image(None, "uuid")]
        for options, hit in [({}, 0), ({"trusted_media_ids": True}, HIT)]:
            start(**options).serve_cold(FIRST, mm_features=items)
            assert start(**options).serve_cold(FIRST, mm_features=items) == hit

    @pytest.mark.parametrize("earlier", ["dog", None])
    def test_an_identifier_with_two_contents_bypasses(self, start, earlier):
        engine, cat = start(), [image("cat", "uuid")]
        engine.serve(FIRST, mm_features=[image(earlier, "uuid")])
        engine.serve(FIRST + NEXT_TURN, mm_features=cat)
        assert start().serve_cold(FIRST, mm_features=cat) == 0

    def test_a_later_piece_of_a_stream_stops_the_saves_of_its_identifier(self, start):
        engine, cat = start(), [image("cat", "uuid")]
        stream = engine.add(tokens(20, "stream"), resumable=True)
        stream.mm_features = [image("dog", "uuid")]
        engine.serve(FIRST, mm_features=cat)
        assert start().serve_cold(FIRST, mm_features=cat) == 0

    def test_a_forgotten_identifier_has_no_pages_left(self, start, monkeypatch):
        monkeypatch.setattr(media, "_IDENTIFIERS_MAX", 2)
        engine = start()
        for content in ("dog", "a", "b"):
            engine.serve(FIRST, mm_features=[image(content, content)])
        assert engine.serve(FIRST, mm_features=[image("cat", "dog")]) == 0
