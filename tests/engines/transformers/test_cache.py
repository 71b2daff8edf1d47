"""`KvorumCache` in a plain `model.generate`, checked against the logits of a call without it."""

import copy
import gc
import os
import pickle
import subprocess
import sys
import uuid
import weakref
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from kvorum.client import Client, ClientMetrics
from kvorum.client.engines.transformers import GeneratorSettings, KvorumCache, fingerprint_of
from kvorum.client.engines.transformers.kv_cache import cache_argument
from kvorum.core.errors import InvalidArgumentError, KvorumError
from tests.engines.transformers.tiny import (
    BLOCK_TOKENS,
    Capture,
    generator_of,
    make_model,
    make_prompt,
    reused,
    torch,
    transformers,
)
from tests.integration.support.usage import admin_token, billed, flush, with_admin

pytestmark = [pytest.mark.engine, pytest.mark.slow]

ALWAYS_FETCH = GeneratorSettings(lookup_budget_s=10.0, fetch_min_s=5.0, break_even=False)
PROMPT = make_prompt(40)[None]


def generate(model, cache, ids=PROMPT, **options):
    """Return the sequences, and the logits of every step."""
    capture = Capture()
    options = {"max_new_tokens": 3, "logits_processor": [capture], **options}
    if ids is not None:
        options = {"input_ids": ids, "attention_mask": torch.ones_like(ids), **options}
    if cache is not None:
        options[cache_argument(model)] = cache
    return model.generate(**options), capture.steps


class Worker:
    """A model with a namespace of its own."""

    def __init__(self, model, open_client, settings=ALWAYS_FETCH):
        self.model, self.settings = model, settings
        self.client = open_client(fingerprint_of(model, block_tokens=BLOCK_TOKENS))

    def cache(self, **options):
        return KvorumCache(self.model, self.client, settings=self.settings, **options)

    def restored(self, ids=PROMPT, *, cache=None, **options):
        """Generate, compare with a call without the cache, and return the restored token count."""
        cache = self.cache() if cache is None else cache
        actual = generate(self.model, cache, ids, **options)
        assert cache.flush()
        expected = generate(self.model, None, ids, **options)
        torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)
        return cache.cached_tokens


@pytest.fixture
def worker(open_client):
    return Worker(make_model(), open_client)


def test_reset_does_not_change_blocks_queued_for_storing(worker, monkeypatch):
    # As in transformers 4.56.
    layer = transformers.cache_utils.DynamicLayer
    monkeypatch.setattr(layer, "reset", lambda self: (self.keys.zero_(), self.values.zero_()))
    cache = worker.cache()
    jobs = []
    with monkeypatch.context() as patch:
        patch.setattr(cache._connector.queue, "submit", lambda job: jobs.append(job) or job.blocks)
        generate(worker.model, cache, max_new_tokens=1)
    cache.reset()
    assert all(job.run() for job in jobs)
    assert worker.restored() > 0


@pytest.mark.smoke
def test_the_longest_stored_prefix_is_restored(worker):
    longer = torch.cat([PROMPT, make_prompt(24, seed=2)[None]], dim=1)
    forked = torch.cat([PROMPT[:, :20], make_prompt(30, seed=3)[None]], dim=1)
    prompts = (PROMPT, PROMPT, longer, longer, forked, PROMPT[:, :5])
    assert [worker.restored(ids) for ids in prompts] == [0, 32, 32, 63, 16, 0]
    assert (worker.cache().store_stats.queued, worker.cache().bypassed) == (6, {})


def test_blocks_are_shared_with_a_generator(worker):
    other = make_prompt(50, seed=2)
    worker.restored()
    with generator_of(worker.model, worker.client) as generator:
        assert [reused(generator), reused(generator, other)] == [32, 0]
    assert worker.restored(other[None]) == 48


def test_only_equal_cache_salts_share_blocks(worker):
    salts = (None, "a", "b", "a")
    assert [worker.restored(cache=worker.cache(cache_salt=s)) for s in salts] == [0, 0, 0, 32]


def test_a_second_turn_continues_the_cache(worker):
    worker.restored()
    cache = worker.cache()
    answer, _ = generate(worker.model, cache)
    assert worker.restored(torch.cat([answer, PROMPT[:, :9]], dim=1), cache=cache) == 32


