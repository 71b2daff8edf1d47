"""Identifies a LoRA adapter by its files, with the same result in every process and engine."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.client.engines.shared.model_files import digest, files_digest
from kvorum.client.engines.vllm.model import weights
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN
from kvorum.core.errors import FingerprintError

Versions: TypeAlias = tuple[tuple[Path, int, int, int], ...]
"""The path, inode, size and change time of each file."""

_WEIGHT_FILES: Final = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")
"""vLLM reads the first of these that exists."""
_OPTIONS: Final = ("enable_embedding_modules", "enable_moe_shared_loras")
"""Options of an engine that change which parts of an adapter it applies."""


class Adapter(NamedTuple):
    """An adapter's identity, and the files that it was derived from, if any."""

    identity: str
    files: Versions = ()


UNKNOWN_ADAPTER: Final = Adapter(UNKNOWN)


def file_versions(location: str) -> Versions:
    """Describe an adapter's files without reading them; none if they are not on this machine."""
    try:
        files = weights.weight_files(location)
        candidates = (files[0].with_name(name) for name in _WEIGHT_FILES)
        loaded = [file for file in candidates if file.is_file()][:1]
        files += [*loaded, files[0].with_name("adapter_config.json")]
        statuses = {file: file.stat() for file in files}
    except (OSError, LookupError, ValueError):
        return ()
    return tuple((file, at.st_ino, at.st_size, at.st_ctime_ns) for file, at in statuses.items())


def identify(vllm_config: Any, lora: Any) -> Adapter:
    """Return the adapter that a worker would load now for a `LoRARequest`."""
    versions = file_versions(lora.lora_path)
    try:
        content = files_digest([file for file, *_ in versions])
    except FingerprintError:
        return UNKNOWN_ADAPTER
    if not versions or file_versions(lora.lora_path) != versions:
        return UNKNOWN_ADAPTER
    return Adapter(identity_of(vllm_config, content, is_3d=lora.is_3d_lora_weight), versions)


def identity_of(vllm_config: Any, content: str, *, is_3d: bool) -> str:
    """Combine the digest of an adapter with the settings that change what it computes."""
    config = vllm_config.lora_config
    settings = {name: value for name in _OPTIONS if (value := getattr(config, name, None))}
    if config.target_modules is not None:
        settings["target_modules"] = sorted(config.target_modules)
    if config.lora_dtype != vllm_config.model_config.dtype:
        settings["dtype"] = config.lora_dtype
    if is_3d and config.enable_mixed_moe_lora_format:
        settings["is_3d"] = True
    return digest(content, settings) if settings else content
