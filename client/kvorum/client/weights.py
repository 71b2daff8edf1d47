"""Checksums of the weights of torch models."""

from __future__ import annotations

import hashlib
import weakref
from collections.abc import Hashable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import torch

from kvorum.core.checksum import crc32c
from kvorum.core.errors import FingerprintError

_PARALLEL_BYTES_MIN: Final = 1 << 20
_ROW_WORDS: Final = 4093  # prime, so that rows do not line up with those of a weight matrix
_digests = weakref.WeakKeyDictionary[torch.nn.Module, tuple[dict[str, Hashable], str]]()


def weights_checksum(model: torch.nn.Module) -> str:
    """Return "sha256:" and the SHA-256 of every weight's name, type, shape and bytes.

    The result is cached until a weight changes. Raises `FingerprintError` if a weight is not in
    memory, for example because it was offloaded to disk.
    """
    tensors = {name: tensor.detach() for name, tensor in model.state_dict().items()}
    state = checksums(tensors)
    if model not in _digests or _digests[model][0] != state:
        _digests[model] = (state, tensors_checksum(tensors))
    return _digests[model][1]


def tensors_checksum(tensors: Mapping[str, torch.Tensor], prefix: str = "") -> str:
    """Return the SHA-256 of `prefix` and each tensor's name, type, shape and bytes."""
    digest = hashlib.sha256(prefix.encode())
    for name in sorted(tensors):
        tensor = tensors[name]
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
    """Return a fast checksum of each tensor, to detect changes within one process.

    Every byte is read, because a write through `.data` or NumPy leaves no other trace.
    """
    unique = {id(tensor): tensor for tensor in tensors.values()}
    large = {
        key: tensor
        for key, tensor in unique.items()
        if tensor.is_cpu and tensor.nbytes >= _PARALLEL_BYTES_MIN
    }
    with ThreadPoolExecutor(torch.get_num_threads()) as pool:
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
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    return crc32c((data if data.is_cpu else fold(data).cpu()).numpy().data)


def fold(data: torch.Tensor) -> torch.Tensor:
    """Reduce bytes to row and column sums on their device, so that little is copied to the host."""
    if data.storage_offset() % 8:
        data = data.clone()
    end = data.numel() - data.numel() % (8 * _ROW_WORDS)
    rows = data[:end].view(torch.int64).view(-1, _ROW_WORDS)
    return torch.cat([torch.cat([rows.sum(0), rows.sum(1)]).view(torch.uint8), data[end:]])
