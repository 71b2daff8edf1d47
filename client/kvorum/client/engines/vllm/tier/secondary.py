"""Adapts vLLM's tiers to `TierScheduler`: it is their secondary tier, and uses the primary one."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadPolicy,
    ReqContext,
    get_offload_group_idx,
    make_offload_key,
)
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager

from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.tier.scheduler import TierScheduler


class VllmPrimaryTier:
    """The `PrimaryTier` of a `TieringOffloadingManager`."""

    key = staticmethod(make_offload_key)
    group_of = staticmethod(get_offload_group_idx)

    def __init__(self, manager: Any, slots: int, hash_tokens: int) -> None:
        self.slots = slots
        self.hash_tokens = hash_tokens
        self._tier = manager.primary_tier

    def has(self, key: bytes, request_id: str) -> bool:
        """Return whether it has or is receiving a row."""
        return self._tier.lookup(key, ReqContext(request_id)) is not LookupResult.MISS

    def available(self) -> int:
        """Return the number of rows that are free or can be evicted."""
        return releases.available_rows(self._tier)

    def hold(self, keys: Collection[bytes], context: Any) -> None:
        """Keep readable rows until `release`."""
        self._tier.prepare_read(keys, context)

    def release(self, keys: Collection[bytes], context: Any) -> None:
        """Undo one `hold`."""
        self._tier.complete_read(keys, context)


class KvorumTier(SecondaryTierManager):  # type: ignore[misc]  # vLLM is untyped here
    """The tier. vLLM creates it before the handshake, and starts no job until after it."""

    medium = Medium.STORAGE

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.locality = Locality.REMOTE
        self.spec = arguments["offloading_spec"]
        self.scheduler: TierScheduler | None = None

    def memory(self) -> memoryview:
        """Return the host cache as bytes."""
        view: memoryview = self._primary_kv_view.cast("B")
        return view

    def on_new_request(self, req_context: Any) -> Any:
        """Ask also for rows that the host cache already has, since the cluster may lack them."""
        return releases.tier_request_context(OffloadPolicy.REQUEST_LEVEL)

    def lookup(self, key: bytes, req_context: Any) -> Any:
        """Answer from the request's lookup; a miss if that has not ended."""
        is_hit = self.scheduler and self.scheduler.has(key, req_context)
        return LookupResult.HIT if is_hit else LookupResult.MISS

    def submit_load(self, job_metadata: Any) -> None:
        """Start a load."""
        if self.scheduler:
            self.scheduler.load(job_metadata)

    def submit_store(self, job_metadata: Any) -> None:
        """Start a save."""
        if self.scheduler:
            self.scheduler.save(job_metadata)

    def get_finished_jobs(self) -> Iterable[Any]:
        """Return the results of the jobs that have ended."""
        return [JobResult(*end) for end in self.scheduler.take_results()] if self.scheduler else ()

    def on_request_finished(self, req_context: Any) -> None:
        """Forget a request."""
        if self.scheduler:
            self.scheduler.forget(req_context.req_id)

    def drain_jobs(self) -> None:
        """Wait for all jobs."""
        if self.scheduler:
            self.scheduler.drain()

    def shutdown(self) -> None:
        """Finish the saves and close the client."""
        if self.scheduler:
            self.scheduler.close()
