"""Identifies images, audio and video by their content.

vLLM's identifier of an item is a hash, a caller's `uuid`, or a hash of that `uuid`, and its
scheduler cannot tell which. So the cluster's keys have a digest of the tensors that the model gets.
vLLM's own caches still go by the identifier, so each one must stand for a single content.
"""

from __future__ import annotations

import hashlib
import importlib
import itertools
import logging
import secrets
import weakref
from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np

from kvorum.client.engines.shared import model_files, model_identity
from kvorum.client.engines.vllm.model import weights
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN

_LOG: Final = logging.getLogger("vllm.kvorum")

_IDENTIFIERS_MAX: Final = 131_072
"""About 20 MB. Half of them are far more than vLLM's encoder cache holds."""
_SHARED_MEMORY_FIELD: Final = "address"
"""An item that has it is only a handle, as with `--mm-processor-cache-type shm`."""


def processors_identity(vllm_config: Any) -> str:
    """Identify the files that turn media into KV; empty for a text model.

    It is part of the key of each item instead of the fingerprint, so that engines with different
    processors still share the KV of text.

    Raises:
        FingerprintError: a file cannot be read.
    """
    model = vllm_config.model_config
    if not model.multimodal_config:
        return ""
    # Not in --download-dir, which is only for the weights.
    files = model_files.media_files(weights.locate(model.model, model.revision))
    identity = model_files.digest(model_identity.named_digest(files))
    if weights.changed_since_start(vllm_config, files):
        _LOG.warning("the processors' files changed while vLLM started, so media are not shared")
        return secrets.token_hex(32)
    return identity


class _UnreadableError(Exception):
    """The scheduler does not have all of an item's content."""


class MediaDigests:
    """Hashes each item once, for as long as vLLM's processor cache keeps it. Thread-safe."""

    def __init__(self) -> None:
        self._by_object: dict[int, str] = {}

    def of(self, item: Any) -> str:
        """Return the digest of a `MultiModalFeatureSpec`, or `UNKNOWN`. It blocks."""
        data = item.data
        if not data or _SHARED_MEMORY_FIELD in data or getattr(item, "is_metadata_only", False):
            return UNKNOWN
        try:
            if id(data) not in self._by_object:
                content = _digest({name: field.data for name, field in data.items()})
                weakref.finalize(data, self._by_object.pop, id(data), None)
                self._by_object[id(data)] = content
            mask = item.mm_position.is_embed
            return _digest([item.modality, self._by_object[id(data)], [] if mask is None else mask])
        except _UnreadableError:
            return UNKNOWN


class MediaIdentifiers:
    """The content that each identifier has stood for in one engine. For the scheduler's thread."""

    def __init__(self) -> None:
        self._contents: dict[int, int | None] = {}
        """Hashes of both, least recently used first. None once the content is ambiguous."""

    def record(self, identifier: str, content: str) -> bool:
        """Record a use, and return whether it is the one that makes a known content ambiguous."""
        key = hash(identifier)
        given = None if content == UNKNOWN else hash(content)
        earlier = self._contents.pop(key, given)
        self._contents[key] = given if given == earlier else None
        return earlier is not None and given != earlier

    def is_ambiguous(self, identifier: str) -> bool:
        """Return whether vLLM's caches may have other content than a request under its name."""
        return self._contents.get(hash(identifier)) is None

    def trim(self) -> bool:
        """Forget the older half if there are too many; return whether it has."""
        if len(self._contents) <= _IDENTIFIERS_MAX:
            return False
        newer = itertools.islice(self._contents.items(), _IDENTIFIERS_MAX // 2, None)
        self._contents = dict(newer)
        return True


def _digest(value: object) -> str:
    hasher = hashlib.sha256()
    for piece in _pieces(value):
        hasher.update(len(piece).to_bytes(8))
        hasher.update(piece)
    return hasher.hexdigest()


def _pieces(value: Any) -> Iterator[bytes | memoryview]:
    """Yield the types, shapes and bytes of nested tensors."""
    if isinstance(value, Mapping):
        yield from _pieces(sorted(value.items()))
    elif isinstance(value, list | tuple):
        yield f"list {len(value)}".encode()
        for element in value:
            yield from _pieces(element)
    elif isinstance(value, str | int | float):
        yield ascii(value).encode()
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield f"array {value.dtype} {value.shape}".encode()
        yield value.tobytes()
    elif getattr(value, "is_cpu", False):
        yield f"tensor {value.dtype} {tuple(value.shape)}".encode()
        yield _tensor_bytes(value)
    else:
        raise _UnreadableError


def _tensor_bytes(tensor: Any) -> memoryview:
    flat = tensor.detach().reshape(-1)
    if flat.stride(0) != 1:
        flat = flat.new_empty(flat.shape).copy_(flat)
    # As bytes, because NumPy has no bfloat16.
    return memoryview(flat.view(importlib.import_module("torch").uint8).numpy())
