"""KV sizes and weights from model configurations."""

from pathlib import Path

import pytest

from kvorum.cli.errors import UsageError
from kvorum.cli.plan.model import Checkpoint, describe, read_checkpoint

EXAMPLES = Path(__file__).parents[4] / "examples/models"
SMALL = {"hidden_size": 64, "num_hidden_layers": 12, "num_attention_heads": 4}
LAYER_BYTES = 2 * 64 * 2


def sized(config, **options):
    return describe(Checkpoint(config), **options)


def example(name, **options):
    return describe(read_checkpoint(str(EXAMPLES / f"{name}.json")), **options)


@pytest.mark.parametrize(
    ("name", "kib", "billions", "active"),
    [
        ("llama-3-8b", 128, 8.0, 7.0),
        ("llama-3-70b", 320, 70.6, 68.5),
        ("deepseek-v3", 68.625, 671 / 2, 35.6),
        ("qwen3-next-80b", 24, 80, 3.0),
    ],
)
def test_sizes_match_those_of_published_models(name, kib, billions, active):
    model = example(name)
    assert model.token_bytes == kib * 1024
    assert model.weight_bytes == pytest.approx(2e9 * billions, rel=0.02)
    assert model.active_parameters == pytest.approx(1e9 * active, rel=0.05)


def test_ranks_copy_kv_heads_but_not_latent_kv():
    assert example("llama-3-70b", ranks=8).token_bytes == 320 << 10
    assert example("llama-3-70b", ranks=16, kv_bits=8).token_bytes == 320 << 10
    assert example("deepseek-v3", ranks=16).token_bytes == 70_272


@pytest.mark.parametrize(
    ("config", "full", "window"),
    [
        ({"sliding_window": None}, 12, 0),
        ({"sliding_window": 8}, 0, 12),
        ({"sliding_window": 8, "use_sliding_window": False}, 12, 0),
        ({"sliding_window": 8, "use_sliding_window": True, "max_window_layers": 9}, 9, 3),
        ({"sliding_window": 8, "model_type": "gemma2"}, 6, 6),
        ({"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"]}, 1, 1),
        ({"attention_chunk_size": 8}, 3, 9),
    ],
)
def test_sliding_window_layers_count_as_bounded_state(config, full, window):
    model = sized({"model_type": "multimodal", "text_config": SMALL | config})
    assert model.token_bytes == full * LAYER_BYTES
    assert model.state_bytes(100) == 8 * window * LAYER_BYTES
    assert model.state_bytes(5) == 5 * window * LAYER_BYTES


def test_experts_are_gated_without_an_intermediate_size():
    config = SMALL | {"num_experts": 8, "moe_intermediate_size": 32}
    assert sized(config) == sized(config | {"intermediate_size": 1})
    quantized = sized(config | {"quantization_config": {"quant_method": "mxfp4"}})
    assert quantized.weight_bytes == sized(config).weight_bytes // 4


def test_recurrent_layers_count_as_state():
    assert example("qwen3-next-80b").state_bytes(1) == 36 * 2 * (32 * 128 * 128 + 3 * 8_192)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"hidden_size": None}, "no hidden_size"),
        ({"layer_types": ["full_attention", "future"]}, "future"),
        ({"layer_types": 3}, "not supported"),
        ({"mamba_d_state": 16}, "which layers"),
        ({"compress_ratios": [4]}, "compress_ratios"),
    ],
)
def test_unknown_shapes_are_fatal_doubts(config, message):
    (doubt,) = sized(SMALL | config).doubts
    assert doubt.is_fatal
    assert message in doubt.text


def test_malformed_values_are_refused():
    with pytest.raises(UsageError, match="not a whole number"):
        sized(SMALL | {"num_hidden_layers": "many"})
