"""Models with the shapes of real ones, and their caches. vLLM fills them with random weights."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

from bench.serving.gpu.servers import memory_arguments

_HEAD_SIZE: Final = 128
_VALUE_BYTES: Final = 2


class Model(NamedTuple):
    """A Llama in bfloat16.

    Attributes:
        gpu_tokens: the size of each engine's KV cache on the GPU.
        host_bytes: the host memory of each system.
    """

    name: str
    layers: int
    hidden_size: int
    mlp_size: int
    query_heads: int
    kv_heads: int
    vocabulary: int
    gpu_tokens: int
    host_bytes: int
    max_tokens: int = 33_024

    @property
    def token_bytes(self) -> int:
        """The KV of one token in all layers."""
        return self.layers * 2 * self.kv_heads * _HEAD_SIZE * _VALUE_BYTES

    def save(self, directory: Path) -> None:
        """Write the configuration, and a tokenizer with one word for each id."""
        config = {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "dtype": "bfloat16",
            "num_hidden_layers": self.layers,
            "hidden_size": self.hidden_size,
            "intermediate_size": self.mlp_size,
            "num_attention_heads": self.query_heads,
            "num_key_value_heads": self.kv_heads,
            "head_dim": _HEAD_SIZE,
            "vocab_size": self.vocabulary,
            "max_position_embeddings": self.max_tokens,
        }
        words = {f"t{number}": number for number in range(self.vocabulary)}
        tokenizer = {
            "version": "1.0",
            "added_tokens": [],
            "pre_tokenizer": {"type": "WhitespaceSplit"},
            "model": {"type": "WordLevel", "vocab": words, "unk_token": "t0"},
        }
        settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "t2"}
        files = {"config": config, "tokenizer": tokenizer, "tokenizer_config": settings}
        for name, content in files.items():
            (directory / f"{name}.json").write_text(json.dumps(content))

    def arguments(self, directory: Path) -> list[str]:
        """Return the arguments of `vllm serve`."""
        return [
            *(str(directory), "--load-format=dummy", f"--max-model-len={self.max_tokens}"),
            "--max-num-seqs=8",  # few CUDA graphs to capture
            *memory_arguments(self.gpu_tokens * self.token_bytes),
        ]


LARGE_PAGES: Final = Model(
    "llama-8b",
    layers=32,
    hidden_size=4_096,
    mlp_size=14_336,
    query_heads=32,
    kv_heads=8,
    vocabulary=128_256,
    gpu_tokens=65_536,
    host_bytes=28 << 30,
)
"""Llama 3.1 8B."""
ONE_RANK: Final = Model(
    "llama-70b-rank",
    layers=80,
    hidden_size=8_192,
    mlp_size=28_672 // 8,
    query_heads=64 // 8,
    kv_heads=8 // 8,
    vocabulary=128_256 // 8,
    gpu_tokens=65_536,
    host_bytes=4 << 30,
)
"""One rank of Llama 3.1 70B at TP 8. Tensor parallelism does not divide the hidden size."""
