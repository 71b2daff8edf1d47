"""Calibrates the `mixed` codec for a transformers model from its attention on a sample text.

    python -m kvorum.client.engines.calibrate MODEL TEXT OUTPUT [--share 0.2] [--tokens 512]

A head's *mass* is its share of attention on tokens other than the first (the attention sink of Xiao
et al., 2024). It is averaged over the second half of the sample and over the query heads that share
the KV head. The heads with the highest mass keep 16 bits.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch

from kvorum.client.engines.transformers.kv_cache import Model, base_model, text_config
from kvorum.core.codecs import Calibration
from kvorum.core.errors import InvalidArgumentError

TOKENS_DEFAULT: Final = 512
_TOKENS_MIN: Final = 16


def attention_mass(model: Model, tokens: Sequence[int]) -> list[list[float]]:
    """Return the attention mass of each KV head of each layer on a sample.

    Needs memory for layers * heads * tokens * tokens numbers.

    Raises:
        InvalidArgumentError: the sample is too short, or the model was not loaded with
            `attn_implementation="eager"` and so returns no attention weights.
    """
    if len(tokens) < _TOKENS_MIN:
        raise InvalidArgumentError(
            f"the sample has {len(tokens)} tokens", field="tokens", limit=f"{_TOKENS_MIN} or more"
        )
    ids = torch.tensor([list(tokens)], device=model.device)
    with torch.inference_mode():
        attentions = base_model(model)(
            input_ids=ids, output_attentions=True, use_cache=False
        ).attentions
    if not attentions or attentions[0] is None:
        raise InvalidArgumentError(
            "the model returns no attention weights",
            field="model",
            hint='load it with attn_implementation="eager"',
        )
    kv_heads = int(text_config(model).num_key_value_heads)
    return [_layer_mass(layer, kv_heads) for layer in attentions]


def _layer_mass(attention: torch.Tensor, kv_heads: int) -> list[float]:
    """Return the mass of each KV head from attention [1, query heads, tokens, tokens]."""
    late = attention[0, :, attention.shape[2] // 2 :, 1:].float().sum(-1).mean(-1)
    mass: list[float] = late.reshape(kv_heads, -1).mean(-1).tolist()
    return mass


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the calibration command."""
    parser = argparse.ArgumentParser(prog="python -m kvorum.client.engines.calibrate")
    parser.add_argument("model", help="name or directory of the model, as in its fingerprint")
    parser.add_argument("text", type=Path, help="file with a sample of typical input")
    parser.add_argument("output", type=Path, help="calibration file to write")
    parser.add_argument("--share", type=float, default=0.2, help="share of heads that keep 16 bits")
    parser.add_argument("--tokens", type=int, default=TOKENS_DEFAULT, help="sample tokens to use")
    args = parser.parse_args(arguments)
    library: Any = __import__("transformers")
    tokenizer = library.AutoTokenizer.from_pretrained(args.model)
    model = library.AutoModelForCausalLM.from_pretrained(
        args.model, attn_implementation="eager", dtype=torch.float32
    ).eval()
    tokens = tokenizer(args.text.read_text(encoding="utf-8")).input_ids[: args.tokens]
    name = Path(args.model).resolve().name if Path(args.model).is_dir() else args.model
    calibration = Calibration.choose(name, attention_mass(model, tokens), args.share)
    args.output.write_text(calibration.text(), encoding="utf-8")


if __name__ == "__main__":
    main()