@pytest.mark.parametrize("length", [20, 42, 43, 60])  # the cache holds 42 tokens
def test_a_used_cache_refuses_another_prompt(worker, length):
    cache, other = worker.cache(), make_prompt(length, seed=2)[None]
    generate(worker.model, cache)
    with pytest.raises(InvalidArgumentError, match="does not continue the 42 tokens"):
        generate(worker.model, cache, other)
    assert worker.restored(other) == 0


def test_a_used_cache_refuses_a_continuation_in_chunks(worker):
    cache = worker.cache()
    generate(worker.model, cache, PROMPT[:, :2], max_new_tokens=1)
    chunk = {cache_argument(worker.model): cache, "cache_position": torch.arange(2, 42)}
    with pytest.raises(InvalidArgumentError, match="does not continue the 2 tokens"):
        worker.model.prepare_inputs_for_generation(PROMPT, **chunk)


def test_misuse_is_a_typed_error(worker, open_client):
    other = Worker(make_model(seed=8), open_client)
    worker.restored()
    with pytest.raises(InvalidArgumentError, match="another model"):
        generate(worker.model, other.cache())
    with pytest.raises(InvalidArgumentError, match="prefill_chunk_size"):
        generate(worker.model, worker.cache(), prefill_chunk_size=8)
    with pytest.raises(InvalidArgumentError, match="use_cache"):
        generate(worker.model, worker.cache(), use_cache=False)
    with pytest.raises(InvalidArgumentError, match="cannot be copied"):
        copy.deepcopy(worker.cache())
    with pytest.raises(InvalidArgumentError, match="zone is given together with a client"):
        worker.cache(zone="a")
    with pytest.raises(KvorumError, match="zoen"):
        KvorumCache(worker.model, "127.0.0.1:1", zoen="a")


PADDED = torch.ones_like(PROMPT).index_fill(1, torch.tensor([0, 1]), 0)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"ids": torch.cat([PROMPT, PROMPT.flip(1)])}, "several sequences"),
        ({"num_beams": 3, "max_new_tokens": 8}, "beams"),
        ({"attention_mask": PADDED}, "attention_mask"),
        ({"position_ids": torch.arange(40)[None] * 2, "max_new_tokens": 1}, "position_ids"),
        ({"logits_to_keep": 0}, "logits of every token"),
    ],
)
def test_unsupported_requests_neither_store_nor_restore(worker, options, reason):
    hits = [worker.restored(**options), worker.restored(), worker.restored(**options)]
    assert hits == [0, 0, 0]
    ((text, count),) = worker.cache().bypassed.items()
    assert (reason in text, count) == (True, 2)


def test_hidden_states_cover_the_whole_prompt(worker):
    worker.restored()
    options = {"output_hidden_states": True, "return_dict_in_generate": True}
    output, _ = generate(worker.model, worker.cache(), **options)
    assert output.hidden_states[0][0].shape[1] == 40


def test_input_embeddings_bypass_the_cache(worker):
    embedded = worker.model.get_input_embeddings()(PROMPT.flip(1))
    assert worker.restored(None, inputs_embeds=embedded) == 0
    assert worker.restored(inputs_embeds=embedded) == 0
    assert worker.restored() == 0


@pytest.mark.parametrize("draft", ["model", "lookup"])
def test_assisted_decoding_restores_only_the_prompt(worker, draft):
    ids = PROMPT[:, :10].repeat(1, 4)[:, :31]
    assistant = {"assistant_model": make_model()}
    options = assistant if draft == "model" else {"prompt_lookup_num_tokens": 5, "eos_token_id": 0}
    expected, _ = generate(worker.model, None, ids, max_new_tokens=20, **options)
    worker.restored(expected)  # stores blocks that extend into the draft tokens
    cache = worker.cache()
    actual, _ = generate(worker.model, cache, ids, max_new_tokens=20, **options)
    assert (actual.tolist(), cache.cached_tokens) == (expected.tolist(), 16)


@pytest.mark.parametrize("kind", ["mistral", "gemma3_text"])
@pytest.mark.parametrize(("length", "expected"), [(44, 32), (48, 47), (49, 0)])
def test_sliding_window_model_restores_only_prompts_within_the_window(
    open_client, kind, length, expected
):
    worker = Worker(make_model(kind=kind, sliding_window=48, head_dim=16), open_client)
    hits = [worker.restored(make_prompt(length)[None], max_new_tokens=8) for _ in range(2)]
    assert hits == [0, expected]


