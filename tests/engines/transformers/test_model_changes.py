"""Every change to the KV changes the keys or bypasses the cache; other changes keep hits."""

import functools
import io
import sys
from types import SimpleNamespace

import pytest

from tests.engines.transformers.tiny import make_model, make_prompt, reused, torch, transformers

# isort: split
from kvorum.client.buffers.weights import fold
from kvorum.client.engines.transformers import fingerprint_of

pytestmark = [pytest.mark.engine, pytest.mark.slow]

REMOTE_CODE = """
from transformers import LlamaForCausalLM

class Scaled(LlamaForCausalLM):
    def __init__(self, config):
        super().__init__(config)
        self.model.layers[0].mlp.act_fn.forward = lambda x: x * {scale}
"""


def mlp(model):
    return model.model.layers[0].mlp


CHANGES = {
    "state dict": lambda m: m.load_state_dict(make_model(seed=8).state_dict()),
    "one element": lambda m: mlp(m).up_proj.weight.data[77, 13].add_(1),
    "permutation": lambda m: (w := mlp(m).up_proj.weight.data).copy_(w.roll(2, 1)),
    "buffer": lambda m: m.model.rotary_emb.inv_freq.data.mul_(2),
    "attribute": lambda m: setattr(m.model.layers[0].self_attn, "scaling", 9.0),
    "module": lambda m: setattr(mlp(m), "act_fn", torch.nn.Tanh()),
    "forward": lambda m: setattr(mlp(m), "forward", lambda x: x),
    "config": lambda m: setattr(m.config, "is_causal", False),
    "hook": lambda m: mlp(m).register_forward_hook(lambda _, __, output: output + 1),
}


@pytest.mark.smoke
@pytest.mark.parametrize("before", ["fingerprint", "generator", "request"])
@pytest.mark.parametrize("change", CHANGES)
def test_changed_model_shares_nothing_with_the_original(serve, change, before):
    original, model = serve(make_model()), make_model()
    reused(original)
    if before == "fingerprint":
        CHANGES[change](model)
    fingerprint = fingerprint_of(model, block_tokens=16)
    if before == "generator":
        CHANGES[change](model)
    changed = serve(model, fingerprint)
    if before == "request":
        CHANGES[change](model)
    assert reused(changed, make_prompt(60)) == 0
    assert reused(original, make_prompt(60)) == 32


@pytest.mark.smoke
@pytest.mark.parametrize("before", ["generator", "request"])
def test_a_patched_class_shares_nothing_with_the_original(serve, monkeypatch, before):
    model = make_model()
    generator = serve(model)
    reused(generator)
    monkeypatch.setattr(type(mlp(model)), "forward", lambda _, x: x)
    assert reused(serve(model) if before == "generator" else generator, make_prompt(60)) == 0


class Scaled(torch.nn.Module):
    def __init__(self, holder, read):
        super().__init__()
        self._holder, self._read = holder, read

    def forward(self, x):
        return x * self._read(self._holder)


SETTINGS = {}


def scale_in_a_closure(layer, scale):
    original = layer.forward
    layer.forward = functools.wraps(original)(lambda x: original(x) * scale)


def scale_in_a_global(layer, scale):
    SETTINGS["scale"] = scale
    layer.forward = lambda x: x * SETTINGS["scale"]


def scale_in_an_attribute(hold, read):
    return lambda layer, scale: setattr(layer, "act_fn", Scaled(hold(scale), read).eval())


SCALINGS = {
    "closure": scale_in_a_closure,
    "global": scale_in_a_global,
    "dict": scale_in_an_attribute(lambda scale: {"by": scale}, lambda one: one["by"]),
    "object": scale_in_an_attribute(lambda scale: SimpleNamespace(by=scale), lambda one: one.by),
    "tensor": scale_in_an_attribute(torch.tensor, lambda one: one),
}


@pytest.mark.smoke
@pytest.mark.parametrize("place", SCALINGS)
def test_the_state_of_custom_code_counts(serve, place):
    def reused_with(scale):
        model = make_model()
        SCALINGS[place](mlp(model), scale)
        return reused(serve(model))

    assert [reused_with(scale) for scale in (2.0, 3.0, 2.0)] == [0, 0, 32]


@pytest.mark.smoke
def test_custom_state_that_changes_or_is_hidden_bypasses_the_cache(serve):
    changed, hidden = make_model(), make_model()
    scale_in_a_global(mlp(changed), 2.0)
    generator = serve(changed)
    reused(generator)
    SETTINGS["scale"] = 3.0
    assert reused(generator) == 0

    mlp(hidden).act_fn = Scaled(io.StringIO("2"), lambda file: float(file.getvalue())).eval()
    generator = serve(hidden)
    assert [reused(generator) for _ in range(2)] == [0, 0]


