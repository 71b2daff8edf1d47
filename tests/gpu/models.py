"""A small random model of each kind, with the head sizes of the real one, as GPU kernels need."""

from typing import NamedTuple

from bench.serving.gpu.servers import memory_arguments
from tests.engines.vllm.models import save_model

MAX_TOKENS = 8_192
_SIZES = {
    "hidden_size": 512,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": MAX_TOKENS,
    "tie_word_embeddings": False,
    # Wrong KV changes the logprobs far more than the rounding of bfloat16 does.
    "initializer_range": 0.05,
}
_LLAMA = {"head_dim": 128}
LLAMA_TOKEN_BYTES = 4 << 10


class Kind(NamedTuple):
    """A model type of transformers, its settings, the connector's format, and vLLM's flags."""

    model_type: str
    config: dict
    stored_format: str
    flags: tuple[str, ...] = ()

    def save(self, directory):
        return save_model(directory, self.model_type, **(_SIZES | self.config))

    def arguments(self, directory, kv_cache_bytes):
        return [
            *(str(directory), "--dtype=bfloat16", "--skip-tokenizer-init"),
            *(f"--max-model-len={MAX_TOKENS}", "--max-num-seqs=16", "--enable-prefix-caching"),
            *memory_arguments(kv_cache_bytes),
            *self.flags,
        ]


KINDS = {
    "llama": Kind("llama", _LLAMA, "blocks"),
    "fp8": Kind("llama", _LLAMA, "blocks", ("--kv-cache-dtype=fp8",)),
    "deepseek": Kind(
        "deepseek_v3",
        {
            "num_attention_heads": 16,
            "num_key_value_heads": 16,
            "q_lora_rank": 256,
            "kv_lora_rank": 512,
            "qk_nope_head_dim": 128,
            "qk_rope_head_dim": 64,
            "v_head_dim": 128,
            "first_k_dense_replace": 4,  # no layer has experts
        },
        "blocks",
    ),
    "windows": Kind(
        "gemma3_text",
        {
            "head_dim": 128,
            "layer_types": ["sliding_attention", "full_attention"] * 2,
            "query_pre_attn_scalar": 128,
            "sliding_window": 1_024,
        },
        "rows",
    ),
    "gpt_oss": Kind(
        "gpt_oss",
        {
            "head_dim": 64,
            "num_attention_heads": 16,
            "sliding_window": 128,
            # All experts are used, or rounding could select another and look like wrong KV.
            "num_local_experts": 4,
            "num_experts_per_tok": 4,
            "max_position_embeddings": 131_072,  # that of its YaRN
        },
        "rows",
    ),
    "qwen3_5": Kind(
        "qwen3_5_text",
        {
            "head_dim": 256,
            "layer_types": ["linear_attention", "full_attention"] * 2,
            "linear_key_head_dim": 128,
            "linear_value_head_dim": 128,
            "linear_num_key_heads": 4,
            "linear_num_value_heads": 8,
        },
        "rows",
        ("--gdn-prefill-backend=triton",),  # FlashInfer would compile its kernel for minutes
    ),
    "nemotron_h": Kind(
        "nemotron_h",
        {
            "head_dim": 128,
            "hybrid_override_pattern": "M*M*",
            "mamba_num_heads": 16,
            "mamba_head_dim": 64,
            "ssm_state_size": 128,
            "n_groups": 1,
            "chunk_size": 128,
        },
        "rows",
    ),
}
