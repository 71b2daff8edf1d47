"""Finds what a model's configuration adds to its fingerprint.

A fingerprint names a namespace, so its fields are fixed and omit most of the configuration. One
configuration per fingerprint, the reference, uses keys without extras. Any other is hashed into the
keys. docs/guides/transformers.md defines the reference.
"""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Final

import torch

from kvorum.client.engines import rope
from kvorum.client.engines.kv_cache import Model, base_model, text_config
from kvorum.client.engines.snapshot import Snapshot
from kvorum.core.fingerprint import Fingerprint

_LOG: Final = logging.getLogger(__name__)

_HARMLESS: Final = re.compile(
    r"_name_or_path|architectures|auto_map|transformers_version|transformers\.js_config|dtype"
    r"|use_cache|return_dict|output_(attentions|hidden_states|router_logits)|initializer_range"
    r"|id2label|label2id|problem_type|task_specific_params|(bos|eos|pad)_token_id"
    r"|tie_word_embeddings|(attention|hidden)_dropout|(attn|embd|resid)_pdrop|router_aux_loss_coef"
)
"""Fields without effect on the KV of given weights in evaluation mode. All others count."""

_IN_FINGERPRINT: Final = (
    *("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "head_dim"),
    *("num_attention_heads", "num_key_value_heads", "max_position_embeddings", "rope_parameters"),
    *("num_experts", "num_local_experts", "moe_intermediate_size", "attention_bias", "mlp_bias"),
    "quantization_config",
)
"""Fields that the fingerprint determines, directly or through the shapes of the weights."""


def canonical(value: object) -> Any:  # noqa: ANN401  # JSON
    """Convert `value` to JSON values that contain no address and do not depend on set order."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Mapping):
        return {str(key): canonical(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        items = [canonical(item) for item in value]
        return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    if hasattr(value, "tolist"):
        return value.tolist()
    if is_dataclass(value) and hasattr(value, "__dict__"):
        return canonical(vars(value))
    return re.sub(r" at 0x\w+", "", repr(value))


def config_fields(model: Model) -> dict[str, Any]:
    """Return the configuration fields that may affect the KV."""
    fields, text = _relevant(base_model(model).config.to_dict()), text_config(model)
    # Attention kernels differ only in rounding, except that SDPA skips soft-capping.
    if getattr(text, "attn_logit_softcapping", None) and text._attn_implementation != "sdpa":  # noqa: SLF001
        fields["softcapping_applied"] = True
    return fields


def deviations(model: Model, snapshot: Snapshot, fingerprint: Fingerprint) -> dict[str, Any]:
    """Return what separates `model` from the reference of `fingerprint`; empty if nothing does."""
    base, fields = snapshot.modules[""], config_fields(model)
    found: dict[str, Any] = {}
    try:
        found |= _module_edits(base, snapshot)
        same_class = type(base).__name__ in (base.config.architectures or [type(base).__name__])
        if (
            same_class
            and fingerprint.rope == rope.canonical_text(text_config(model))
            and fields == _reference(base, fingerprint)
        ):
            return found
    except Exception as error:  # noqa: BLE001  # constructors of any model; separate keys are safe
        _LOG.debug("no reference configuration: %r", error)
    return found | {"config": fields}


def _relevant(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {
        str(name): _relevant(value) if isinstance(value, dict) else canonical(value)
        for name, value in fields.items()
        if not _HARMLESS.fullmatch(str(name))
    }


def _reference(base: Model, fingerprint: Fingerprint) -> dict[str, Any]:
    config, name = base.config, fingerprint.model
    fields = config.to_dict()
    keys = (config.attribute_map.get(key, key) for key in _IN_FINGERPRINT)
    given = {key: fields[key] for key in keys if key in fields}
    # A config.json in a directory is no reference: it can be edited under the same fingerprint.
    if name == base.name_or_path and not Path(name).exists():
        published = type(config).from_pretrained(name, local_files_only=True)
        return _relevant(published.to_dict() | given)
    return _relevant(type(config)(**given, bos_token_id=None, eos_token_id=None).to_dict())


def _module_edits(base: Model, snapshot: Snapshot) -> dict[str, Any]:
    """Return the module state that differs from a model newly built from the same configuration.

    Modules copy fields when they are built, so the two disagree once either is edited.
    """
    with torch.random.fork_rng(devices=[]), torch.device("meta"):
        built = Snapshot(type(base)(copy.deepcopy(base.config)))
    edits = {
        name: snapshot.attributes.get(name)
        for name, value in built.attributes.items()
        if snapshot.attributes.get(name) != value
    }
    for path, module in snapshot.modules.items():
        if forward := snapshot.attributes.get(f"{path}forward"):
            name = getattr(forward, "__qualname__", "replaced")
            if name != type(module).forward.__qualname__:  # not merely wrapped, as by accelerate
                edits[f"{path}forward"] = name
        if hasattr(module, "create_position_ids_from_input_ids"):
            edits[f"{path}padding_idx"] = getattr(module, "padding_idx", None)
        if not (hasattr(module, "rope_type") and hasattr(module, "config")):
            continue
        for name, expected in Snapshot(type(module)(module.config)).tensors.items():
            actual = snapshot.tensors[path + name].cpu()
            # `model.half()` rounds the frequencies; loading a checkpoint in that type does not.
            dtype = torch.float32 if base.name_or_path else actual.dtype
            if not torch.allclose(actual.to(dtype), expected.to("cpu", dtype), rtol=1e-6, atol=0):
                edits[path + name] = actual.tolist()
    return edits
