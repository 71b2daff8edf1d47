"""The option `shared_contexts`, in both formats. Each engine checks all KV that it loads."""

import itertools
import threading

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import KeyExtras, prompts
from kvorum.client.engines.shared import request_contexts
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.request_contexts import RequestContexts
from kvorum.client.prompts import contexts
from tests.integration.support.settling import eventually
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fakes import image, lora

SYSTEM = tokens(530, "system")
PINNED = 512
KINDS = ["blocks", "windows"]
on_blocks = pytest.mark.parametrize("start", ["blocks"], indirect=True)
_questions = itertools.count()


@pytest.fixture(autouse=True)
def short_gap(monkeypatch):
    monkeypatch.setattr(RequestContexts, "_sync_gap_s", 0.02)


@pytest.fixture(params=KINDS)
def start(request, shared_cluster):
    endpoints = shared_cluster.endpoints
    with fleets.engines(request.param, endpoints, shared_contexts=True) as start:
        yield start


def chat(system=SYSTEM):
    return system + tokens(20, next(_questions))


def ask(engine, count=10, system=SYSTEM, **fields):
    """Serve similar requests, and wait until the engine has observed them."""
    for _ in range(count):
        engine.serve_cold(chat(system), **fields)
    engine.side.actions.contexts._observer.submit(lambda: None).result()


def registry(engine):
    """Return the registry after a sync."""
    shared = engine.side.actions.contexts
    shared.sync()
    return shared._pins.read()


def pinned_context(engine):
    (pin,) = eventually(lambda: registry(engine), "a context").values()
    chains = engine.side.actions.contexts._pins.chains
    eventually(lambda: all(x.pinned and not x.single_copy for x in chains.stat(pin.keys)))
    return pin


def test_the_tenth_similar_request_pins_all_that_a_hit_needs(start):
    engine = start()
    ask(engine, 9)
    assert registry(engine) == {}
    ask(engine, 1)
    keys, chains = pinned_context(engine).keys, engine.side.actions.contexts._pins.chains
    others = set(engine.side.finder.block_keys().saved(SYSTEM, KeyExtras())) - set(keys)
    slots = dict(zip([*keys, *others], chains.slots([*keys, *others]), strict=True))
    chains.delete_blocks({key: slots[key] for key in others}, set())
    assert engine.serve_cold(chat()) >= PINNED


def test_a_context_is_pinned_once_its_late_saves_have_ended(start):
    reader = start()
    reader.side.save_policy.is_enabled = False
    ask(reader)
    assert registry(reader) == {}
    writer = start(shared_contexts=False)
    for _ in range(2):
        writer.serve_cold(chat())
    pinned_context(reader)


@on_blocks
def test_a_context_that_is_never_stored_is_given_up(start, monkeypatch, caplog):
    monkeypatch.setattr(request_contexts, "_STORED_WAIT_S", 0.0)
    engine = start()
    engine.side.save_policy.is_enabled = False
    ask(engine)
    assert registry(engine) == engine.side.actions.contexts._candidates == {}
    assert "did not pin a shared context: it is not stored" in caplog.text


@on_blocks
def test_another_engines_request_renews_a_context(start):
    first, other = start(), start()
    ask(first)
    pinned_context(first)
    registry(other)
    ask(other, 1, tokens(530, "other"))
    assert not other.side.actions.contexts._used_at
    ask(other, 1)
    assert other.side.actions.contexts._used_at.keys() == registry(other).keys()


@on_blocks
def test_salts_stay_apart(start):
    engine = start()
    ask(engine, 5, cache_salt="b")
    ask(engine, 5, cache_salt="a")
    assert registry(engine) == {}
    ask(engine, 5, cache_salt="a")
    salted = engine.side.finder.block_keys().saved(SYSTEM, KeyExtras(digest("a")))
    assert set(pinned_context(engine).keys) <= set(salted)


@pytest.mark.parametrize("start", ["windows"], indirect=True)
def test_adapters_stay_apart(start):
    engine = start()
    ask(engine, 5)
    ask(engine, 5, lora_request=lora())
    assert registry(engine) == {}
    ask(engine, 5, lora_request=lora())
    adapted = engine.side.finder.block_keys().saved(SYSTEM, KeyExtras(adapter="first"))
    assert set(pinned_context(engine).keys) <= set(adapted)


@on_blocks
@pytest.mark.parametrize("params", [{"kvorum": {"save": False}}, {"mrope_position_delta": 1}])
def test_requests_that_are_not_saved_pin_nothing(start, params):
    engine = start(request_params=True)
    ask(engine, 1)
    ask(engine, kv_transfer_params=params)
    assert registry(engine) == {}


@on_blocks
def test_a_context_beyond_pin_bytes_max_is_refused(start, caplog):
    engine = start(pin_bytes_max=1024)
    ask(engine)
    assert registry(engine) == {}
    assert "did not pin a shared context: requests would pin" in caplog.text


