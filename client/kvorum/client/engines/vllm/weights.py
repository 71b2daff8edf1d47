"""Finds the files from which vLLM loaded a model or an adapter, and computes their digest."""

from __future__ import annotations

import functools
import hashlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import vllm.envs
from huggingface_hub import constants

from kvorum.core.errors import FingerprintError

_OTHER_WEIGHTS: Final = (".bin", ".pt", ".pth", ".gguf")
_SUFFIXES_BY_FORMAT: Final = {"pt": (".pt",), "npcache": (".bin",), "tensorizer": (".tensors",)}
"""Load formats that ignore safetensors files."""
_HASH_THREADS: Final = 8


def digest(*values: object) -> str:
    """Return the SHA-256 of values as JSON."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()


def model_digest(model: Any, load: Any) -> str:
    """Identify the weights of a `ModelConfig` that was loaded with a `LoadConfig`.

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
    if not found[-1] or load_format == "dummy":
        raise FingerprintError(
            f"Kvorum cannot identify the weights of {model.model!r}: "
            "they are not loaded from local files",
            field="weights_revision",
            hint="set weights_revision in kv_connector_extra_config to a text that identifies them",
        )
    return files_digest(list(dict.fromkeys(file for files in found for file in files)))


def weight_files(
    location: str, revision: str | None = None, cache: str | None = None, load_format: str = "auto"
) -> list[Path]:
    """Return the weight files of a directory, a single file or a downloaded repository."""
    path = Path(location).expanduser()
    if path.is_file():
        return [path]
    if not path.is_dir():
        path = _snapshot(location, revision, cache)
    if not path.is_dir():
        return []
    files = sorted(path.iterdir())
    if suffixes := _SUFFIXES_BY_FORMAT.get(load_format):
        return [file for file in files if file.suffix in suffixes]
    tensors = {file for file in files if file.suffix == ".safetensors"}
    if (index := path / "model.safetensors.index.json").is_file():  # it may name subdirectories
        listed = (path / name for name in set(json.loads(index.read_text())["weight_map"].values()))
        tensors.update(file for file in listed if file.is_file())
    return sorted(tensors) or [file for file in files if file.suffix in _OTHER_WEIGHTS]


def _snapshot(name: str, revision: str | None, cache: str | None) -> Path:
    """Return the directory to which vLLM downloads a repository."""
    if vllm.envs.VLLM_USE_MODELSCOPE and "://" not in name:
        from vllm.model_executor.model_loader import weight_utils  # noqa: PLC0415  # rarely used

        return Path(weight_utils.maybe_download_from_modelscope(name, revision))
    folder, commit = f"models--{name.replace('/', '--')}", str(revision or "main")
    repositories = [
        Path(root, folder).expanduser() for root in (cache, constants.HF_HUB_CACHE) if root
    ]
    # With --download-dir, the configuration and perhaps the branch's commit are in the Hub's cache.
    references = (repository / "refs" / commit for repository in repositories)
    commit = next((file.read_text().strip() for file in references if file.is_file()), commit)
    return repositories[0] / "snapshots" / commit


def files_digest(files: list[Path]) -> str:
    """Return a digest of the files' contents, in order."""
    with ThreadPoolExecutor(_HASH_THREADS) as pool:
        return "sha256:" + digest(*pool.map(_file_digest, files))


def _file_digest(file: Path) -> str:
    target = file.resolve()
    if target.parent.name == "blobs" and len(target.name) == 64:
        return target.name  # the Hub's cache names a large file by its SHA-256
    status = target.stat()
    return _content_digest(target, (status.st_ino, status.st_size, status.st_ctime_ns))


@functools.lru_cache(maxsize=1_024)
def _content_digest(file: Path, _version: object) -> str:
    with file.open("rb") as data:
        return hashlib.file_digest(data, "sha256").hexdigest()
