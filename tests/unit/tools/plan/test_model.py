"""KV sizes, parameters and prefill work from model configurations."""

from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.tools.errors import UsageError
from kvorum.tools.plan.model.checkpoint import read_checkpoint
from kvorum.tools.plan.model.sizes import describe
from tests.unit.tools.plan import shapes
from tests.unit.tools.plan.shapes import SMALL, sized

EXAMPLES = Path(__file__).parents[4] / "examples/models"
LAYER_BYTES = 2 * 64 * 2


def example(name, **options):
    return describe(read_checkpoint(str(EXAMPLES / f"{name}.json")), **options)


@pytest.mark.parametrize(
    ("name", "kib", "total", "active"),
    [
        ("llama-3-8b", 128, 8.03, 8.03),
        ("llama-3-70b", 320, 70.55, 70.55),
        ("deepseek-v3", 68.625, 671.0, 36.6),
        ("qwen3-next-80b", 24, 79.7, 3.56),
    ],
)
def test_the_examples_have_the_sizes_of_their_models(name, kib, total, active):
    model = example(name)
    assert model.token_bytes == kib * 1024
    assert model.total_parameters == pytest.approx(1e9 * total, rel=0.002)
    assert model.active_parameters == pytest.approx(1e9 * active, rel=0.01)
    assert not model.doubts


@pytest.mark.parametrize(
    ("shape", "total", "active", "token_bytes", "window_token_bytes"),
    [
        ("MIXTRAL", 46.70, 12.7, 32 * 4096, 0),
        ("QWEN3_30B", 30.53, 3.0, 48 * 2048, 0),
        ("GPT_OSS", 116.83, 5.1, 18 * 2048, 18 * 2048),
        ("GEMMA4", 25.23, 3.8, 5 * 4096, 25 * 8192),
        ("MAVERICK", 400.71, 16.1, 12 * 4096, 36 * 4096),
        ("NEMOTRON_SUPER", 120.67, 12.2, 8 * 1024, 0),
        ("MIMO_V2", 308.78, 14.8, 9 * 2560, 39 * 5120),
        ("MINIMAX_M3", 426.17, 24.7, 60 * 2048 + 57 * 256, 0),
        ("GLM_5_2", 743.38, 40.3, 78 * 1152 + 21 * 132, 0),
        ("DEEPSEEK_V4", 284.33, 13.2, 3851, 43 * 584),
        ("KIMI_K3", 2779.4, 104.1, 24 * 1152, 0),
    ],
)
def test_each_family_has_its_published_size(shape, total, active, token_bytes, window_token_bytes):
    """The totals are those of transformers' models, except Kimi K3's, which it cannot build."""
    model = sized({"model_type": "multimodal", "text_config": getattr(shapes, shape)})
    assert model.total_parameters == pytest.approx(1e9 * total, rel=0.001)
    assert model.active_parameters == pytest.approx(1e9 * active, rel=0.02)
    assert (model.token_bytes, model.window_token_bytes) == (token_bytes, window_token_bytes)
    assert model.has_experts
    assert not model.doubts


def test_ranks_copy_kv_heads_but_not_latent_kv():
    assert example("llama-3-70b", ranks=8).token_bytes == 320 << 10
    assert example("llama-3-70b", ranks=16, kv_bits=8).token_bytes == 320 << 10
    assert example("llama-3-70b", ranks=16).gpu_copies == 1
    latent = example("deepseek-v3", ranks=16)
    assert (latent.token_bytes, latent.gpu_copies) == (70_272, 16)


def test_latent_kv_beside_recurrent_state_is_stored_for_every_rank():
    model = sized(shapes.KIMI_K3, ranks=8)
    assert (model.token_bytes, model.gpu_copies) == (8 * 24 * 1152, 1)


@pytest.mark.parametrize(("context_ranks", "copies"), [(2, 4), (8, 1)])
def test_context_parallelism_stores_the_remaining_copies_of_latent_kv(context_ranks, copies):
    model = example("deepseek-v3", ranks=8, context_ranks=context_ranks)
    assert (model.token_bytes, model.gpu_copies) == (copies * 70_272, 1)
    assert model.block_tokens == 128 * context_ranks


def test_context_parallelism_removes_copies_of_kv_heads():
    model = example("llama-3-70b", ranks=16, context_ranks=2)
    assert (model.token_bytes, model.block_tokens) == (320 << 10, 128)


def test_context_parallelism_lengthens_blocks_and_keeps_recurrent_state():
    plain = sized(shapes.KIMI_K3, ranks=8)
    divided = sized(shapes.KIMI_K3, ranks=8, context_ranks=8)
    assert divided.token_bytes == 24 * 1152
    assert divided.recurrent_bytes == plain.recurrent_bytes
    assert (plain.block_tokens, divided.block_tokens) == (768, 6_144)
    assert sized(shapes.KIMI_K3, ranks=8, context_ranks=8, kv_bits=8).block_tokens == 12_288


@pytest.mark.parametrize(
    ("config", "ranks", "context_ranks", "reason"),
    [
        (shapes.LLAMA_70B, 8, 2, "same KV head"),
        (shapes.LLAMA_70B, 16, 4, "same KV head"),
        (shapes.GPT_OSS, 16, 2, "sliding windows"),
        (shapes.DEEPSEEK_V4, 8, 2, "sliding windows"),
    ],
)
def test_context_parallelism_is_refused_as_in_vllm(config, ranks, context_ranks, reason):
    with pytest.raises(UsageError, match=reason):
        sized(config, ranks=ranks, context_ranks=context_ranks)


