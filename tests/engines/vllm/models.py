"""Small random models of each family, and prompts for them."""

import json
import random
from typing import NamedTuple

import torch
import transformers
from safetensors.torch import save_file

VOCABULARY = 512
SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "initializer_range": 0.15,  # large enough that any wrong page changes the output
}


def save_model(directory, kind="llama", *, seed=0, **config):
    torch.manual_seed(seed)
    config = transformers.AutoConfig.for_model(kind, **(SIZES | config))
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    return directory


def save_adapter(directory, seed):
    directory.mkdir(exist_ok=True)
    torch.manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.v_proj.lora_{}.weight"
    weights = {name.format("A"): torch.randn(8, 128), name.format("B"): torch.randn(64, 8) / 8}
    save_file(weights, directory / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["v_proj"]}
    (directory / "adapter_config.json").write_text(json.dumps(config))
    return str(directory)


def tokens(count, seed):
    return random.Random(seed).choices(range(8, VOCABULARY), k=count)


class Family(NamedTuple):
    """A model's configuration, the engine arguments that it needs on a CPU, and its format."""

    config: dict
    arguments: dict
    format: str = "rows"

    @property
    def block_tokens(self):
        return self.arguments.get("block_size", 128)


# The CPU's Mamba2 kernel returns only the final state of a step, so a step is one block.
_MAMBA2 = {"max_num_batched_tokens": 128, "max_num_seqs": 16}
_FOUR_LAYERS = {"num_hidden_layers": 4, "tie_word_embeddings": False}
FAMILIES = {
    "llama": Family({}, {}, "blocks"),
    "gemma3_text": Family(
        _FOUR_LAYERS
        | {
            "layer_types": ["sliding_attention", "full_attention"] * 2,
            "head_dim": 32,
            "sliding_window": 128,
        },
        {},
    ),
    "granitemoehybrid": Family(
        _FOUR_LAYERS
        | {
            "layer_types": ["mamba", "attention"] * 2,
            "num_local_experts": 0,
            "num_experts_per_tok": 0,
            "shared_intermediate_size": 128,
            "mamba_n_heads": 8,
            "mamba_d_head": 32,
            "mamba_d_state": 16,
            "mamba_chunk_size": 64,
        },
        _MAMBA2,
    ),
    "nemotron_h": Family(
        _FOUR_LAYERS
        | {
            "hybrid_override_pattern": "M*M*",
            "head_dim": 32,
            "mamba_num_heads": 8,
            "mamba_head_dim": 32,
            "ssm_state_size": 16,
            "n_groups": 1,
            "chunk_size": 64,
        },
        _MAMBA2,
    ),
    "qwen3_next": Family(
        _FOUR_LAYERS
        | {
            "layer_types": ["linear_attention", "full_attention"] * 2,
            # A page of 256 tokens then also fits the float32 state of CPUs with AVX-512 BF16.
            "head_dim": 128,
            "linear_key_head_dim": 128,
            "linear_value_head_dim": 128,
            "linear_num_key_heads": 2,
            "linear_num_value_heads": 2,
            "num_experts": 4,
            "num_experts_per_tok": 2,
            "moe_intermediate_size": 128,
            "shared_expert_intermediate_size": 128,
        },
        {"dtype": "bfloat16", "block_size": 256},
    ),
}


def save_family(directory, kind, **config):
    return save_model(directory, kind, **(FAMILIES[kind].config | config))