@pytest.mark.parametrize("kind", ["gpt2", "qwen3", "phi3"])
def test_other_architectures_restore_the_prefix(open_client, kind):
    worker = Worker(make_model(kind=kind, num_key_value_heads=4), open_client)
    assert [worker.restored(), worker.restored()] == [0, 32]


def test_image_inputs_bypass_the_cache(open_client):
    pytest.importorskip("transformers", minversion="5", reason="Qwen2-VL always bypasses before")
    rope = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 3, 3]}
    text = make_model(kind="qwen2").config.to_dict() | {"rope_parameters": rope}
    del text["model_type"]
    vision = {"depth": 1, "embed_dim": 16, "hidden_size": 64, "num_heads": 2, "patch_size": 2}
    config = transformers.Qwen2VLConfig(text_config=text, vision_config=vision, image_token_id=9)
    worker = Worker(transformers.Qwen2VLForConditionalGeneration(config).eval(), open_client)
    worker.restored()
    ids = torch.tensor([[1] + [9] * 16 + [2] * 23])
    image = {"mm_token_type_ids": (ids == 9).int(), "image_grid_thw": torch.tensor([[1, 8, 8]])}
    for pixels in torch.randn(2, 64, 24):
        assert worker.restored(ids, pixel_values=pixels, **image) == 0
    assert worker.restored(mm_token_type_ids=torch.zeros_like(PROMPT)) == 32


def test_each_adapter_has_its_own_blocks(open_client):
    from tests.engines.transformers.test_adapters import adapted  # noqa: PLC0415  # needs peft

    worker = Worker(adapted(), open_client)
    assert [worker.restored(), worker.restored()] == [0, 32]
    assert worker.restored(adapter_names=["two"]) == 0
    cache = worker.cache()
    worker.model.set_adapter("two")  # after the cache was created
    assert [worker.restored(cache=cache), worker.restored()] == [0, 32]
    with worker.model.disable_adapter():
        assert [worker.restored(), worker.restored()] == [0, 32]


def test_weights_that_change_during_the_prefill_store_nothing(worker, monkeypatch):
    def update(*arguments, **options):
        weight.mul_(2)
        return transformers.DynamicCache.update(cache, *arguments, **options)

    cache, weight = worker.cache(), worker.model.model.layers[1].self_attn.k_proj.weight
    monkeypatch.setattr(cache, "update", update)
    generate(worker.model, cache)
    assert cache.store_stats.queued == 0
    assert list(cache.bypassed) == ["the weights changed since the model was connected"]


def test_a_direct_forward_pass_neither_stores_nor_restores(worker):
    worker.restored()
    for ids in (PROMPT, PROMPT.flip(1)):
        cache = worker.cache()
        worker.model(input_ids=ids, logits_to_keep=1, **{cache_argument(worker.model): cache})
        assert (cache.cached_tokens, cache.store_stats.queued) == (0, 2)