def test_sparse_latent_kv_in_8_bits_has_scales():
    assert sized(shapes.GLM_5_2, kv_bits=8).token_bytes == 78 * 656 + 21 * 132


@pytest.mark.parametrize(
    ("config", "full", "window"),
    [
        ({"sliding_window": None}, 12, 0),
        ({"sliding_window": 8}, 0, 12),
        ({"sliding_window": 8.0}, 0, 12),
        ({"sliding_window": -1}, 12, 0),
        ({"sliding_window": [8, 8, None] * 4}, 4, 8),
        ({"sliding_window": 8, "max_position_embeddings": 8}, 12, 0),
        ({"sliding_window": 8, "use_sliding_window": False}, 12, 0),
        ({"sliding_window": 8, "use_sliding_window": True, "max_window_layers": 9}, 9, 3),
        ({"sliding_window": 8, "model_type": "gemma2", "head_dim": 16}, 6, 6),
        ({"sliding_window": 8, "sliding_window_pattern": "LLG"}, 4, 8),
        ({"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"] * 7}, 6, 6),
        ({"sliding_window": 8, "sliding_window_pattern": 2, "num_kv_shared_layers": 4}, 4, 4),
        ({"attention_chunk_size": 8}, 3, 9),
        ({"attention_chunk_size": 8, "no_rope_layers": [1, 0] * 6}, 6, 6),
        ({"per_layer_config": {"03": {"sliding_window": 8}}}, 11, 1),
    ],
)
def test_sliding_window_layers_count_as_bounded_state(config, full, window):
    if isinstance(config.get("sliding_window"), list):
        config = config | {"layer_types": ["sliding_attention"] * 12}
    model = sized(SMALL | config)
    assert model.token_bytes == full * LAYER_BYTES
    assert model.state_bytes(100) == 8 * window * LAYER_BYTES
    assert model.state_bytes(5) == 5 * window * LAYER_BYTES


def test_layers_may_have_their_own_shapes():
    listed = sized(SMALL | {"num_key_value_heads": [1, 4] * 6})
    own = {str(index): {"num_key_value_heads": 1} for index in range(0, 12, 2)}
    assert listed == sized(SMALL | {"per_layer_config": own})
    assert listed.token_bytes == 6 * LAYER_BYTES + 6 * LAYER_BYTES // 4


def test_searched_blocks_may_lack_attention():
    blocks = [
        {"attention": {"n_heads_in_group": 2, "no_op": False}, "ffn": {"ffn_mult": 6.0}},
        {"attention": {"n_heads_in_group": None, "no_op": True}, "ffn": {"ffn_mult": 6.5}},
    ]
    model = sized(SMALL | {"num_hidden_layers": 2, "block_configs": blocks})
    assert model.token_bytes == LAYER_BYTES // 2
    assert model.total_parameters == 2 * 100 * 64 + 3 * 64 * 64 + 3 * 64 * (256 + 512)
    assert not model.doubts


def test_recurrent_layers_count_as_state():
    assert example("qwen3-next-80b").state_bytes(1) == 36 * 2 * (32 * 128 * 128 + 3 * 8_192)
    assert sized(shapes.NEMOTRON_SUPER).state_bytes(1) == 40 * (4 * 8_192 * 128 + 6 * 10_240)
    assert sized(shapes.KIMI_K3).state_bytes(1) == 69 * (4 * 96 * 128 * 128 + 6 * 3 * 96 * 128)


@pytest.mark.parametrize(
    ("config", "block_tokens"),
    [
        (shapes.LLAMA_70B, 128),
        (shapes.LLAMA_70B | {"num_key_value_heads": 64}, 16),  # 32 tokens exceed a part's limit
        (shapes.GPT_OSS, 16),
        (shapes.GEMMA4, 32),
        (shapes.DEEPSEEK_V4, 256),
        (shapes.NEMOTRON_SUPER, 4_160),
    ],
)
def test_block_size_follows_the_route_and_the_state(config, block_tokens):
    assert sized(config).block_tokens == block_tokens


def test_prefill_computes_neither_embeddings_nor_encoders():
    vision = {"hidden_size": 32, "depth": 2, "intermediate_size": 64}
    model = sized(SMALL | {"vision_config": vision})
    in_layers = 12 * (4 * 64 * 64 + 3 * 64 * 256)
    assert model.active_parameters == in_layers + 2 * 100 * 64
    assert model.total_parameters == model.active_parameters + 2 * (4 * 32 * 32 + 2 * 32 * 64)
    assert model.prefill_flops(10) == 2 * in_layers * 10 + 12 * 4 * 64 * 10**2 / 2
    larger = replace(model, active_parameters=model.active_parameters + 7)
    assert larger.prefill_flops(10) == model.prefill_flops(10) + 2 * 7 * 10


def test_sparse_attention_bounds_the_work_of_long_prompts():
    model = sized(shapes.GLM_5_2)
    step = 100_000
    work = [model.prefill_flops(count * step) for count in (1, 2, 3)]
    flops_per_pair = (work[2] - 2 * work[1] + work[0]) / step**2
    assert flops_per_pair == pytest.approx(21 * 2 * 32 * 128)  # only the indexers
