"""The shapes of public models, from the configurations that their makers publish."""

from kvorum.tools.plan.model.checkpoint import Checkpoint
from kvorum.tools.plan.model.sizes import describe


def sized(config, name="", **options):
    return describe(Checkpoint(config, name), **options)


def decoder(model_type, hidden, layers, heads, vocabulary, /, **more):
    return {
        "model_type": model_type,
        "hidden_size": hidden,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "vocab_size": vocabulary,
    } | more


SMALL = decoder("llama", 64, 12, 4, 100, intermediate_size=256)
LLAMA_70B = decoder("llama", 8192, 80, 64, 128256, intermediate_size=28672, num_key_value_heads=8)
MIXTRAL = decoder("mixtral", 4096, 32, 32, 32000, intermediate_size=14336, num_key_value_heads=8)
MIXTRAL |= {"num_local_experts": 8, "num_experts_per_tok": 2}
QWEN3_30B = decoder("qwen3_moe", 2048, 48, 32, 151936, head_dim=128, num_key_value_heads=4)
QWEN3_30B |= {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
GPT_OSS = decoder("gpt_oss", 2880, 36, 64, 201088, head_dim=64, num_key_value_heads=8) | {
    "layer_types": ["sliding_attention", "full_attention"] * 18,
    "sliding_window": 128,
    "intermediate_size": 2880,
    "num_local_experts": 128,
    "num_experts_per_tok": 4,
    "quantization_config": {"quant_method": "mxfp4"},
}
GEMMA4 = decoder("gemma4_text", 2816, 30, 16, 262144, head_dim=256, num_key_value_heads=8) | {
    "layer_types": (["sliding_attention"] * 5 + ["full_attention"]) * 5,
    "sliding_window": 1024,
    "global_head_dim": 512,
    "num_global_key_value_heads": 2,
    "attention_k_eq_v": True,
    "intermediate_size": 2112,
    "enable_moe_block": True,
    "num_experts": 128,
    "top_k_experts": 8,
    "moe_intermediate_size": 704,
}
MAVERICK = decoder("llama4_text", 5120, 48, 40, 202048, head_dim=128, num_key_value_heads=8) | {
    "attention_chunk_size": 8192,
    "intermediate_size": 8192,
    "intermediate_size_mlp": 16384,
    "interleave_moe_layer_step": 2,
    "num_local_experts": 128,
    "num_experts_per_tok": 1,
}
NEMOTRON_SUPER = decoder("nemotron_h", 4096, 88, 32, 131072, head_dim=128) | {
    "hybrid_override_pattern": "MEMEMEMEM*E" * 8,
    "num_key_value_heads": 2,
    "mamba_head_dim": 64,
    "mamba_num_heads": 128,
    "ssm_state_size": 128,
    "n_groups": 8,
    "n_routed_experts": 512,
    "num_experts_per_tok": 22,
    "moe_intermediate_size": 2688,
    "moe_latent_size": 1024,
    "moe_shared_expert_intermediate_size": 5376,
}
MIMO_V2 = decoder("mimo_v2_flash", 4096, 48, 64, 152576, head_dim=192, v_head_dim=128) | {
    "hybrid_layer_pattern": [0, 1, 1, 1, 1] + [0, 1, 1, 1, 1, 1] * 7 + [0],
    "num_key_value_heads": 4,
    "swa_num_key_value_heads": 8,
    "sliding_window": 128,
    "intermediate_size": 16384,
    "moe_layer_freq": [0] + [1] * 47,
    "n_routed_experts": 256,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 2048,
}
MINIMAX_M3 = decoder("minimax_m3", 6144, 60, 64, 200064, head_dim=128, num_key_value_heads=4) | {
    "sparse_attention_config": {
        "use_sparse_attention": True,
        "sparse_attention_freq": [0] * 3 + [1] * 57,
        "sparse_index_dim": 128,
        "sparse_num_index_heads": 4,
        "sparse_block_size": 128,
        "sparse_topk_blocks": 16,
    },
    "intermediate_size": 3072,
    "dense_intermediate_size": 12288,
    "shared_intermediate_size": 3072,
    "moe_layer_freq": [0] * 3 + [1] * 57,
    "num_local_experts": 128,
    "num_experts_per_tok": 4,
}
GLM_5_2 = decoder("glm_moe_dsa", 6144, 78, 64, 154880, kv_lora_rank=512, q_lora_rank=2048) | {
    "qk_nope_head_dim": 192,
    "qk_rope_head_dim": 64,
    "v_head_dim": 256,
    "index_head_dim": 128,
    "index_n_heads": 32,
    "index_topk": 2048,
    "index_topk_freq": 4,
    "index_skip_topk_offset": 3,
    "intermediate_size": 12288,
    "first_k_dense_replace": 3,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 2048,
}
DEEPSEEK_V4 = decoder("deepseek_v4", 4096, 43, 64, 129280, head_dim=512, qk_rope_head_dim=64) | {
    "compress_ratios": [0, 0] + [4, 128] * 20 + [4, 0],
    "sliding_window": 128,
    "q_lora_rank": 1024,
    "o_lora_rank": 1024,
    "o_groups": 8,
    "index_head_dim": 128,
    "index_n_heads": 64,
    "index_topk": 512,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 6,
    "moe_intermediate_size": 2048,
    "expert_dtype": "fp4",
    "quantization_config": {"quant_method": "fp8"},
}
KIMI_K3 = decoder("kimi_linear", 7168, 93, 96, 163840, kv_lora_rank=512, q_lora_rank=1536) | {
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "mla_use_output_gate": True,
    "linear_attn_config": {
        "kda_layers": [layer for layer in range(1, 93) if layer % 4],
        "head_dim": 128,
        "num_heads": 96,
        "use_full_rank_gate": True,
    },
    "intermediate_size": 33792,
    "first_k_dense_replace": 1,
    "num_experts": 896,
    "num_shared_experts": 2,
    "num_experts_per_token": 16,
    "moe_intermediate_size": 3072,
    "routed_expert_hidden_size": 3584,
}