@on_blocks
def test_a_context_makes_way_for_the_pin_of_a_request_unless_that_cannot_fit(start, caplog):
    engine = start(request_params=True, pin_bytes_max="40KiB")  # five blocks
    ask(engine)
    keys, pins = pinned_context(engine).keys, engine.side.actions.contexts._pins
    engine.serve_cold(tokens(800, "long"), kv_transfer_params={"kvorum": {"name": "a"}})
    eventually(lambda: "pin or unpin failed: requests would pin" in caplog.text, "the refusal")
    assert pinned_context(engine).keys == keys
    engine.serve_cold(tokens(300, "marked"), kv_transfer_params={"kvorum": {"name": "a"}})
    eventually(pins.names, holds=lambda names: [name[:8] for name in names] == ["request/"])
    eventually(lambda: not any(stat.pinned for stat in pins.chains.stat(keys)), "the release")


@on_blocks
def test_one_users_conversation_or_questions_are_no_context(start):
    engine, conversation = start(request_params=True), SYSTEM
    for turn in range(12):
        conversation = conversation + tokens(20, f"turn {turn}")
        engine.serve_cold(conversation)
    ask(engine, 12, tokens(530, "letter"), kv_transfer_params={"kvorum": {"user": "ann"}})
    assert registry(engine) == {}


@on_blocks
def test_a_context_ends_where_the_saves_of_its_requests_do(start):
    engine = start()
    ask(engine, kv_transfer_params={"max_offload_tokens": 256})
    assert len(pinned_context(engine).keys) == 2


@on_blocks
def test_it_does_not_let_requests_pin(start, caplog):
    engine = start()
    engine.serve_cold(SYSTEM, kv_transfer_params={"kvorum": {"name": "a"}})
    assert "request_params is off" in caplog.text


@on_blocks
def test_a_blocked_observer_delays_no_request_and_its_backlog_is_bounded(start, monkeypatch):
    monkeypatch.setattr(request_contexts, "_BACKLOG_MAX", 2)
    engine, released, threads = start(), threading.Event(), []

    def record(*_):
        threads.append(threading.current_thread())
        released.wait(60)

    monkeypatch.setattr(engine.side.actions.contexts, "_record", record)
    for _ in range(5):
        engine.serve_cold(chat())
    released.set()
    ask(engine, 0)
    assert len(threads) == 2
    assert threading.current_thread() not in threads


@on_blocks
def test_an_unexpected_error_does_not_end_the_thread(start, monkeypatch, caplog):
    engine = start()
    shared = engine.side.actions.contexts
    with monkeypatch.context() as patch:
        patch.setattr(shared, "_pin", lambda *_: 1 / 0)
        ask(engine)
        eventually(lambda: "ZeroDivisionError" in caplog.text, "the failure")
    ask(engine)
    eventually(shared._pins.read, "the thread pins it")


@on_blocks
def test_a_prefix_before_a_shared_image_is_pinned(start):
    engine = start()
    ask(engine, mm_features=[image("cat", offset=540)])
    pinned_context(engine)


@on_blocks
def test_nothing_runs_by_default(start):
    assert start(shared_contexts=None).side.actions is None
    assert start(shared_contexts=None, request_params=True).side.actions.contexts is None


@pytest.mark.slow
def test_an_idle_context_is_released(start, monkeypatch):
    engine = start()
    ask(engine)
    keys, shared = pinned_context(engine).keys, engine.side.actions.contexts
    monkeypatch.setattr(shared, "_settings", contexts.ContextSettings(idle_s=0.01))
    eventually(lambda: not registry(engine), "the release")
    assert not any(stat.pinned for stat in shared._pins.chains.stat(keys))


@pytest.mark.slow
def test_an_engine_serves_and_stops_without_a_cluster():
    with LocalCluster(LocalSettings(zones=1, memory_bytes=32 << 20)) as cluster:
        options = {"shared_contexts": True, "host": None}
        with fleets.engines("blocks", cluster.endpoints, **options) as start:
            engine = start()
            ask(engine, 9)
            cluster.kill_zone("a")
            ask(engine, 1)
            shared = engine.side.actions.contexts
            eventually(lambda: shared._pins.store.failures, "a failed sync")
            assert engine.serve_cold(chat()) == 0
            assert shared._thread.is_alive()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_new_host_has_the_system_prompt_after_the_first_is_lost(kind):
    with (
        LocalCluster(LocalSettings(zones=3, hosts=1, memory_bytes=32 << 20)) as cluster,
        fleets.engines(kind, cluster.endpoints, shared_contexts=True) as start,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        first, rare = start(ranks=2), tokens(530, "rare")
        ask(first, 3, rare)
        ask(first)
        assert first.meta.home.name == "host-0"
        pins = prompts.PinnedPrefixes(store, first.side.client)
        eventually(pins.read, "the engine's own thread pins it")
        pinned_context(first)
        first.close()
        cluster.kill("host-0")
        second = start(ranks=2, host=cluster.add_host())
        assert second.meta.home.name == "host-1"
        assert second.serve_cold(chat()) >= PINNED
        assert second.serve_cold(chat(rare)) == 0
