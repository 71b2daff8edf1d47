"""Finds the files from which an engine loads a model or an adapter, and hashes their contents."""

from __future__ import annotations

import functools
import hashlib
import json
import logging
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from kvorum.core.errors import FingerprintError

_LOG: Final = logging.getLogger(__name__)

_INDEX: Final = "model.safetensors.index.json"
_OTHER_WEIGHTS: Final = (".bin", ".pt", ".pth", ".gguf")
_SUFFIXES_BY_FORMAT: Final = {"pt": (".pt",), "npcache": (".bin",), "tensorizer": (".tensors",)}
"""Load formats that ignore safetensors files."""
_NOT_FOR_MEDIA: Final = re.compile(
    r"\..*|(README|LICEN[CS]E|NOTICE|USE_POLICY).*|.*\.(md|pdf|png|jpe?g|gif|svg|mp4|log|lock)"
    r"|(generation_)?config\.json|.*\.index\.json|(trainer_state|.*_results)\.json"
    r"|(tokenizer|chat_template|vocab|merges|special_tokens_map|added_tokens).*"
)
"""Files that do not turn media into KV. Those of the tokenizer act through the token ids."""
_HASH_THREADS: Final = 8


def digest(*values: object) -> str:
    """Return the SHA-256 of values as JSON."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()


def is_local(location: str) -> bool:
    """Return whether a model is a path, as opposed to something that an engine downloads."""
    return Path(location).expanduser().exists()


def locate(location: str, revision: str | None = None, cache: str | None = None) -> Path:
    """Return a local model's path, or the directory to which a Hub repository is downloaded."""
    if is_local(location):
        return Path(location).expanduser()
    from huggingface_hub import constants  # noqa: PLC0415  # installed with every engine

    folder = f"models--{location.replace('/', '--')}"
    commit = str(revision or "main")
    # Another engine may have moved the branch since. A commit is valid only for its own repository.
    if getattr(revision, "_repo_id", None) in (None, location):
        commit = getattr(revision, "resolved", commit)
    repositories = [
        Path(root, folder).expanduser() for root in (cache, constants.HF_HUB_CACHE) if root
    ]
    # With --download-dir, the configuration and perhaps the branch's commit are in the Hub's cache.
    references = (repository / "refs" / commit for repository in repositories)
    commit = next((file.read_text().strip() for file in references if file.is_file()), commit)
    return repositories[0] / "snapshots" / commit


def weight_files(path: Path, load_format: str = "auto") -> list[Path]:
    """Return the files that determine the weights of a directory or a single file."""
    if path.is_file():
        return [path]
    files = _files_in(path)
    if suffixes := _SUFFIXES_BY_FORMAT.get(load_format):
        return [file for file in files if file.suffix in suffixes]
    tensors = {file for file in files if file.suffix == ".safetensors"}
    if (index := path / _INDEX).is_file():  # it may name subdirectories
        listed = {path / name for name in json.loads(index.read_text())["weight_map"].values()}
        # A checkpoint was copied over one with other shards, so the index selects the weights.
        if any(file.name.startswith("model") for file in tensors - listed):
            tensors.add(index)
        tensors.update(file for file in listed if file.is_file())
    return sorted(tensors) or [file for file in files if file.suffix in _OTHER_WEIGHTS]


def quantization_files(directory: Path) -> list[Path]:
    """Return the files in which some checkpoints keep their quantization, beside `config.json`."""
    return [file for file in _files_in(directory) if file.match("*quant*.json")]


def media_files(directory: Path) -> list[Path]:
    """Return what a model's processors and encoders may read besides its weights.

    A file of an unknown kind counts. So does a subdirectory with a model, such as an audio codec.
    """
    weights = {".safetensors", ".tensors", *_OTHER_WEIGHTS}
    files = [file for file in _files_in(directory) if file.suffix not in weights]
    files = [file for file in files if not _NOT_FOR_MEDIA.fullmatch(file.name)]
    for part in _inner_models(directory):
        files += [part / "config.json", *media_files(part), *weight_files(part)]
    return files


def _inner_models(directory: Path) -> Iterator[Path]:
    for config in sorted(directory.glob("*/config.json")):
        is_earlier_state = config.parent.name.startswith(("checkpoint-", "original", "."))
        if not is_earlier_state and not config.parent.is_symlink():
            yield config.parent


def _files_in(directory: Path) -> list[Path]:
    return sorted(file for file in directory.glob("*") if file.is_file())


def changed_since(location: str, files: Sequence[Path], time_ns: int) -> bool:
    """Return whether a local model's files, or the path to them, were replaced after a time."""
    if not (files and is_local(location)):
        return False
    paths = {path for file in files for path in (file, *file.absolute().parents)}
    changes = [file.stat().st_ctime_ns for file in files]
    changes += [path.lstat().st_ctime_ns for path in paths if path.is_symlink()]
    directory = files[0].parent.stat()
    if directory.st_ctime_ns != directory.st_mtime_ns:  # renamed; a new entry would change both
        changes.append(directory.st_ctime_ns)
    return max(changes) > time_ns


def branch_may_have_moved(snapshot: Path, time_ns: int) -> bool:
    """Return whether the Hub's cache may have had another commit on a branch after a time."""
    repository = snapshot.parent.parent
    has_other_commits = any(other != snapshot for other in repository.glob("snapshots/*"))
    branches = (file for file in repository.glob("refs/**/*") if file.is_file())
    return has_other_commits and any(file.stat().st_ctime_ns > time_ns for file in branches)


def files_digest(files: Sequence[Path]) -> str:
    """Return a digest of the files' contents, in order.

    Raises:
        FingerprintError: a file cannot be read.
    """
    try:
        with ThreadPoolExecutor(_HASH_THREADS) as pool:
            return "sha256:" + digest(*pool.map(_file_digest, files))
    except OSError as error:
        raise FingerprintError(f"Kvorum cannot read a file of the model: {error}") from error


def _file_digest(file: Path) -> str:
    target = file.resolve()
    status = target.stat()
    return _content_digest(target, (status.st_ino, status.st_size, status.st_ctime_ns))


@functools.lru_cache(maxsize=1_024)
def _content_digest(file: Path, _version: object) -> str:
    _LOG.debug("hashing: file=%s bytes=%d", file, file.stat().st_size)
    with file.open("rb") as data:
        return hashlib.file_digest(data, "sha256").hexdigest()
