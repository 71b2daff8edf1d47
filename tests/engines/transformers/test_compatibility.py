"""Namespaces and blocks of the previous release stay usable; digests come from commit e729f89."""

import pytest

from tests.engines.transformers.tiny import (
    generator_of,
    make_model,
    make_prompt,
    prefill,
    transformers,
    with_fixed_weights,
)

# isort: split
from kvorum.client.engines.transformers import fingerprint_of, kv_cache

pytestmark = [pytest.mark.engine, pytest.mark.slow]

HUB_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def build(kind):
    if kind == "hub":
        return transformers.AutoModelForCausalLM.from_pretrained(HUB_MODEL, dtype="float32")
    if kind != "lora":
        return with_fixed_weights(make_model(kind=kind))
    peft = pytest.importorskip("peft")
    if peft.__version__ != "0.22.0":
        pytest.skip("the recorded fingerprint includes the PEFT version, 0.22.0")
    config = peft.LoraConfig(target_modules=["v_proj"], task_type="CAUSAL_LM")
    return with_fixed_weights(peft.get_peft_model(make_model(), config).eval())


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("kind", "digest"),
    [
        ("llama", "d2a6e3a4f79558bfc81fedcf47b1ead7"),
        ("qwen2", "c7c4ae1f82f408ff8becbabd7de806ac"),
        ("lora", "3a6bfd61eb48b33208c38847f1a3673f"),
        pytest.param("hub", "3f90ee1d73c3ccd1f55c6f8b7cb9ff76", marks=pytest.mark.slow),
    ],
)
def test_fingerprint_is_unchanged_and_blocks_of_a_known_configuration_hit(
    open_client, kind, digest
):
    model, tokens = build(kind), make_prompt(40)
    fingerprint = fingerprint_of(model, block_tokens=16)
    assert fingerprint.digest().hex()[:32] == digest
    client, layers = open_client(fingerprint), kv_cache.layers_of(prefill(model, tokens))
    client.store(tokens[:32], kv_cache.copy_out(layers, kv_cache.CacheShape.probe(model), 0, 32))
    with generator_of(model, client) as generator:
        # The configuration of a Hub repository can change, so it is unknown for such blocks.
        expected = 0 if kind == "hub" else 32
        assert generator.generate(tokens, max_new_tokens=1).cached_tokens == expected


def test_overridden_or_cast_hub_model_has_other_keys(serve):
    load = transformers.AutoModelForCausalLM.from_pretrained
    models = load(HUB_MODEL), load(HUB_MODEL, rms_norm_eps=1e-6), load(HUB_MODEL).bfloat16()
    variants = {serve(model).key_extras().adapter for model in models}
    assert len(variants - {None}) == 3
    assert serve(load(HUB_MODEL)).key_extras().adapter in variants
