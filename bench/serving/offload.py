"""vLLM's own host-memory offload on a CPU. Only the copies differ from those on a GPU."""

from __future__ import annotations

from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from kvorum.client.engines.vllm.tier.cpu import CopyWorker


class HostMemorySpec(CPUOffloadingSpec):
    """The default spec of `OffloadingConnector`, which has a worker for GPUs only."""

    def get_worker(self, kv_caches: object) -> CopyWorker:
        """Return a worker that makes plain copies."""
        return CopyWorker(self, kv_caches)
