"""The model families whose sizes were checked, and what their configurations leave unsaid."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_TIED: Final = {"tie_word_embeddings": True}
_GEMMA: Final = _TIED | {"gated_mlp": True, "head_dim": 256}
_GATED_ATTENTION: Final = {"attn_output_gate": True}
_UNGATED: Final = {"gated_mlp": False}
_GPT: Final = _TIED | _UNGATED | {"mlp_ratio": 4}
_AS_WRITTEN: Final = """
    apertus arcee bamba deepseek_ref deepseek_v2 deepseek_v3 deepseek_v32 deepseek_v4 ernie4_5
    ernie4_5_moe exaone4 exaone_moe glm glm4 glm4_moe glm4_moe_lite glm_moe_dsa gpt_oss granite
    granitemoe granitemoehybrid granitemoeshared internlm3 jamba kimi_k2 kimi_linear llama mimo
    mimo_v2_flash minimax_m2 minimax_m3 minimax_m3_vl ministral ministral3 mistral mixtral
    nemotron-nas olmo olmo2 olmo3 olmoe phi3 phimoe qwen2 qwen2_5_vl qwen2_moe qwen2_vl qwen3
    qwen3_moe qwen3_vl qwen3_vl_moe seed_oss smollm3 solar_open stablelm step3p5 step3p7
"""

FAMILIES: Final[Mapping[str, Mapping[str, object]]] = {
    **{name: {} for name in _AS_WRITTEN.split()},
    "cohere": _TIED,
    "cohere2": _TIED | {"sliding_window_pattern": 4},
    "falcon": _GPT,
    "falcon_h1": {"parallel_mamba": True},
    "gemma": _GEMMA,
    "gemma2": _GEMMA | {"sliding_window_pattern": 2},
    "gemma3": _GEMMA
    | {
        "sliding_window_pattern": 6,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "vocab_size": 262_208,
    },
    "gemma3n": _GEMMA | {"sliding_window_pattern": 5},
    "gemma4": _GEMMA | {"sliding_window_pattern": 6},
    "gemma4_unified": _GEMMA | {"sliding_window_pattern": 6},
    "gpt2": _GPT,
    "gpt_bigcode": _GPT,
    "gpt_neox": _UNGATED,
    "llama4": {"n_shared_experts": 1},
    "nemotron": _UNGATED,
    "nemotron_h": _UNGATED | {"mamba_ssm_cache_dtype": "float32", "single_block_layers": True},
    "opt": _TIED | _UNGATED,
    "phi": _UNGATED,
    "qwen3_5": _GATED_ATTENTION,
    "qwen3_5_moe": _GATED_ATTENTION,
    "qwen3_next": _GATED_ATTENTION | {"full_attention_interval": 4},
    "starcoder2": _TIED | _UNGATED,
}
"""Default values by `model_type`, without its suffix `_text`.

`gated_mlp`, `parallel_mamba` and `single_block_layers` stand for what a family's code fixes.
"""
