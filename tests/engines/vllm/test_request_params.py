"""`kv_transfer_params["kvorum"]` and traces in real engines, in both formats."""

import contextlib
from types import SimpleNamespace

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from vllm.lora.request import LoRARequest

from kvorum.client import prompts
from kvorum.client.engines.shared import request_pins
from kvorum.client.lowlevel import access
from kvorum.core.keys import KnownKeys
from tests.engines.vllm.engine import metric, sampling, start
from tests.engines.vllm.models import FAMILIES, save_adapter, save_family, tokens
from tests.engines.vllm.test_models import audio, listener
from tests.integration.support.settling import eventually

__all__ = ["listener"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@contextlib.contextmanager
def accepting(model, cluster, stored_format="auto", **arguments):
    with (
        pytest.MonkeyPatch.context() as patch,
        start(
            model, cluster, {"request_params": True, "format": stored_format}, **arguments
        ) as engine,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        patch.setattr(request_pins, "_STORED_WAIT_S", 600.0)
        engine.store, engine.pins = store, prompts.PinnedPrefixes(store, engine.client)
        yield engine


def send(engine, prompt, params, lora=None, **fields):
    engine.forget()
    options = sampling(extra_args={"kv_transfer_params": {"kvorum": params}})
    request = {"prompt_token_ids": prompt, **fields}
    (output,) = engine.llm.generate(request, options, lora_request=lora, use_tqdm=False)
    engine.settle()
    return output


def pinned_keys(engine):
    def find():
        pins = engine.pins.read()
        return len(pins) == 1 and next((y.keys for x, y in pins.items() if "request/" in x), None)

    keys = eventually(find, "one pin")
    assert all(stat.pinned for stat in engine.pins.chains.stat(keys))
    return keys


class TestFamilies:
    @pytest.fixture(
        scope="class",
        params=[pytest.param("llama", marks=pytest.mark.smoke), "gemma3_text", "qwen3_next"],
    )
    def engine(self, request, cluster, tmp_path_factory):
        model = save_family(tmp_path_factory.mktemp("model"), request.param, seed=32)
        with accepting(model, cluster, **FAMILIES[request.param].arguments) as running:
            yield running

    def test_the_pinned_blocks_alone_restore_the_prefix_until_it_expires(self, engine):
        system, salt = tokens(600, "system"), {"cache_salt": "team"}
        first = system + tokens(500, "first")
        send(engine, first, {"pin_tokens": 600, "name": "system", "ttl_s": 600}, **salt)
        keys = pinned_keys(engine)
        extras = engine.scheduler.lookups.keys.extras(
            SimpleNamespace(
                prompt_embeds=None, resumable=False, mm_features=[], lora_request=None, **salt
            )
        )
        saved = engine.scheduler.finder.block_keys().saved(first, extras)
        others = [key for key in saved if key not in keys]
        known = KnownKeys((*keys, *others), engine.pins.chains.block_tokens)
        assert engine.client.run(access.delete(engine.client, known, len(keys))) > 0
        assert engine.generate(system + tokens(500, "second"), **salt).cached_tokens == 512
        send(engine, first, {"pin_tokens": 600, "name": "system", "ttl_s": 0.01}, **salt)
        eventually(lambda: not engine.pins.read(), "the expiry")
        assert not any(stat.pinned for stat in engine.pins.chains.stat(keys))

    @pytest.mark.parametrize("params", [{"save": False}, {"user": ["ann"]}])
    def test_an_unsaved_or_invalid_request_stores_nothing(self, engine, params):
        prompt, before = tokens(600, str(params)), metric("kvorum_client_unsaved_tokens_total")
        report = send(engine, prompt, params).kv_transfer_params
        assert ("$.user" in str(report)) == ("user" in params)
        assert metric("kvorum_client_unsaved_tokens_total") == before
        assert engine.generate(prompt).cached_tokens == 0
        assert send(engine, prompt, params).num_cached_tokens == 512

    def test_a_deleted_users_blocks_and_pins_are_gone(self, engine):
        chats = {user: tokens(550, "shared") + tokens(250, user) for user in ("ann", "bob")}
        shared = {"shared_tokens": 550}
        send(engine, chats["ann"], {"user": "ann", "conversation": 1, "ttl_s": 600} | shared)
        send(engine, chats["bob"], {"user": "bob", "conversation": "b"})
        index = prompts.ConversationIndex(engine.pins)
        listed = [eventually(lambda x=user: index.conversations(x), "a label") for user in chats]
        assert [(one.id, one.tokens) for (one,) in listed] == [("1", 806), ("b", 806)]
        pinned_keys(engine)
        assert prompts.delete_user(engine.store, "ann") > 0
        assert engine.pins.read() == {}
        assert [engine.generate(chat).cached_tokens for chat in chats.values()] == [512, 768]

    def test_transfers_are_spans_of_the_requests_trace(self, engine, monkeypatch):
        provider, exporter = TracerProvider(), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
        monkeypatch.setattr(engine.scheduler.tracer, "is_enabled", True)
        for number in (1, 2):
            engine.forget()
            headers = {"traceparent": f"00-{number:032x}-{7:016x}-01"}
            request = {"prompt_token_ids": tokens(600, "traced")}
            engine.llm.llm_engine.add_request("r", request, sampling(), trace_headers=headers)
            engine.settle()
        spans = [span for span in exporter.get_finished_spans() if span.name.startswith("kvorum.")]
        assert {(span.context.trace_id, span.parent.span_id, span.name) for span in spans} == {
            (1, 7, "kvorum.lookup"),
            (1, 7, "kvorum.save"),
            (2, 7, "kvorum.lookup"),
            (2, 7, "kvorum.load"),
        }
        monkeypatch.setenv("TRACEPARENT", headers["traceparent"])  # as in an engine's process
        engine.generate(tokens(100, "no header"))
        assert exporter.get_finished_spans()[-1].parent is None
        names = {name for span in spans for name in span.attributes}
        assert names == {"gen_ai.request.id", "kvorum.hit_tokens", "kvorum.bytes", "kvorum.ok"}


def test_pins_are_ignored_by_default(cluster, tmp_path):
    with start(save_family(tmp_path, "llama", seed=33), cluster) as engine:
        output = send(engine, tokens(300, "off"), {"ttl_s": 600, "save": False})
        assert "request_params is off" in output.kv_transfer_params["kvorum"]["error"]
        assert engine.generate(tokens(300, "off")).cached_tokens == 0
        send(engine, tokens(300, "off"), {"ttl_s": 600})
        assert engine.generate(tokens(300, "off")).cached_tokens == 256
        assert not any(stat.pinned for stat in engine.client.stat(tokens(300, "off")))


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_a_prompt_with_an_adapter_is_pinned(cluster, tmp_path, stored_format):
    model = save_family(tmp_path / "model", "llama", seed=34)
    with accepting(model, cluster, stored_format, enable_lora=True, dtype="bfloat16") as engine:
        lora = LoRARequest("sql", 1, save_adapter(tmp_path / "adapter", 0))
        send(engine, tokens(300, "lora"), {"name": "a"}, lora)
        assert len(pinned_keys(engine)) == 2


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_a_prompt_with_media_is_pinned(cluster, listener, stored_format):
    model, prompt = listener
    with accepting(model, cluster, stored_format, skip_tokenizer_init=False) as engine:
        send(engine, [300, *prompt], {"name": "a"}, **audio(3))
        assert len(pinned_keys(engine)) == 3


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_caps_have_the_same_effect_in_both_formats(cluster, tmp_path, family):
    model = save_family(tmp_path, family, seed=35)
    with start(model, cluster, **FAMILIES[family].arguments) as engine:
        prompt = tokens(900, "caps")

        def cached_tokens(**params):
            engine.forget()
            options = sampling(extra_args={"kv_transfer_params": params})
            (output,) = engine.llm.generate({"prompt_token_ids": prompt}, options, use_tqdm=False)
            engine.settle()
            return output.num_cached_tokens

        assert cached_tokens(max_offload_tokens="600") == 0
        assert cached_tokens(max_offload_tokens=600) == 0
        assert cached_tokens(kv_load_tiers=[], max_offload_tokens=0) == 0
        assert cached_tokens() == 512
        assert cached_tokens(max_load_tokens=512) == 512
        assert cached_tokens() == 896


@pytest.mark.parametrize(
    ("family", "stored_format"), [("llama", "blocks"), ("gemma3_text", "rows")]
)
def test_a_user_and_a_salt_are_erased_without_any_option(cluster, tmp_path, family, stored_format):
    model, system = save_family(tmp_path, family, seed=36), tokens(512, "system")
    ann, bob = (system + tokens(300, user) for user in ("ann", "bob"))
    with (
        start(model, cluster, {"format": stored_format}, **FAMILIES[family].arguments) as engine,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):

        def cached(prompt, **fields):
            return send(engine, prompt, {"save": False}, **fields).num_cached_tokens

        send(engine, ann, {"user": f"ann-{stored_format}", "shared_tokens": 512})
        send(engine, bob, {"user": f"bob-{stored_format}"})
        send(engine, bob, {}, cache_salt=stored_format)
        assert [cached(ann), cached(bob), cached(bob, cache_salt=stored_format)] == [768] * 3
        assert prompts.delete_user(store, f"ann-{stored_format}") > 0
        assert prompts.delete_salt(store, stored_format) > 0
        assert [cached(ann), cached(bob), cached(bob, cache_salt=stored_format)] == [512, 768, 0]


@pytest.mark.parametrize(
    ("family", "stored_format"), [("llama", "blocks"), ("gemma3_text", "rows")]
)
def test_an_erased_system_prompt_is_stored_again_from_vllms_own_cache(
    cluster, tmp_path, family, stored_format
):
    model, system = save_family(tmp_path, family, seed=37), tokens(256, "system")
    with (
        start(model, cluster, {"format": stored_format}, **FAMILIES[family].arguments) as engine,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):

        def chat(user):
            return system + tokens(300, user)

        def send_warm(user):
            params = {"kvorum": {"user": f"{user}-{stored_format}"}}
            engine.submit(chat(user), extra_args={"kv_transfer_params": params})
            engine.settle()

        send_warm("ann")
        send_warm("bob")
        assert prompts.delete_user(store, f"ann-{stored_format}") > 0
        request = {"prompt_token_ids": chat("carl")}
        (output,) = engine.llm.generate(request, sampling(), use_tqdm=False)
        engine.settle()
        assert output.num_cached_tokens == 256
        cached = [send(engine, chat(x), {"save": False}).num_cached_tokens for x in ("ann", "bob")]
        assert cached == [256, 512]
