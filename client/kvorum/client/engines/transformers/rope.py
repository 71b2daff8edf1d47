"""Normalizes a model's rotary settings, whose form differs between transformers releases."""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final

from kvorum.core import limits

_LENGTH_DEPENDENT: Final = frozenset({"dynamic", "longrope"})


def canonical_text(config: Any) -> str:  # noqa: ANN401  # a configuration of transformers
    """Return the rotary settings as canonical JSON, "none" without any.

    Settings that are too long for a fingerprint, such as a factor for every frequency, are
    replaced by their SHA-256.
    """
    layers = settings(config)
    if not layers:
        return "none"
    partial = getattr(config, "partial_rotary_factor", None)
    for entry in layers:
        entry.setdefault("partial_rotary_factor", 1.0 if partial is None else partial)
    positions = getattr(config, "max_position_embeddings", None)
    text = canonical_json({"layers": layers, "positions": positions})
    return text if len(text) <= limits.FINGERPRINT_TEXT_BYTES_MAX else text_checksum(text)


def tokens_max(config: Any) -> int | None:  # noqa: ANN401  # a configuration of transformers
    """Return the prompt length up to which the rotary embedding is the same; None for any."""
    bounds = [
        kind.get("original_max_position_embeddings")
        or getattr(config, "original_max_position_embeddings", None)
        or config.max_position_embeddings
        for kind in settings(config)
        if depends_on_length(kind["rope_type"])
    ]
    return min(*bounds, config.max_position_embeddings) if bounds else None


def depends_on_length(rope_type: object) -> bool:
    """Whether a rotary type, or any in a mapping by layer type, changes for long prompts."""
    return rope_type is not None and any(kind in str(rope_type) for kind in _LENGTH_DEPENDENT)


def stays_stretched(module: object, prompt_tokens: int) -> bool:
    """Whether a dynamic rotary module would reuse the frequencies of an earlier, longer request.

    It resets them only for a prompt strictly shorter than its original length.
    """
    state = vars(module)
    original = state.get("original_max_seq_len")
    if original is None or prompt_tokens < original:
        return False
    return any(state[name] > original for name in state if name.endswith("max_seq_len_cached"))


def clear_position_offsets(model: Any) -> None:  # noqa: ANN401  # a model of transformers
    """Clear the last request's image offsets, which Qwen-VL models apply to any filled cache."""
    for module in model.modules():
        if "rope_deltas" in vars(module):
            module.rope_deltas = None


def settings(config: Any) -> list[dict[str, Any]]:  # noqa: ANN401  # see above
    """Return the rotary settings of a model's configuration, in the form of newer releases.

    One entry for each kind of layer that has settings of its own, usually one; none for a model
    without rotary embedding. Every entry has "rope_type" and "rope_theta".
    """
    parameters = (
        getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    )
    kinds = [entry for entry in parameters.values() if isinstance(entry, dict)] or [parameters]
    theta = getattr(config, "rope_theta", None)
    if not parameters and theta is None:
        return []
    found = []
    for kind in kinds:
        entry = {name: value for name, value in kind.items() if name != "type"}
        entry.setdefault("rope_type", kind.get("type", "default"))
        entry.setdefault("rope_theta", theta)
        if entry["rope_theta"] is not None:
            entry["rope_theta"] = float(entry["rope_theta"])
        found.append(entry)
    return found


def canonical_json(content: object) -> str:
    """Serialize `content` so that equal values give equal text."""
    return json.dumps(content, sort_keys=True, separators=(",", ":"), default=str)


def text_checksum(text: str) -> str:
    """Return "sha256:" and the SHA-256 of `text`."""
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"
