"""Checksums of the weights of torch models."""

from __future__ import annotations

import contextlib
import hashlib
import weakref
from collections.abc import Hashable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import torch

from kvorum.core.checksum import crc32c
from kvorum.core.errors import FingerprintError
from kvorum.system import cgroups

_PARALLEL_BYTES_MIN: Final = 1 << 20
_COPY_BYTES_MAX: Final = 16 << 20
_ROW_WORDS: Final = 4093  # prime, so that rows do not line up with those of a weight matrix
_digests = weakref.WeakKeyDictionary[torch.nn.Module, tuple[dict[str, Hashable], str]]()


def weights_checksum(model: torch.nn.Module) -> str:
    """Return "sha256:" and the SHA-256 of every weight's name, type, shape and bytes.

    The result is cached until a weight changes. Raises `FingerprintError` if a weight is neither in
    memory nor offloaded by accelerate.
    """
    tensors = {name: tensor.detach() for name, tensor in model.state_dict().items()}
    state = checksums(tensors)
    if model not in _digests or _digests[model][0] != state:
        loaded = (
            (name, _offloaded(model, name) if tensor.is_meta else tensor)
            for name, tensor in sorted(tensors.items())
        )
        _digests[model] = (state, _sha256(loaded))
    return _digests[model][1]


def _offloaded(model: torch.nn.Module, name: str) -> torch.Tensor:
    """Read a weight from where `device_map` put it; return its placeholder if that is unknown."""
    path, _, attribute = name.rpartition(".")
    placeholder = getattr(model.get_submodule(path), attribute)
    parts = name.split(".")
    for depth in reversed(range(len(parts))):
        hook = getattr(model.get_submodule(".".join(parts[:depth])), "_hf_hook", None)
        for inner in getattr(hook, "hooks", [hook]):
            if (stored := getattr(inner, "weights_map", None)) is not None:
                with contextlib.suppress(KeyError):
                    return stored[".".join(parts[depth:])].to(placeholder.dtype)
    return placeholder


def tensors_checksum(tensors: Mapping[str, torch.Tensor], prefix: str = "") -> str:
    """Return the SHA-256 of `prefix` and each tensor's name, type, shape and bytes."""
    return _sha256(sorted(tensors.items()), prefix)


def _sha256(tensors: Iterable[tuple[str, torch.Tensor]], prefix: str = "") -> str:
    digest = hashlib.sha256(prefix.encode())
    for name, tensor in tensors:
        if tensor.device.type == "meta":
            raise FingerprintError(
                f"the weight {name} is not in memory; pass revision=",
                field="fingerprint.weights_revision",
            )
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)}\n".encode())
        flat = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
        digest.update(flat.numpy().data)
    return f"sha256:{digest.hexdigest()}"


def checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, Hashable]:
    """Return a fast checksum of each tensor, to detect changes.

    Every byte is read, because a write through `.data` or NumPy leaves no other trace.
    """
    unique = {id(tensor): tensor for tensor in tensors.values()}
    large = {
        key: tensor
        for key, tensor in unique.items()
        if tensor.is_cpu and tensor.nbytes >= _PARALLEL_BYTES_MIN
    }
    with ThreadPoolExecutor(min(torch.get_num_threads(), cgroups.usable_cpus())) as pool:
        sums = dict(zip(large, pool.map(_checksum, large.values()), strict=True))
    sums |= {key: _checksum(tensor) for key, tensor in unique.items() if key not in sums}
    return {name: (one.dtype, one.shape, sums[id(one)]) for name, one in tensors.items()}


def versions(tensors: Mapping[str, torch.Tensor]) -> dict[str, Hashable]:
    """Return each tensor's address and version counter; inference tensors have no counter."""
    return {
        name: (tensor.data_ptr(), object() if tensor.is_inference() else tensor._version)  # noqa: SLF001
        for name, tensor in tensors.items()
    }


def _checksum(tensor: torch.Tensor) -> Hashable:
    if tensor.is_meta or not tensor.numel():
        return None
    if hasattr(tensor, "__tensor_flatten__"):  # quantized or sharded: a wrapper of plain tensors
        return tuple(_checksum(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0])
    needs_copy = not tensor.is_contiguous() or (not tensor.is_cpu and tensor.data_ptr() % 8)
    if needs_copy and tensor.nbytes > _COPY_BYTES_MAX:  # a GPU may have no room for all of it
        return tuple(map(_checksum, tensor.detach().squeeze().chunk(2)))
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    return crc32c((data if data.is_cpu else fold(data).cpu()).numpy().data)


def fold(data: torch.Tensor) -> torch.Tensor:
    """Reduce bytes to row and column sums on their device, so that little is copied to the host."""
    if data.storage_offset() % 8:
        data = data.clone()
    end = data.numel() - data.numel() % (8 * _ROW_WORDS)
    rows = data[:end].view(torch.int64).view(-1, _ROW_WORDS)
    return torch.cat([torch.cat([rows.sum(0), rows.sum(1)]).view(torch.uint8), data[end:]])
