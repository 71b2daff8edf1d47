"""Finds the files from which vLLM loaded a model or an adapter, and computes their digest."""

from __future__ import annotations

import functools
import hashlib
import json
import logging
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from kvorum.client.engines.vllm import releases
from kvorum.core.errors import FingerprintError

_LOG: Final = logging.getLogger("vllm.kvorum")

_OTHER_WEIGHTS: Final = (".bin", ".pt", ".pth", ".gguf")
_SUFFIXES_BY_FORMAT: Final = {"pt": (".pt",), "npcache": (".bin",), "tensorizer": (".tensors",)}
"""Load formats that ignore safetensors files."""
_FILE_LOADERS: Final = frozenset(
    f"vllm.model_executor.model_loader.{name}_loader"
    for name in ("default", "dummy", "runai_streamer", "sharded_state", "tensorizer")
)
"""The modules of the loaders that take weights from no other source than `model_files` checks."""
_FILE_PLUGINS: Final = ("bitsandbytes", "gguf")
"""File formats whose loaders are plug-ins."""
_HASH_THREADS: Final = 8


def digest(*values: object) -> str:
    """Return the SHA-256 of values as JSON."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()


def model_digest(model: Any, load: Any) -> str:
    """Return the digest of `model_files`."""
    return files_digest(model_files(model, load))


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
        raise FingerprintError(
            f"Kvorum cannot identify the weights of {model.model!r}: "
            "they are not loaded from local files",
            field="weights_revision",
            hint="set weights_revision in kv_connector_extra_config to a text that identifies them",
        )
    return list(dict.fromkeys(file for files in found for file in files))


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
    from huggingface_hub import constants  # noqa: PLC0415  # installed with vLLM

    if releases.envs().VLLM_USE_MODELSCOPE and "://" not in name:
        from vllm.model_executor.model_loader import weight_utils  # noqa: PLC0415  # rarely used

        return Path(weight_utils.maybe_download_from_modelscope(name, revision))
    folder = f"models--{name.replace('/', '--')}"
    commit = str(revision or "main")
    # Another engine may have moved the branch since. A commit is valid only for its own repository.
    if getattr(revision, "_repo_id", None) in (None, name):
        commit = getattr(revision, "resolved", commit)
    repositories = [
        Path(root, folder).expanduser() for root in (cache, constants.HF_HUB_CACHE) if root
    ]
    # With --download-dir, the configuration and perhaps the branch's commit are in the Hub's cache.
    references = (repository / "refs" / commit for repository in repositories)
    commit = next((file.read_text().strip() for file in references if file.is_file()), commit)
    return repositories[0] / "snapshots" / commit


def is_local(location: str) -> bool:
    """Return whether a model is a path, as opposed to something that vLLM downloads."""
    return Path(location).expanduser().exists()


def changed_since(location: str, files: list[Path], time_ns: int) -> bool:
    """Return whether a local model's files, or the path to them, were replaced after a time."""
    if not is_local(location):
        return False
    paths = {path for file in files for path in (file, *file.absolute().parents)}
    changes = [file.stat().st_ctime_ns for file in files if not _hub_digest(file)]
    changes += [path.lstat().st_ctime_ns for path in paths if path.is_symlink()]
    directory = files[0].parent.stat()
    if directory.st_ctime_ns != directory.st_mtime_ns:  # renamed; a new entry would change both
        changes.append(directory.st_ctime_ns)
    return max(changes) > time_ns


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


def files_digest(files: list[Path]) -> str:
    """Return a digest of the files' contents, in order."""
    with ThreadPoolExecutor(_HASH_THREADS) as pool:
        return "sha256:" + digest(*pool.map(_file_digest, files))


def _hub_digest(file: Path) -> str | None:
    """Return the SHA-256 by which the Hub's cache names a large file.

    That name may be in the middle of a chain of links, whose end has the file's Xet hash.
    """
    while file.is_symlink() and file.exists():
        file = file.parent / file.readlink()
        if file.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", file.name):
            return file.name
    return None


def _file_digest(file: Path) -> str:
    if recorded := _hub_digest(file):
        return recorded
    target = file.resolve()
    status = target.stat()
    return _content_digest(target, (status.st_ino, status.st_size, status.st_ctime_ns))


@functools.lru_cache(maxsize=1_024)
def _content_digest(file: Path, _version: object) -> str:
    _LOG.info("Kvorum is hashing weights: file=%s bytes=%d", file, file.stat().st_size)
    with file.open("rb") as data:
        return hashlib.file_digest(data, "sha256").hexdigest()