def test_a_failed_pass_stores_nothing(worker, monkeypatch):
    cache = worker.cache()
    with monkeypatch.context() as patch:
        patch.setattr(type(worker.model.model.layers[1]), "forward", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            generate(worker.model, cache)
    assert worker.restored() == 0


def test_a_connection_is_reused_until_it_is_closed(cluster, monkeypatch):
    def connect(client, *arguments):
        connected.append(client)
        real_connect(client, *arguments)

    connected, real_connect = [], Client.connect
    monkeypatch.setattr(Client, "connect", connect)
    model, ids, hits = make_model(), make_prompt(300)[None], []
    options = {"namespace": uuid.uuid4().hex, "settings": ALWAYS_FETCH}
    for _ in range(2):
        for _ in range(2):
            cache = KvorumCache(model, list(cluster.endpoints), **options)
            generate(model, cache, ids)
            assert cache.flush()
            hits.append(cache.cached_tokens)
        KvorumCache.disconnect(model)
        model.model.norm.weight.data.add_(1)
        options["namespace"] += "-trained"
    assert (hits, len(connected)) == ([0, 256, 0, 256], 2)


def test_the_model_can_still_be_copied_and_released(open_client):
    worker = Worker(make_model(), open_client)
    expected = generate(worker.model, worker.cache())
    for twin in (copy.deepcopy(worker.model), pickle.loads(pickle.dumps(worker.model))):  # noqa: S301
        assert twin.prepare_inputs_for_generation.__wrapped__.__self__ is twin
        torch.testing.assert_close(generate(twin, None), expected)
    assert worker.cache().flush()
    model = weakref.ref(worker.model)
    del worker
    gc.collect()
    assert model() is None


@pytest.mark.timeout(300)
def test_a_program_that_exits_at_once_has_stored_its_blocks(cluster):
    program = """
from tests.engines.transformers.test_cache import *
model, store = make_model(), Client.store
Client.store = lambda *a, **k: (__import__("time").sleep(0.5), store(*a, **k))[1]
cache = KvorumCache(model, settings=ALWAYS_FETCH)
generate(model, cache, make_prompt(300, seed=11)[None], max_new_tokens=1)
print(cache.cached_tokens)
"""
    printed = [
        subprocess.check_output(
            [sys.executable, "-c", program],
            env=os.environ | {"KVORUM_ENDPOINTS": ",".join(cluster.endpoints)},
            cwd=Path(__file__).parents[3],
        )
        for _ in range(2)
    ]
    assert printed == [b"0\n", b"256\n"]


@pytest.mark.parametrize("wrapped", [False, True])
def test_metrics_count_served_cached_and_skipped_tokens(cluster, open_client, wrapped):
    settings = GeneratorSettings(lookup_budget_s=10.0, fetch_min_s=5.0)
    worker, registry = Worker(make_model(), open_client, settings), CollectorRegistry()
    ClientMetrics(registry).track(worker.client)
    scope = {"tenant": "default", "namespace": worker.client.namespace}
    with_admin(
        cluster.endpoints,
        admin_token(cluster),
        lambda admin: admin.billing.add_hot_prefix("head", PROMPT[0, :16], **scope),
    )
    with generator_of(worker.model, worker.client, break_even=True) as generator:
        user = generator if wrapped else worker.cache()

        def request(ids):
            if wrapped:
                return reused(generator, ids, max_new_tokens=3)
            return worker.restored(ids)

        assert [request(PROMPT), request(PROMPT)] == [0, 32]
        for _ in range(20):
            user._connector.reader.break_even.observe_fetch(32, 1000.0)
        assert request(torch.cat([PROMPT, PROMPT[:, :10]], dim=1)) == 0
        assert (user.store_stats.queued, user.store_stats.already_stored) == (3, 0)
    flush(worker.client)
    assert billed(cluster, worker.client.namespace) == (1, 32, 16, 8)

    def value(name, **labels):
        return registry.get_sample_value(f"kvorum_client_{name}", labels)

    calls = 2 if wrapped else 1  # `reused` also generates without the cache
    assert value("served_tokens_total", kind="prompt") == 130 * calls
    assert value("served_tokens_total", kind="output") == 9 * calls
    assert (value("cached_tokens_total"), value("skipped_fetch_tokens_total")) == (32, 32)
    assert value("time_to_first_token_seconds_count", cache="hit") == 1


def test_an_offloaded_model_shares_with_the_same_model_in_memory(cluster, tmp_path):
    def restored(model, **options):
        cache = KvorumCache(model, cluster.endpoints, settings=ALWAYS_FETCH, **options)
        prompt = make_prompt(300)[None]
        actual = generate(model, cache, prompt)
        assert cache.flush()
        KvorumCache.disconnect(model)
        torch.testing.assert_close(actual, generate(model, None, prompt), rtol=1e-4, atol=1e-5)
        return cache.cached_tokens

    make_model().save_pretrained(tmp_path)
    load = transformers.AutoModelForCausalLM.from_pretrained
    model = load(tmp_path)
    names = ["lm_head", "model.embed_tokens", "model.norm", "model.rotary_emb"]
    places = dict.fromkeys(names, "cpu") | {"model.layers": "disk"}
    offloaded = load(tmp_path, device_map=places, offload_folder=tmp_path / "offload")
    assert offloaded.model.layers[0].mlp.up_proj.weight.is_meta
    assert [restored(model), restored(offloaded)] == [0, 256]
    assert [restored(offloaded, revision="v1"), restored(model, revision="v1")] == [0, 256]
