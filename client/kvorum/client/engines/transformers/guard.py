"""Decides for each request whether a model's KV may be shared, and under which keys.

A fingerprint names a namespace, so its fields are fixed and omit most of the configuration. One
configuration per fingerprint, the reference (see docs/guides/transformers.md), uses keys without
extras. Any other is hashed into the keys, and so are adapters, which may change between requests.
Any other change to the model after the guard was created bypasses the cache.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import re
import sys
from collections.abc import Hashable, Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Final

import torch
import transformers

from kvorum.client.buffers.weights import checksums, tensors_checksum, versions
from kvorum.client.engines.shared.model_code import has_foreign_hooks
from kvorum.client.engines.shared.model_identity import code_digest
from kvorum.client.engines.transformers import custom_code, identity, rope
from kvorum.client.engines.transformers.kv_cache import Model, base_model, text_config
from kvorum.client.engines.transformers.snapshot import WRAPPED, Snapshot
from kvorum.core.errors import FingerprintError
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
_PER_TOKEN_ADAPTERS: Final = (
    *("LORA", "ADALORA", "IA3", "LOHA", "LOKR", "OFT", "BOFT", "VERA", "FOURIERFT", "HRA"),
    "LN_TUNING",
)
"""PEFT methods known to transform each token independently of the rest of the prompt."""

_HARMLESS_PEFT_FIELDS: Final = frozenset(
    {"auto_mapping", "base_model_name_or_path", "inference_mode", "peft_version", "revision"}
)
_ADAPTER_DIGESTS_MAX: Final = 1024
OBSERVERS: Final = ("transformers", "kvorum")
"""Packages whose forward hooks do not change the KV."""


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
    if code := custom_code.source_digest(snapshot):
        found["code"] = code
    try:
        found |= _module_edits(base, snapshot)
        same_class = type(base).__name__ in (base.config.architectures or [type(base).__name__])
        if (
            same_class
            and not _is_from_hub(base)
            and fingerprint.rope == rope.canonical_text(text_config(model))
            and fields == _reference(base.config)
        ):
            return found
    except Exception as error:  # noqa: BLE001  # constructors of any model; separate keys are safe
        _LOG.debug("no reference configuration: %r", error)
    return found | {"config": fields, "transformers": transformers.__version__}


def _is_from_hub(base: Model) -> bool:
    """Releases up to 0.7.0 stored such a model's blocks without extras, for any `config.json`."""
    return bool(base.name_or_path) and not Path(base.name_or_path).exists()


