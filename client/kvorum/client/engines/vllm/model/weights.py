"""Finds the files from which vLLM loaded a model or an adapter."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from kvorum.client.engines.shared import model_files as shared
from kvorum.client.engines.shared.model_identity import unnamed_weights
from kvorum.client.engines.vllm.engine import releases

_FILE_LOADERS: Final = frozenset(
    f"vllm.model_executor.model_loader.{name}_loader"
    for name in ("default", "dummy", "runai_streamer", "sharded_state", "tensorizer")
)
"""The modules of the loaders that take weights from no other source than `model_files` checks."""
_FILE_PLUGINS: Final = ("bitsandbytes", "gguf")
"""File formats whose loaders are plug-ins."""


def model_digest(model: Any, load: Any) -> str:
    """Return the digest of `model_files`."""
    return shared.files_digest(model_files(model, load))


def has_file_loader(load: Any) -> bool:
    """Return False if a `LoadConfig` may get weights from a daemon, a peer or a plug-in."""
    from vllm.model_executor import model_loader  # noqa: PLC0415  # vLLM's API server needs none

    load_format = str(load.load_format).lower()
    if load_format in _FILE_PLUGINS:
        return True
    loader = getattr(model_loader, "_LOAD_FORMAT_TO_MODEL_LOADER", {}).get(load_format)
    return loader is not None and loader.__module__ in _FILE_LOADERS


def model_files(model: Any, load: Any) -> list[Path]:
    """Return the weight files of a `ModelConfig` that was loaded with a `LoadConfig`.

    Raises:
        FingerprintError: they are not in files on this machine.
    """
    load_format = str(load.load_format).lower()
    locations = [model.model, model.model_weights] if model.model_weights else [model.model]
    if load_format == "tensorizer":
        options = load.model_loader_extra_config or {}
        options = options.get("tensorizer_config", options)
        locations = [options.get("tensorizer_dir") or options.get("tensorizer_uri") or model.model]
    found = [weight_files(one, model.revision, load.download_dir, load_format) for one in locations]
    if not found[-1] or load_format == "dummy" or not has_file_loader(load):
        raise unnamed_weights(f"those of {model.model!r} are not loaded from local files")
    return list(dict.fromkeys(file for files in found for file in files))


def weight_files(
    location: str, revision: str | None = None, cache: str | None = None, load_format: str = "auto"
) -> list[Path]:
    """Return the weight files of a directory, a single file or a downloaded repository."""
    return shared.weight_files(locate(location, revision, cache), load_format)


def locate(location: str, revision: str | None = None, cache: str | None = None) -> Path:
    """Return a local model's path, or the directory to which vLLM downloads a repository."""
    is_download = not shared.is_local(location) and "://" not in location
    if is_download and releases.envs().VLLM_USE_MODELSCOPE:
        from vllm.model_executor.model_loader import weight_utils  # noqa: PLC0415  # rarely used

        return Path(weight_utils.maybe_download_from_modelscope(location, revision))
    return shared.locate(location, revision, cache)


def changed_since_start(vllm_config: Any, files: list[Path]) -> bool:
    """Return whether the engine may have read other contents than these files of its model have."""
    created_ns = str(vllm_config.instance_id)  # vLLM sets it before it loads the model
    location = vllm_config.model_config.model
    return created_ns.isdigit() and shared.changed_since(location, files, int(created_ns))


def tensor_names(files: list[Path]) -> set[str]:
    """Return the names of the tensors in safetensors files; none for another format."""
    import safetensors  # noqa: PLC0415  # installed with vLLM

    names: set[str] = set()
    for file in files:
        try:
            with safetensors.safe_open(file, "numpy") as tensors:
                names.update(tensors.keys())
        except (safetensors.SafetensorError, OSError):
            return set()
    return names
