"""The size of quantized weights, and the default width of KV."""

import pytest

from kvorum.tools.plan.model.checkpoint import Checkpoint
from kvorum.tools.plan.model.sizes import describe
from tests.unit.tools.plan import shapes
from tests.unit.tools.plan.shapes import LLAMA_70B, sized

EMBEDDINGS = 2 * 128256 * 8192
ATTENTION = 2 * 8192 * (8192 + 1024)
MLP = 3 * 8192 * 28672
NVFP4 = {"num_bits": 4, "type": "float", "group_size": 16}
INT4 = {"num_bits": 4, "type": "int", "group_size": 128}


def group(weights, targets=("Linear",)):
    return {"config_groups": {"group_0": {"weights": weights, "targets": list(targets)}}}


def llama_bytes(attention_bits, mlp_bits):
    return 2 * EMBEDDINGS + 80 * (ATTENTION * attention_bits + MLP * mlp_bits) / 8


def every_layer(module):
    return [f"model.layers.{index}.{module}" for index in range(80)]


@pytest.mark.parametrize(
    ("settings", "attention_bits", "mlp_bits"),
    [
        ({"quant_method": "fp8"}, 8, 8),
        ({"quant_method": "fp8", "modules_to_not_convert": every_layer("mlp.gate")}, 8, 8),
        ({"quant_method": "fp8", "ignored_layers": every_layer("self_attn.q_norm")}, 8, 8),
        ({"quant_method": "awq", "bits": 4, "group_size": 128}, 4.125, 4.125),
        ({"quant_method": "gptq", "bits": 8, "dynamic": {"-:.*attn.*": {}}}, 16, 8),
        ({"quant_method": "bitsandbytes", "load_in_4bit": True}, 4.25, 4.25),
        ({"load_in_8bit": True, "bnb_4bit_quant_type": "fp4"}, 8, 8),
        ({"quant_method": "modelopt", "quant_algo": "NVFP4"}, 4.5, 4.5),
        (group(INT4), 4.125, 4.125),
        (group(INT4, ["re:.*mlp.*"]), 16, 4.125),
        (group(INT4) | {"ignore": [r"re:.*mlp\.(gate|up|down)_proj.*"]}, 4.125, 16),
        (group(NVFP4) | {"ignore": every_layer("self_attn*")}, 16, 4.5),
        (group(NVFP4) | {"ignore": every_layer("*")}, 16, 16),
        ({"quantized_layers": {key: {"quant_algo": "FP8"} for key in every_layer("mlp")}}, 16, 8),
    ],
)
def test_each_part_has_its_own_width(settings, attention_bits, mlp_bits):
    model = sized(LLAMA_70B | {"quantization_config": settings})
    assert model.weight_bytes == llama_bytes(attention_bits, mlp_bits)
    assert not model.doubts


def test_experts_may_be_narrower_than_the_rest():
    assert sized(shapes.GPT_OSS).weight_bytes == pytest.approx(65.2e9, rel=0.002)
    experts = 43 * 256 * 3 * 4096 * 2048
    in_8_bits = sized(shapes.DEEPSEEK_V4 | {"expert_dtype": None}).weight_bytes
    assert sized(shapes.DEEPSEEK_V4).weight_bytes == in_8_bits - experts * 3.75 / 8


def test_an_ignored_mlp_includes_the_experts_unless_they_are_beside_it():
    settings = {"quantization_config": group(NVFP4) | {"ignore": ["*.mlp*", "*.self_attn*"]}}
    assert sized(shapes.QWEN3_30B | settings).weight_bytes == sized(shapes.QWEN3_30B).weight_bytes
    saved = sized(shapes.GEMMA4).weight_bytes - sized(shapes.GEMMA4 | settings).weight_bytes
    assert saved == pytest.approx(30 * 128 * 3 * 2816 * 704 * 11.5 / 8, rel=0.001)


@pytest.mark.parametrize(
    ("name", "bits"), [("70B-FP8", 8), ("70b_nvfp4", 4.5), ("70B-AWQ", 4.25), ("70B-GPTQ-Int8", 8)]
)
def test_the_name_stands_in_for_missing_settings(name, bits):
    model = sized(LLAMA_70B, name)
    assert model.weight_bytes == llama_bytes(bits, bits)
    assert any("Only the name says" in note for note in model.notes)
    configured = sized(LLAMA_70B | {"quantization_config": group(INT4)}, name)
    assert configured.weight_bytes == llama_bytes(4.125, 4.125)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"quant_method": "future"}, "'future'"),
        (group(INT4) | {"ignore": [r"re:model\.layers\.[0-2]\..*"]}, "range of layers"),
    ],
)
def test_settings_without_a_rule_are_a_doubt(settings, message):
    (doubt,) = sized(LLAMA_70B | {"quantization_config": settings}).doubts
    assert message in doubt.text
    assert doubt.flags == ("weight_size",)


@pytest.mark.parametrize(
    ("settings", "bits"),
    [
        ({"kv_cache_scheme": None}, 16),
        ({"kv_cache_scheme": {"num_bits": 8, "type": "float"}}, 8),
        ({"kv_cache_scheme": "FP8"}, 8),
        ({"kv_cache_quant_algo": "FP8"}, 8),
    ],
)
def test_the_checkpoint_sets_the_default_kv_width(settings, bits):
    settings = settings | {"quant_algo": "FP8"}
    for checkpoint in (
        Checkpoint(LLAMA_70B | {"quantization_config": settings}),
        Checkpoint(LLAMA_70B, quantization={"quantization": settings}),
    ):
        model = describe(checkpoint)
        assert (checkpoint.kv_bits, model.kv_bits) == (bits, bits)
        assert (model.token_bytes, model.weight_bytes) == (20 * 1024 * bits, llama_bytes(8, 8))
        assert describe(checkpoint, kv_bits=16).token_bytes == 320 << 10


def test_kv_in_another_format_is_a_doubt():
    settings = {"quant_algo": "NVFP4", "kv_cache_quant_algo": "NVFP4"}
    (doubt,) = sized(LLAMA_70B | {"quantization_config": settings}).doubts
    assert doubt.flags == ("kv_bytes_per_token",)
