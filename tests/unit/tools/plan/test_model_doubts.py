"""A model that the plan may misread gets a doubt, with the flags that settle it."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.tools.errors import UsageError
from tests.unit.tools.plan import shapes
from tests.unit.tools.plan.shapes import SMALL, sized

KV, STATE, PREFILL, WEIGHTS = "kv_bytes_per_token", "state_size", "prefill_rate", "weight_size"
SHAPES = [value for name, value in vars(shapes).items() if name.isupper()]


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "num_hidden_layers"),
        (SMALL | {"hidden_size": None}, "no hidden_size"),
        (SMALL | {"num_key_value_heads": [2, 4]}, "num_key_value_heads"),
        (SMALL | {"layer_types": ["full_attention", "future"] * 6}, "'future'"),
        (SMALL | {"layer_types": ["mamba", "attention"] * 6}, "mamba_d_state"),
        (SMALL | {"layer_types": ["sliding_attention"] * 12}, "no sliding_window"),
        (SMALL | {"layer_types": 3}, "layer_types"),
        (SMALL | {"mamba_d_state": 16}, "which layers"),
        (SMALL | {"compress_ratios": [16] * 12}, "compress_ratios"),
        (SMALL | {"is_encoder_decoder": True}, "is_encoder_decoder"),
        (SMALL | {"num_hidden_layers": 2**30}, "limit"),
        (SMALL | {"model_type": "future", "head_dim": "auto"}, "head_dim"),
    ],
)
def test_an_unknown_shape_needs_only_the_measured_kv_and_prefill(config, message):
    model = sized(config)
    (fatal,) = (doubt for doubt in model.doubts if doubt.is_fatal)
    assert message in fatal.text
    assert fatal.flags == (KV, PREFILL)
    assert [doubt.flags for doubt in model.doubts[1:]] == [(STATE,), (WEIGHTS,)]
    assert (model.token_bytes, model.weight_bytes, model.prefill_flops(10)) == (0, 0, 0)


@pytest.mark.parametrize("value", ["many", 1.5, -2, 2**40, float("nan"), True, {"a": 1}])
def test_a_malformed_number_is_refused(value):
    with pytest.raises(UsageError, match=r"num_hidden_layers is .* not a whole number"):
        sized(SMALL | {"num_hidden_layers": value})


@pytest.mark.parametrize(
    ("key", "value", "flags"),
    [
        ("cla_share_factor", 2, (KV, PREFILL)),
        ("cross_attention_layers", [3, 8], (KV, PREFILL)),
        ("full_attention_layer_ids", [3, 8], (KV, PREFILL)),
        ("kv_cache_dtype", "int4", (KV, PREFILL)),
        ("use_attention_gate", True, (KV, PREFILL)),
        ("zero_expert_num", 256, (WEIGHTS, PREFILL)),
        ("moe_intermediate_factor", 0.5, (WEIGHTS, PREFILL)),
        ("lru_width", 2560, (STATE,)),
        ("total_ut_steps", 4, (KV, PREFILL, WEIGHTS)),
    ],
)
def test_an_unread_key_is_named(key, value, flags):
    for config in ({key: value}, {"per_layer_config": {"1": {key: value}}}):
        (doubt,) = sized(SMALL | config).doubts
        assert key in doubt.text
        assert (doubt.flags, doubt.is_fatal) == (flags, False)


def test_keys_that_change_no_size_raise_no_doubt():
    harmless = {
        "architectures": ["LlamaForCausalLM"],
        "eos_token_id": [1, 2],
        "rope_scaling": {"factor": 8},
        "max_position_embeddings": 4096,
        "attention_bias": True,
        "num_nextn_predict_layers": 1,
        "topk_group": 4,
        "use_cache": True,
        "unused_kv_sharing": False,
    }
    assert sized(SMALL | harmless) == sized(SMALL)


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (SMALL | {"intermediate_size": None}, "intermediate_size"),
        (SMALL | {"vocab_size": None}, "vocab_size"),
        (SMALL | {"num_experts": 8}, "num_experts_per_tok"),
        (SMALL | {"layer_types": ["full_attention"]}, "layer_types"),
        (SMALL | {"vision_config": {"model_type": "timm"}}, "vision_config"),
    ],
)
def test_an_assumed_value_is_named(config, key):
    (doubt,) = sized(config).doubts
    assert key in doubt.text


@pytest.mark.parametrize(
    ("config", "right", "wrong"),
    [
        (shapes.LLAMA_70B, "Llama-3.1-70B-Instruct-1M", "Llama-3.1-8B"),
        (shapes.LLAMA_70B, "llama_70b_15T", "llama-1T"),
        (shapes.QWEN3_30B, "Qwen3-30B-A3B-4bit", "Qwen3-30B-A6B"),
        (shapes.MIXTRAL, "Mixtral-8x7B-v0.1", "Mixtral-8x22B-v0.1"),
        (shapes.MAVERICK, "Llama-4-17B-128E", "Llama-4-400B-128E"),
        (shapes.LLAMA_70B, "model-E68B", "model-E4B"),
    ],
)
def test_the_size_in_the_name_is_checked(config, right, wrong):
    assert not sized(config, right).doubts
    for model in (sized(config, wrong), sized(config | {"_name_or_path": f"owner/{wrong}"})):
        (doubt,) = model.doubts
        assert doubt.text.startswith("The name says")
        assert doubt.flags == (WEIGHTS, PREFILL)


def test_an_unknown_family_needs_a_size_to_compare_with():
    config = shapes.LLAMA_70B | {"model_type": "future"}
    (doubt,) = sized(config).doubts
    assert "'future'" in doubt.text
    assert not sized(config, "Future-70B").doubts
    (doubt,) = sized(config | {"sliding_window": 4096}, "Future-70B").doubts
    assert doubt.flags == (KV, STATE)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 200) | st.floats() | st.text("01LM*", max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("01", max_size=1), inner),
    max_leaves=4,
)
KEYS = sorted({key for shape in SHAPES for key in shape} | {"block_configs", "per_layer_config"})


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=30, deadline=None)
@given(st.sampled_from(SHAPES), st.dictionaries(st.sampled_from(KEYS), VALUES, max_size=3))
def test_any_configuration_gives_sizes_or_a_usage_error(shape, changes):
    try:
        model = sized(shape | changes, "model-7B")
    except UsageError:
        return
    assert min(model.token_bytes, model.weight_bytes, model.prefill_flops(100)) >= 0
    assert model.block_tokens >= 16
