"""Plain copies between the KV cache and the host cache, which vLLM implements only for GPUs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import as_strided
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from kvorum.client.engines.vllm.engine import releases


def host_page_sizes(spec: Any, caches: Any) -> list[int]:
    """Return the bytes that a page of each of `caches.tensors` takes in a row, on any device."""
    if not spec.config.canonical_layout:
        return [tensor.page_size_bytes for tensor in caches.tensors]
    sizes = [0] * len(caches.tensors)
    for layer in (layer for layers in caches.group_data_refs for layer in layers):
        size = layer.mapping.canonical_page_size_bytes
        sizes[layer.tensor_idx] = max(sizes[layer.tensor_idx], size)
    return sizes


class CpuTieringSpec(TieringOffloadingSpec):  # type: ignore[misc]  # vLLM is untyped here
    """vLLM's tiers, for an engine on a CPU."""

    def get_worker(self, kv_caches: Any) -> CopyWorker:
        """Return the worker for these tensors."""
        if self.config.canonical_layout:
            self._validate_canonical_refs(kv_caches)
        return CopyWorker(self, kv_caches)


class CopyWorker(OffloadingWorker):  # type: ignore[misc]  # vLLM is untyped here
    """Copies in the caller's thread, and lays rows out as vLLM's GPU worker does."""

    def __init__(self, spec: Any, caches: Any) -> None:
        self._caches = caches
        self._row_pages: int = spec.blocks_per_chunk
        self._is_canonical: bool = spec.config.canonical_layout
        self._region = releases.map_host_cache(spec)
        self._finished: list[Any] = []
        sizes, view = host_page_sizes(spec, caches), self._region.create_next_worker_view
        if self._is_canonical:
            view = self._region.create_next_canonical_view
        self._pages = [tensor.tensor.numpy() for tensor in caches.tensors]
        self._rows = [
            view(size * self._row_pages).unflatten(1, (self._row_pages, size)).numpy()
            for size in sizes
        ]

    def submit_store(self, job_id: int, pages: Any, rows: Any) -> bool:
        """Copy pages into the host cache."""
        for local, host in self._pieces(pages, rows):
            np.copyto(host, local)
        self._finished.append(TransferResult(job_id, True))
        return True

    def submit_load(self, job_id: int, rows: Any, pages: Any, **_: object) -> bool:
        """Copy pages out of the host cache."""
        for local, host in self._pieces(pages, rows):
            np.copyto(local, host)
        self._finished.append(TransferResult(job_id, True))
        return True

    def get_finished(self) -> list[Any]:
        """Return the copies made since the last call."""
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        """Return at once: every copy has ended."""

    make_compute_wait = wait

    def shutdown(self) -> None:
        """Unmap the host cache."""
        self._rows.clear()
        self._region.cleanup()

    def _pieces(self, transfer: Any, rows: Any) -> Iterator[tuple[Any, Any]]:
        """Yield pairs of equal arrays, in the KV cache and in the host cache."""
        row_ids, row = iter(rows.block_ids.tolist()), 0
        groups = self._caches.group_data_refs, releases.pages_by_group(transfer, self._caches)
        for layers, pages, first in zip(*groups, transfer.block_indices, strict=True):
            for position, page in enumerate(pages, first):
                if position == first or not position % self._row_pages:
                    row = next(row_ids)
                for layer in layers:
                    local = self._pages[layer.tensor_idx][page]
                    host = self._rows[layer.tensor_idx][row, position % self._row_pages]
                    if not self._is_canonical:
                        yield local[: layer.page_size_bytes], host[: layer.page_size_bytes]
                        continue
                    for run in layer.mapping.runs:
                        shape = run.num_fragments, run.fragment_size
                        yield (
                            as_strided(local[run.local_offset :], shape, (run.local_stride, 1)),
                            as_strided(
                                host[run.canonical_offset :], shape, (run.canonical_stride, 1)
                            ),
                        )
