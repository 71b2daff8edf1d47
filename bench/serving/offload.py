"""vLLM's own offload on a CPU. Only the copies, which it implements for GPUs alone, differ."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray
from vllm.v1.kv_offload.base import (
    CanonicalKVCaches,
    GPULoadStoreSpec,
    OffloadingWorker,
    TransferResult,
)
from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class HostMemorySpec(CPUOffloadingSpec):
    """The default spec of `OffloadingConnector`."""

    def get_worker(self, kv_caches: CanonicalKVCaches) -> CopyWorker:
        """Return a worker that makes plain copies."""
        return CopyWorker(self, kv_caches)


class TieringSpec(TieringOffloadingSpec):
    """The same with further tiers."""

    def get_worker(self, kv_caches: CanonicalKVCaches) -> CopyWorker:
        """Return a worker that makes plain copies."""
        return CopyWorker(self, kv_caches)


class CopyWorker(OffloadingWorker):
    """Copies in the caller's thread, and lays rows out as vLLM's GPU worker does."""

    def __init__(self, spec: CPUOffloadingSpec, caches: CanonicalKVCaches) -> None:
        self._groups = caches.group_data_refs
        self._row_pages: int = spec.blocks_per_chunk
        self._region = SharedOffloadRegion(
            engine_id=spec.config.engine_id,
            num_chunks=spec.num_chunks,
            rank=0,  # the benchmark's engines have one
            kv_bytes_per_chunk=spec.kv_bytes_per_chunk,
            cpu_page_size=spec.cpu_page_size_per_worker,
        )
        self._finished: list[TransferResult] = []
        self._pages = [tensor.tensor.numpy() for tensor in caches.tensors]
        self._rows = []
        for tensor in caches.tensors:
            rows = self._region.create_next_worker_view(tensor.page_size_bytes * self._row_pages)
            self._rows.append(rows.unflatten(1, (self._row_pages, -1)).numpy())

    def submit_store(self, job_id: int, pages: GPULoadStoreSpec, rows: CPULoadStoreSpec) -> bool:
        """Copy pages into the host cache."""
        for local, host in self._pieces(pages, rows):
            np.copyto(host, local)
        self._finished.append(TransferResult(job_id, True))
        return True

    def submit_load(self, job_id: int, rows: CPULoadStoreSpec, pages: GPULoadStoreSpec) -> bool:
        """Copy pages out of the host cache."""
        for local, host in self._pieces(pages, rows):
            np.copyto(local, host)
        self._finished.append(TransferResult(job_id, True))
        return True

    def get_finished(self) -> list[TransferResult]:
        """Return the copies made since the last call."""
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        """Return at once: every copy has ended."""

    def shutdown(self) -> None:
        """Unmap the host cache."""
        self._rows.clear()
        self._region.cleanup()

    def _pieces(
        self, transfer: GPULoadStoreSpec, rows: CPULoadStoreSpec
    ) -> Iterator[tuple[NDArray[np.int8], NDArray[np.int8]]]:
        """Yield pairs of equal arrays, in the KV cache and in the host cache."""
        row_ids, row = iter(rows.block_ids.tolist()), 0
        by_group = np.split(transfer.block_ids, np.cumsum(transfer.group_sizes)[:-1])
        for layers, pages, first in zip(
            self._groups, by_group, transfer.block_indices, strict=True
        ):
            for position, page in enumerate(pages.tolist(), first):
                if position == first or not position % self._row_pages:
                    row = next(row_ids)
                for layer in layers:
                    local = self._pages[layer.tensor_idx][page]
                    host = self._rows[layer.tensor_idx][row, position % self._row_pages]
                    yield local[: layer.page_size_bytes], host[: layer.page_size_bytes]
