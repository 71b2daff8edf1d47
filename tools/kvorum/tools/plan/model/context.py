"""The longest sequence that a model's configuration allows."""

from __future__ import annotations

from typing import Final

from kvorum.tools.plan.model.config import Config

_LENGTHS: Final = (
    *("max_position_embeddings", "n_positions", "max_seq_len", "seq_length"),
    *("max_sequence_length", "model_max_length"),
)
_NUMBER_MAX: Final = 2**32


def context_tokens(config: Config) -> int:
    """Return the context, with any extension by RoPE scaling; 0 if it is not stated."""
    stated = max(_number(config.get(name)) for name in _LENGTHS)
    scaling = config.get("rope_scaling", "rope_parameters")
    # Gemma 3 and Llama 3 state the length after scaling.
    if not isinstance(scaling, dict) or config.family.startswith("gemma3"):
        return int(stated)
    if scaling.get("rope_type") == "llama3":
        return int(stated)
    original = _number(scaling.get("original_max_position_embeddings")) or stated
    return int(max(stated, original * _number(scaling.get("factor"))))


def _number(value: object) -> float:
    return value if isinstance(value, int | float) and 0 < value <= _NUMBER_MAX else 0
