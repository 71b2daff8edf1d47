"""Computes the fingerprint of a transformers model.

Two workers may share KV only if their fingerprints are equal, so a field that the model does not
report is computed from its bytes, never guessed. Existing namespaces depend on these values:
anything else that affects the KV belongs in `guard`, which adds it to the keys.
"""

from __future__ import annotations

import copy
import json
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

from kvorum.client.buffers.weights import checksums, tensors_checksum, weights_checksum
from kvorum.client.engines.transformers import rope
from kvorum.client.engines.transformers.kv_cache import CacheShape, Model, base_model, text_config
from kvorum.client.engines.transformers.rope import canonical_json, text_checksum
from kvorum.client.engines.transformers.snapshot import Snapshot
from kvorum.core import limits
from kvorum.core.fingerprint import AdapterName, Fingerprint

Tokenizer: TypeAlias = Any
"""A transformers tokenizer, fast or slow."""

NO_ADAPTER: Final = "none"
NO_TOKENIZER: Final = "none"

_revisions: weakref.WeakKeyDictionary[Model, dict[str, str]] = weakref.WeakKeyDictionary()
"""For each model and revision, the state of the weights when it was first fingerprinted."""


def fingerprint_of(
    model: Model,
    tokenizer: Tokenizer | None = None,
    *,
    name: str | None = None,
    revision: str | None = None,
    block_tokens: int = limits.BLOCK_TOKENS_DEFAULT,
) -> Fingerprint:
    """Build the fingerprint of the KV that `model` computes in this process.

    Args:
        model: a transformers causal language model, with or without PEFT adapters.
        tokenizer: its tokenizer; None if prompts are token ids, which gives another fingerprint.
        name: name of the model; None takes it from the configuration.
        revision: commit or release of the weights; None uses a checksum of all weights.
        block_tokens: tokens per block.

    Returns:
        A fingerprint whose layers, heads and element type were read from the model's own cache.

    Raises:
        InvalidArgumentError: the model's KV cannot be cached; see `CacheShape.probe`.
        FingerprintError: a field is out of range, or the weights are not in memory.
    """
    shape = CacheShape.probe(model)
    revision = _revision(model, revision)
    state = text_checksum(repr(checksums(Snapshot(model).tensors)))
    _revisions.setdefault(base_model(model), {}).setdefault(revision, state)
    return Fingerprint(
        model=name or _name(model),
        weights_revision=revision,
        tokenizer=NO_TOKENIZER if tokenizer is None else tokenizer_checksum(tokenizer),
        adapter=adapter_identity(model),
        kv_dtype=shape.kv_dtype,
        layout="LKHTD",
        layers=shape.layers,
        kv_heads=shape.kv_heads,
        head_size=shape.head_size,
        rope=rope.canonical_text(text_config(model)),
        tp_size=1,
        pp_size=1,
        cp_size=1,
        block_tokens=block_tokens,
        codec_class="lossless",
    )


def has_revision(model: Model, revision: str, current: dict[str, Hashable]) -> bool:
    """Whether `revision` describes the base weights, whose checksums are `current`.

    A revision that is no checksum is trusted unless this model had other weights under it.
    """
    base = base_model(model)
    if known := _revisions.get(base, {}).get(revision):
        return known == text_checksum(repr(current))
    return not revision.startswith("sha256:") or revision.startswith(weights_checksum(base))


def tokenizer_checksum(tokenizer: Tokenizer) -> str:
    """Return the tokenizer's class and a SHA-256 of everything that determines its token ids."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        content = {
            "vocabulary": tokenizer.get_vocab(),
            "added": {
                str(key): str(token) for key, token in tokenizer.added_tokens_decoder.items()
            },
            "settings": {key: repr(value) for key, value in tokenizer.init_kwargs.items()},
        }
    else:
        content = json.loads(backend.to_str())
        # The last call's padding and truncation are state, not identity.
        content.pop("padding", None)
        content.pop("truncation", None)
    return f"{type(tokenizer).__name__} {text_checksum(canonical_json(content))}"


def adapter_identity(model: Model) -> str:
    """Return "none", or the names of the active PEFT adapters and a checksum over them.

    Raises:
        FingerprintError: an adapter's weight is not in memory.
    """
    active = active_adapters(model)
    if not active:
        return NO_ADAPTER
    tensors = {
        key: tensor.detach()
        for key, tensor in model.state_dict().items()
        if any(name in key.split(".") for name in active)
    }

    def text(show: Callable[[object], str]) -> str:
        settings = {name: show(model.peft_config[name]) for name in active}
        return f"{'+'.join(active)} {tensors_checksum(tensors, prefix=canonical_json(settings))}"

    identity = AdapterName(text(_stable_repr))
    identity.alias = text(repr)  # stable only with a fixed PYTHONHASHSEED
    return str(identity) if identity == identity.alias else identity


def active_adapters(model: Model) -> tuple[str, ...]:
    """Return the names of the adapters that change what `model` computes now, in their order."""
    if not getattr(model, "peft_config", None):
        return ()
    if any(getattr(module, "disable_adapters", False) is True for module in model.modules()):
        return ()
    active = model.active_adapters
    try:
        names: Iterable[str] = active() if callable(active) else active
    except ValueError:  # transformers knows only the adapters that it loaded itself
        layers = Snapshot(model).adapter_layers.values()
        names = dict.fromkeys(
            name for one in layers for name in getattr(one, "active_adapters", ())
        )
    return tuple(names)


def _name(model: Model) -> str:
    base = base_model(model)
    name = str(getattr(base, "name_or_path", "") or type(base).__name__)
    # Directory paths differ between hosts; the revision identifies the weights.
    return Path(name).resolve().name if Path(name).is_dir() else name


def _revision(model: Model, revision: str | None) -> str:
    base = base_model(model)
    # Not the commit that it was loaded from: it may have been trained or merged since.
    text = revision or weights_checksum(base)
    quantization = getattr(base.config, "quantization_config", None)
    if quantization is None:
        return text
    as_dict = quantization if isinstance(quantization, Mapping) else quantization.to_dict()
    return f"{text} quantized {text_checksum(canonical_json(as_dict))}"


class _SortedSet(set[object]):
    def __repr__(self) -> str:
        return "{" + ", ".join(sorted(map(repr, self))) + "}"


def _stable_repr(config: object) -> str:
    """Return `repr(config)` with its sets sorted; their order depends on the hash seed."""
    config = copy.copy(config)
    for name, value in getattr(config, "__dict__", {}).items():
        if isinstance(value, set) and value:
            setattr(config, name, _SortedSet(value))
    return repr(config)