@pytest.mark.smoke
def test_a_subclass_of_a_model_shares_with_its_replicas(serve):
    class Own(transformers.LlamaForCausalLM):
        pass

    def own_model():
        model = make_model()
        model.__class__ = Own
        return model

    first = serve(own_model())
    assert [reused(first), reused(first), reused(serve(own_model()))] == [0, 32, 32]


@pytest.mark.smoke
def test_a_buffer_that_is_not_saved_with_the_weights_counts(serve):
    def reused_with(scale):
        model = make_model()
        mlp(model).register_buffer("scale", torch.tensor(scale), persistent=False)
        return reused(serve(model))

    assert [reused_with(scale) for scale in (2.0, 3.0, 2.0)] == [0, 0, 32]


@pytest.mark.smoke
def test_remote_code_is_identified_by_its_content(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "code")
    )
    monkeypatch.setattr(sys, "path", [*sys.path])

    def load(parent, scale):
        model, directory = make_model(), tmp_path / parent / "model"
        model.config.auto_map = {"AutoModelForCausalLM": "modeling.Scaled"}
        model.save_pretrained(directory)
        (directory / "modeling.py").write_text(REMOTE_CODE.format(scale=scale))
        return transformers.AutoModelForCausalLM.from_pretrained(directory, trust_remote_code=True)

    found = [reused(serve(load(*version))) for version in (("a", 2), ("b", 30), ("c", 2))]
    assert found == [0, 0, 32]


def test_new_generator_caches_new_weights_under_the_same_revision(serve):
    model = make_model()
    for _ in range(2):
        generator = serve(model, fingerprint_of(model, revision="v1", block_tokens=16))
        assert [reused(generator), reused(generator)] == [0, 32]
        CHANGES["one element"](model)


def test_fingerprint_of_another_instance_is_verified(serve):
    fingerprint = fingerprint_of(make_model(), block_tokens=16)
    assert [reused(serve(make_model(seed=seed), fingerprint)) for seed in (7, 8, 7)] == [0, 0, 32]


@pytest.mark.parametrize("verify", [True, False])
def test_restored_weights_hit_again(serve, verify):
    model = make_model()
    generator = serve(model, verify_weights=verify)
    for seed, expected in ((7, 0), (8, 0), (7, 32)):
        model.load_state_dict(make_model(seed=seed).state_dict())
        assert reused(generator) == expected


def test_change_during_generation_stores_nothing(serve):
    def update(_, scores):
        CHANGES["one element"](model)
        return scores

    model = make_model()
    result = serve(model).generate(make_prompt(31), max_new_tokens=3, logits_processor=[update])
    assert result.store_queued == 0


def test_autocast_bypasses_the_cache(serve):
    generator = serve(make_model())
    with torch.autocast("cpu"):
        assert generator.generate(make_prompt(40), max_new_tokens=1).prefix is None


@pytest.mark.parametrize(
    ("kind", "field", "values"),
    [
        ("llama", "rms_norm_eps", (1e-6, 1e-2)),
        ("llama", "unknown_field", (1, 2)),
        ("mixtral", "num_experts_per_tok", (2, 3)),
        ("gpt2", "scale_attn_by_inverse_layer_idx", (False, True)),
    ],
)
def test_config_fields_separate_keys(serve, kind, field, values):
    models = [make_model(kind=kind, **{field: value}) for value in values * 2]
    assert [reused(serve(model)) for model in models] == [0, 0, 32, 32]


def test_harmless_fields_share_keys(serve):
    reused(serve(make_model()))
    model = make_model(use_cache=False, attention_dropout=0.1, bos_token_id=5)
    model.set_attn_implementation("eager")
    assert reused(serve(model)) == 32


def test_edited_config_file_separates_keys(serve, tmp_path):
    for activation, expected in (("gelu", 0), ("relu", 0), ("gelu", 32)):
        make_model(hidden_act=activation).save_pretrained(tmp_path)
        model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
        assert reused(serve(model)) == expected


def test_stretched_rope_is_neither_read_nor_stored(serve):
    rope = {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 8.0}
    generator = serve(make_model(max_position_embeddings=48, rope_parameters=rope))
    for length in (200, 48, 40, 200, 48):
        assert reused(generator, make_prompt(length), max_new_tokens=1) == 0
    assert reused(generator) == 32


def test_longrope_hits_after_a_long_request(serve):
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 8, "long_factor": [4.0] * 8}
    model = make_model(kind="phi3", original_max_position_embeddings=48, rope_parameters=rope)
    generator = serve(model)
    hits = [reused(generator, make_prompt(n), max_new_tokens=4) for n in (47, 99, 40)]
    assert hits == [0, 0, 32]


def test_device_checksum_detects_flipped_bytes_and_swapped_words():
    octets = make_prompt(100_001).to(torch.uint8)[1:]
    flipped, swapped = octets.clone(), octets.clone()
    flipped[-1] ^= 1
    swapped[:16] = octets[:16].roll(8)
    same = [torch.equal(fold(octets), fold(one)) for one in (octets.clone(), flipped, swapped)]
    assert same == [True, False, False]