def _relevant(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {
        str(name): _relevant(value) if isinstance(value, dict) else canonical(value)
        for name, value in fields.items()
        if not _HARMLESS.fullmatch(str(name))
    }


def _reference(config: Any) -> dict[str, Any]:  # noqa: ANN401  # a configuration of transformers
    """Return the defaults of its class. A `config.json` can change under the same fingerprint."""
    fields = config.to_dict()
    keys = (config.attribute_map.get(key, key) for key in _IN_FINGERPRINT)
    given = {key: fields[key] for key in keys if key in fields}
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
        # The checksum of the weights omits these, such as the scale of Gemma's embeddings.
        unsaved = () if hasattr(module, "rope_type") else module._non_persistent_buffers_set  # noqa: SLF001
        for name in snapshot.tensors.keys() & {path + name for name in unsaved}:
            edits[name] = tensors_checksum({name: snapshot.tensors[name]})
        if forward := snapshot.attributes.get(f"{path}forward"):
            name = getattr(forward, "__qualname__", "replaced")
            if name != type(module).forward.__qualname__:  # not merely wrapped, as by accelerate
                function = getattr(forward, "func", forward)  # of a `partial`
                edits[f"{path}forward"] = name, code_digest([function])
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


class UncacheableError(Exception):
    """The request must run without the cache; the message is the reason."""


def _custom_state(snapshot: Snapshot) -> str:
    try:
        return custom_code.state_digest(snapshot)
    except Exception as error:  # reading a program's objects can run any code
        raise UncacheableError("custom code reads state that cannot be identified") from error


class ModelGuard:
    """Compares a model with the fingerprint that its client uses.

    Raises:
        FingerprintError: only one of model and fingerprint has an adapter.
    """

    def __init__(self, model: Model, fingerprint: Fingerprint, *, verify_weights: bool) -> None:
        self._model = model
        self._verify_weights = verify_weights
        self._active = identity.active_adapters(model)
        if bool(self._active) != (fingerprint.adapter != identity.NO_ADAPTER):
            raise FingerprintError(
                f"adapter is {fingerprint.adapter!r}, "
                f"but the model's active adapters are {list(self._active)}",
                field="fingerprint.adapter",
                limit="the adapters that are active",
            )
        snapshot = Snapshot(model)
        self._config = config_fields(model)
        self._attributes = snapshot.attributes
        # BERT-style models. Check the layers, because some decoders' configs have the field too.
        self._is_encoder = {
            value for name, value in snapshot.attributes.items() if name.endswith(".is_decoder")
        } == {False}
        self._checksums = checksums(snapshot.tensors)
        self._versions: dict[str, Hashable] = {}
        self._deviations = deviations(model, snapshot, fingerprint)
        self._custom_state: str | None = None
        with contextlib.suppress(UncacheableError):  # then every request gets that error
            self._custom_state = _custom_state(snapshot)
        if self._custom_state:
            self._deviations["custom state"] = self._custom_state
        if not identity.has_revision(model, fingerprint.weights_revision, self._checksums):
            self._deviations["weights"] = tensors_checksum(snapshot.tensors)
        self._adapter_digests: dict[str, str] = {}
        self._fingerprinted_adapter = None if self._active else identity.NO_ADAPTER
        if self._active and self._adapter_matches(snapshot, fingerprint.adapter):
            self._fingerprinted_adapter = self._adapter_digest(snapshot, None)

    def variant(
        self, prompt_tokens: int, adapter: str | None = None, *, quick: bool = False
    ) -> str | None:
        """Return a digest of what affects the KV beyond the fingerprint; None if nothing does.

        Args:
            prompt_tokens: length of the prompt.
            adapter: the adapter that the request names; None for the active ones.
            quick: rely on version counters even with `verify_weights`, shortly after a full check.

        Raises:
            UncacheableError: the KV cannot be identified.
        """
        snapshot = Snapshot(self._model)
        self._check_mode()
        self._check_adapters(snapshot, adapter)
        if any(rope.stays_stretched(one, prompt_tokens) for one in snapshot.modules.values()):
            raise UncacheableError("an earlier request stretched the rotary embedding")
        if snapshot.attributes != self._attributes or config_fields(self._model) != self._config:
            raise UncacheableError("the configuration changed since the model was connected")
        if _custom_state(snapshot) != self._custom_state:
            raise UncacheableError("the state of custom code changed since the model was connected")
        current = versions(snapshot.tensors)
        if (self._verify_weights and not quick) or current != self._versions:
            if checksums(snapshot.tensors) != self._checksums:
                raise UncacheableError("the weights changed since the model was connected")
            self._versions = current
        parts = dict(self._deviations)
        if (digest := self._adapter_digest(snapshot, adapter)) != self._fingerprinted_adapter:
            parts["adapter"] = digest
        return rope.text_checksum(rope.canonical_json(canonical(parts))) if parts else None

    def _check_mode(self) -> None:
        model, config = self._model, text_config(self._model)
        device = model.device.type
        if (
            torch.amp.is_autocast_available(device)
            and torch.is_autocast_enabled(device)
            and torch.get_autocast_dtype(device) != model.dtype
        ):
            raise UncacheableError("autocast changes the model's precision")
        bidirectional = getattr(config, "use_bidirectional_attention", None) in (True, "all")
        if bidirectional or self._is_encoder or getattr(config, "is_causal", None) is False:
            raise UncacheableError("the model's attention is not causal")
        modules = list(model.modules())
        for module in modules:
            state = vars(module)
            # New adapter layers start in training mode, which matters only with dropout.
            if module.training and (
                module is model or state.get("p") or state.get("attention_dropout")
            ):
                raise UncacheableError("the model is in training mode")
        if has_foreign_hooks(modules, OBSERVERS):
            raise UncacheableError("the model has forward hooks")

    def _check_adapters(self, snapshot: Snapshot, requested: str | None) -> None:
        configs = getattr(self._model, "peft_config", {})
        if requested is not None and any(one.peft_type != "LORA" for one in configs.values()):
            raise UncacheableError("adapter_names is used with an adapter other than LoRA")
        active = identity.active_adapters(self._model)
        names = {*active, requested}
        for layer in snapshot.adapter_layers.values():
            if not hasattr(layer, "active_adapters"):
                raise UncacheableError("the adapter type is not supported")
            if layer.disable_adapters and vars(layer).get("merged_adapters"):
                raise UncacheableError("the forward pass will unmerge a disabled adapter")
            names.update(layer.active_adapters)
        for config in (configs[name] for name in names & configs.keys()):
            if getattr(config, "use_dora", False) and _caches_dora_norms():
                raise UncacheableError("DoraCaching may hold the norms of other weights or scales")
            if (
                getattr(config, "peft_type", None) not in _PER_TOKEN_ADAPTERS
                or getattr(config, "alora_invocation_tokens", None)
                or getattr(config, "arrow_config", None)
            ):
                raise UncacheableError(
                    "the adapter type is not supported"
                    if active == self._active
                    else "another adapter is active"
                )

    def _adapter_matches(self, snapshot: Snapshot, fingerprinted: str) -> bool:
        """Whether the active adapters are the fingerprinted ones, applied as configured."""
        if " sha256:" in fingerprinted and identity.adapter_identity(self._model) != fingerprinted:
            return False
        for layer in snapshot.adapter_layers.values():
            state = vars(layer)
            if state.get("merged_adapters") or in_use(layer, None) != list(self._active):
                return False
            for name, scaling in state.get("scaling", {}).items():
                if name not in self._active:
                    continue
                alpha = state.get("lora_alpha", state.get("alpha", {})).get(name)
                stabilized = getattr(self._model.peft_config[name], "use_rslora", False)
                if alpha is None or not math.isclose(
                    scaling * layer.r[name] ** (0.5 if stabilized else 1), alpha
                ):
                    return False
        return True

    def _adapter_digest(self, snapshot: Snapshot, requested: str | None) -> str:
        """Return a SHA-256 of the weights and settings of the adapters that a request uses."""
        settings: dict[str, Any] = {}
        tensors: dict[str, torch.Tensor] = {}
        used: set[str] = set()
        for path, layer in snapshot.adapter_layers.items():
            state = vars(layer)
            merged = state.get("merged_adapters", [])
            for order, name in enumerate(merged or in_use(layer, requested)):
                key = f"{path}.{order}"
                if own := adapter_tensors(layer, name, key):
                    tensors |= own
                    used.add(name)
                    settings[key] = {"merged": bool(merged)} | {
                        field: values[name]
                        for field, values in state.items()
                        if type(values) is dict and field[0] != "_" and name in values
                    }
        if not used:
            return identity.NO_ADAPTER
        for name, config in getattr(self._model, "peft_config", {}).items():
            if name in used:
                fields = vars(config)
                settings[name] = {key: fields[key] for key in fields.keys() - _HARMLESS_PEFT_FIELDS}
        # PEFT has a separate forward pass for `adapter_names`, which rounds differently.
        text = rope.canonical_json(canonical([settings, requested]))
        memo = rope.text_checksum(f"{text}{checksums(tensors)}")
        if memo not in self._adapter_digests:
            if len(self._adapter_digests) >= _ADAPTER_DIGESTS_MAX:
                self._adapter_digests.clear()
            if any(tensor.is_meta for tensor in tensors.values()):
                raise UncacheableError("the adapter's weights are not in memory")
            self._adapter_digests[memo] = tensors_checksum(tensors, prefix=text)
        return self._adapter_digests[memo]


def _caches_dora_norms() -> bool:
    return bool(getattr(sys.modules.get("peft.tuners.lora.dora"), "ENABLE_DORA_CACHING", False))


def in_use(layer: Model, requested: str | None) -> list[str]:
    """Return the adapters that a PEFT layer applies to a request, which may name one."""
    if getattr(layer, "disable_adapters", True):
        return []
    return list(layer.active_adapters) if requested is None else [requested]


def adapter_tensors(layer: Model, name: str, path: str) -> dict[str, torch.Tensor]:
    """Return the tensors of one adapter; a PEFT layer keeps them in containers keyed by name."""
    found: dict[str, torch.Tensor] = {}
    for field, child in vars(layer)["_modules"].items():
        if field in WRAPPED or child is None:
            continue
        if not hasattr(child, "keys"):
            found |= adapter_tensors(child, name, f"{path}.{field}")
        elif name in child:
            part = child[name]
            parts = (
                {"": part} if isinstance(part, torch.Tensor) else part.state_dict(keep_vars=True)
            )
            found |= {f"{path}.{field}.{key}": tensor for key, tensor in parts.items()}
    return found
