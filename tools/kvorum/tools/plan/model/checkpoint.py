"""Reads a model's configuration and the size of its weight files, from a disk or the Hub."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvorum.core.errors import install_hint, shown
from kvorum.core.parsing.documents import parse_json
from kvorum.system.paths import exists
from kvorum.tools.errors import FileError
from kvorum.tools.inputs import read_file
from kvorum.tools.plan.model.config import Config, malformed
from kvorum.tools.plan.model.quantization import default_kv_bits

_CONFIG: Final = "config.json"
_QUANTIZATION: Final = "hf_quant_config.json"
_INDEX: Final = "model.safetensors.index.json"
_FILE_BYTES_MAX: Final = 256 << 20
"""An index, and some configurations, name each of several hundred thousand tensors."""
_POINTER_BYTES_MAX: Final = 1_024
"""A clone without Git LFS has files of at most this size in place of the weights."""
_HUB_TIMEOUT_S: Final = 10


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """What is known of a model without loading its weights.

    Attributes:
        name: that of its repository, directory or file, which often states a size.
        quantization: the content of `hf_quant_config.json`.
        file_bytes: the size of the weight files, or 0 unless all of them were seen.
        index_bytes: the size that their index states, or 0.
    """

    config: Mapping[str, Any]
    name: str = ""
    quantization: Mapping[str, Any] = field(default_factory=dict)
    file_bytes: int = 0
    index_bytes: int = 0

    @property
    def kv_bits(self) -> int:
        """The width of a KV element that vLLM uses by default."""
        return default_kv_bits(Config(self.config), self.quantization)


def read_checkpoint(name: str) -> Checkpoint:
    """Return the checkpoint of a configuration file, a model directory or a name on the Hub."""
    path = Path(name).expanduser()
    try:
        if path.is_dir():
            return _read_directory(path)
        if path.name == _CONFIG:
            return _read_directory(path.parent)
        if exists(path):
            return Checkpoint(_read_object(path), path.name.removesuffix(".json"))
    except OSError as error:
        raise FileError(f"cannot read {shown(name)}: {error.strerror}", field="MODEL") from error
    if path.suffix == ".json":
        hint = "give the path of a model's config.json, or its Hugging Face name"
        raise FileError(f"cannot read {shown(name)}: no such file", field="MODEL", hint=hint)
    return _read_hub(name)


def _read_directory(directory: Path) -> Checkpoint:
    config = _read_object(directory / _CONFIG)
    files = {path.name: path for path in directory.iterdir() if path.is_file()}
    sizes = {name: path.stat().st_size for name, path in files.items()}
    directory = directory.resolve()
    if directory.parent.name == "snapshots":  # the Hub's cache: models--OWNER--NAME/snapshots/HASH
        directory = directory.parent.parent
    return _checkpoint(config, directory.name, files, _weight_file_bytes(sizes))


def _read_hub(name: str) -> Checkpoint:
    try:
        from huggingface_hub import hf_hub_download, model_info  # noqa: PLC0415  # an extra
    except ImportError:
        raise FileError(
            f"{shown(name)} is not a file, and a Hugging Face name needs further packages",
            field="MODEL",
            hint=f"give the path of a config.json, or {install_hint('prompts')}",
        ) from None
    try:
        path = Path(hf_hub_download(name, _CONFIG))
    except Exception as error:  # the library's errors have no common base class
        raise FileError(
            f"{shown(name)} is not a file, and its download failed: {type(error).__name__}",
            field="MODEL",
            hint="a gated model needs HF_TOKEN; or give the path of its config.json",
        ) from error
    # The rest is optional, and is missing offline. The model's notes name the source of its size.
    sizes: dict[str, int] = {}
    with contextlib.suppress(Exception):
        listing = model_info(name, files_metadata=True, timeout=_HUB_TIMEOUT_S).siblings
        sizes = {file.rfilename: file.size or 0 for file in listing or ()}
    file_bytes = _weight_file_bytes(sizes)
    files = {}
    for wanted in (_QUANTIZATION,) if file_bytes else (_QUANTIZATION, _INDEX):
        if wanted in sizes or not sizes:
            with contextlib.suppress(Exception):
                files[wanted] = Path(hf_hub_download(name, wanted))
    return _checkpoint(_read_object(path), name.rpartition("/")[2], files, file_bytes)


def _checkpoint(
    config: Mapping[str, Any], name: str, files: Mapping[str, Path], file_bytes: int
) -> Checkpoint:
    quantization = _read_object(files[_QUANTIZATION]) if _QUANTIZATION in files else {}
    index_bytes = 0
    if _INDEX in files and not file_bytes:
        # Parsing all of a large index would take seconds.
        text = read_file(files[_INDEX], "MODEL", _FILE_BYTES_MAX)
        if found := re.search(r'"total_size"\s*:\s*"?(\d{1,15})\b', text):
            index_bytes = int(found[1])
    return Checkpoint(config, name, quantization, file_bytes, index_bytes)


def _weight_file_bytes(sizes: Mapping[str, int]) -> int:
    """Return the size of one copy of the weights, or 0 if a file of it is missing."""
    names = [name for name in sizes if re.fullmatch(r"(?!adapter)[^/]+\.safetensors", name)]
    # Mistral's repositories hold the weights a second time, in its own format.
    names = [name for name in names if not name.startswith("consolidated")] or names
    for name in names:
        shard = re.search(r"-of-(\d+)\.", name)
        if sizes[name] <= _POINTER_BYTES_MAX or (shard and int(shard[1]) > len(names)):
            return 0
    return sum(sizes[name] for name in names)


def _read_object(path: Path) -> dict[str, Any]:
    document = parse_json(read_file(path, "MODEL", _FILE_BYTES_MAX), str(path), "MODEL")
    if not isinstance(document, dict):
        raise malformed(f"{path.name} is not a JSON object")
    return document
