"""Each state of a PEFT model has keys of its own, checked against uncached logits."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from kvorum.client.engines.transformers import fingerprint_of
from tests.engines.transformers.tiny import make_model, reused

peft = pytest.importorskip("peft")
hotswap = pytest.importorskip("peft.utils.hotswap")
helpers = pytest.importorskip("peft.helpers")

pytestmark = [pytest.mark.engine, pytest.mark.slow]


def lora(**fields):
    targets = ["q_proj", "k_proj", "v_proj", "up_proj"]
    defaults = {"target_modules": targets, "init_lora_weights": False, "task_type": "CAUSAL_LM"}
    return peft.LoraConfig(**defaults | fields)


def adapted(**fields):
    model = peft.get_peft_model(make_model(), lora(**fields), adapter_name="one")
    model.add_adapter("two", lora(**fields))
    return model.eval()


def assert_new_keys(generator, **options):
    assert [reused(generator, **options) for _ in range(2)] == [0, 32]


def test_each_adapter_selection_has_its_own_keys(serve):
    model = adapted()
    generator = serve(model)
    assert_new_keys(generator, adapter_names=["two"])
    assert_new_keys(generator)
    assert_new_keys(generator, adapter_names=["__base__"])
    with model.disable_adapter():
        assert reused(generator) == 32
    model.add_adapter("three", lora(target_modules=["o_proj"]))
    for names in (["two"], ["three"], ["one", "two"]):
        model.base_model.set_adapter(names)
        assert_new_keys(generator)
    model.set_adapter("one")
    assert reused(generator) == 32


@pytest.mark.smoke
@pytest.mark.parametrize("prepared", [False, True])
def test_hot_swapped_adapter_gets_new_keys(serve, tmp_path, prepared):
    model = adapted()
    model.save_pretrained(tmp_path)
    if prepared:
        hotswap.prepare_model_for_compiled_hotswap(model, target_rank=16)
    generator = serve(model)
    assert_new_keys(generator)
    hotswap.hotswap_adapter(model, str(tmp_path / "two"), "one", torch_device="cpu")
    assert_new_keys(generator)


def test_adapter_scale_changes_keys_before_and_after_fingerprinting(serve):
    model = adapted()
    generator = serve(model)
    assert_new_keys(generator)
    with helpers.rescale_adapter_scale(model, 0.5):
        assert_new_keys(generator)
        assert reused(serve(model)) == 32
    assert reused(generator) == 32


def test_merging_an_adapter_changes_keys(serve):
    model = adapted()
    generator = serve(model)
    assert_new_keys(generator)
    model.merge_adapter()
    assert reused(generator) == 0
    merged = serve(model)
    assert_new_keys(merged)
    with model.disable_adapter():
        assert reused(merged) == 0
    assert_new_keys(serve(model.merge_and_unload()))


@pytest.mark.parametrize(
    ("config", "weight"),
    [
        (lora(use_dora=True), "magnitude"),
        (lora(target_modules=["embed_tokens"]), "lora_embedding_A"),
        (lora(modules_to_save=["input_layernorm"]), "modules_to_save"),
        (lora(trainable_token_indices=[1, 2]), "trainable_tokens_delta"),
        (peft.IA3Config(task_type="CAUSAL_LM"), "ia3_l"),
        (peft.VeraConfig(task_type="CAUSAL_LM", init_weights=False, r=4), "vera_lambda_b"),
        (peft.LNTuningConfig(task_type="CAUSAL_LM"), "ln_tuning_layers"),
    ],
)
@pytest.mark.filterwarnings("ignore:Unsupported layer type")
def test_every_kind_of_adapter_weight_changes_keys(serve, config, weight):
    model = peft.get_peft_model(make_model(), config).eval()
    generator = serve(model)
    assert generator.key_extras().adapter is None
    assert_new_keys(generator)
    next(value for name, value in model.named_parameters() if weight in name).data.mul_(2)
    assert_new_keys(generator)


def test_adapter_added_through_transformers_changes_keys(serve):
    model = make_model()
    generator = serve(model)
    assert_new_keys(generator)
    model.add_adapter(lora())
    assert_new_keys(generator)
    model.disable_adapters()
    assert reused(generator) == 32


def test_activated_lora_bypasses_the_cache(serve):
    generator = serve(adapted(alora_invocation_tokens=[3, 4]))
    assert generator.generate(list(range(40)), max_new_tokens=1).prefix is None


@pytest.mark.timeout(300)
def test_identity_does_not_depend_on_the_process():
    program = """
from kvorum.client.engines.transformers.guard import ModelGuard
from kvorum.client.engines.transformers import fingerprint_of
from tests.engines.transformers.test_adapters import adapted
model = adapted()
model.config.rms_norm_eps = 0.1
fingerprint = fingerprint_of(model)
print(fingerprint, ModelGuard(model, fingerprint, verify_weights=True).variant(1, "two"))
"""
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": seed},
            cwd=Path(__file__).parents[3],
        )
        for seed in "12"
    )
    assert first == second


def test_a_namespace_with_the_seed_dependent_adapter_identity_still_opens(open_client):
    class Unsorted(set):
        def __repr__(self):
            return "{" + ", ".join(map(repr, sorted(self, reverse=True))) + "}"

    model = adapted()
    for config in model.peft_config.values():
        config.target_modules = Unsorted(config.target_modules)
    fingerprint, tokens = fingerprint_of(model), list(range(3, 140))
    assert fingerprint.alias() != fingerprint
    kv = np.ones(
        (fingerprint.layers, 2, fingerprint.kv_heads, 128, fingerprint.head_size), np.float32
    )
    assert open_client(fingerprint.alias(), namespace="seeded").store(tokens, kv)
    client = open_client(fingerprint, namespace="seeded")
    assert np.array_equal(client.fetch(client.lookup(tokens)).kv, kv)
