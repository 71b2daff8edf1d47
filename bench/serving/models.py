"""The benchmark's models, with random weights, and the engines' arguments."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

VOCABULARY: Final = 1_024
RUNNING_REQUESTS: Final = 4
TOKEN_BYTES: Final = 4 << 10
KV_CACHE_BYTES: Final = 64 << 20
"""Of each engine: 16,384 tokens in all layers."""
_SIZES: Final = {
    "vocab_size": VOCABULARY,
    "hidden_size": 256,
    "intermediate_size": 1_024,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "max_position_embeddings": 4_096,
    "tie_word_embeddings": False,
}
MODELS: Final = {
    "dense": {"model_type": "llama"},
    "hybrid": {
        "model_type": "gemma3_text",
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "sliding_window": 512,
    },
}
PACED: Final = {
    "model_type": "llama",
    "num_hidden_layers": 80,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 128,
    "dtype": "bfloat16",
    "hidden_size": 32,
    "intermediate_size": 32,
    "max_position_embeddings": 4_608,
}
"""The KV of one rank of Llama 3 70B at TP 8. Its layers never run, so their weights are tiny."""
PACED_LONG: Final = PACED | {"num_hidden_layers": 5, "max_position_embeddings": 73_728}
"""A sixteenth of its layers, so that prompts of 16 times the length fit in the same caches."""
LAYER_TOKEN_BYTES: Final = 512
"""The KV of one token in one layer of those."""


def with_windows(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return a paced model with a layer of Gemma 3's sliding window before each of its own."""
    layers = ["sliding_attention", "full_attention"] * model["num_hidden_layers"]
    return {
        **model,
        "model_type": "gemma3_text",
        "num_hidden_layers": len(layers),
        "layer_types": layers,
        "sliding_window": 1_024,
    }


def save(model: Mapping[str, object], directory: Path) -> None:
    """Write `PACED`, `PACED_LONG` or one of `MODELS`."""
    import torch  # noqa: PLC0415  # only the forked processes have it loaded
    import transformers  # noqa: PLC0415  # likewise

    torch.manual_seed(0)
    transformers.logging.disable_progress_bar()
    config = transformers.AutoConfig.for_model(**{**_SIZES, **model})
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(directory)


def arguments(
    directory: Path, kv_cache_bytes: int = KV_CACHE_BYTES, dtype: str = "float32"
) -> list[str]:
    """Return the arguments of `vllm serve`."""
    return [
        *(str(directory), f"--dtype={dtype}", "--enforce-eager", "--skip-tokenizer-init"),
        f"--max-num-seqs={RUNNING_REQUESTS}",
        f"--kv-cache-memory-bytes={kv_cache_bytes}",
    ]
