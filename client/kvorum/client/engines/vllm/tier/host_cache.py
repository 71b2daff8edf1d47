"""Sizes vLLM's host cache, and divides its rows among the loads that wait for them."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvorum.client.engines.vllm import releases, routes
from kvorum.core.errors import InvalidArgumentError

HIT_SHARE: Final = 0.75
"""Share of the rows for loads and saves. vLLM needs the rest to copy new KV."""
_WAIT_S_MAX: Final = 10.0
"""Longest wait for room during which no other load advances."""
_REQUESTS: Final = 4
"""Requests or steps of the maximum length to hold, as far as they fit in `_REQUESTS_BYTES`."""
_REQUESTS_BYTES: Final = 8 << 30
_RANK_BYTES_MAX: Final = 32 << 30
_ROWS_PER_GROUP_MIN: Final = 4
_DEVICES_ASSUMED: Final = 8
"""The ranks of a host without GPU device files."""


class HostCache:
    """Promises rows to requests in the order of their arrival. Reads no clock.

    vLLM treats a hit whose rows do not fit at once as a miss, so a request waits for its promise.

    Attributes:
        slots: the number of rows.
        available: returns how many are free or can be evicted.
        loading_rows: promised rows that running loads have already taken.
        wanted_rows: the rows that the first waiting request needs; 0 if none waits.
        progress_s: when a load last advanced.
    """

    def __init__(self, slots: int, available: Callable[[], int]) -> None:
        self.slots = slots
        self.available = available
        self.loading_rows = 0
        self.wanted_rows = 0
        self.progress_s = 0.0
        self._promises: dict[str, int] = {}
        self._waiting_since_s: dict[str, float] = {}
        self._wanted_in_step = 0

    @property
    def promised_rows(self) -> int:
        """The rows of all hits that vLLM has not started to copy to its pages."""
        return sum(self._promises.values())

    def promise(self, request_id: str, rows: int) -> bool:
        """Return whether a request may load its rows now."""
        if request_id not in self._promises:
            untaken = max(0, self.promised_rows - self.loading_rows)
            room = self.available() - untaken - (self.slots - int(HIT_SHARE * self.slots))
            if rows > room or self._wanted_in_step:
                return False
        self._promises[request_id] = rows
        return True

    def should_wait(self, request_id: str, rows: int, now_s: float) -> bool:
        """Record that a request has no room, and return whether it should go on waiting."""
        since_s = self._waiting_since_s.setdefault(request_id, now_s)
        if now_s > max(since_s, self.progress_s) + _WAIT_S_MAX:
            return False
        self._wanted_in_step = self._wanted_in_step or rows
        return True

    def release(self, request_id: str, now_s: float) -> None:
        """Record that a request has its pages, or has ended."""
        self._waiting_since_s.pop(request_id, None)
        if self._promises.pop(request_id, None):
            self.progress_s = now_s

    def end_step(self) -> None:
        """Start again with the first waiting request."""
        self.wanted_rows, self._wanted_in_step = self._wanted_in_step, 0


def cache_bytes(
    vllm_config: Any, kv_cache_config: Any, layout: Any, given: int | None, memory_limit: int | None
) -> int:
    """Return the size of one file, from values that are equal in all processes that map it.

    `layout` describes that file, and `given` is the size of all files of the engine.

    Raises:
        InvalidArgumentError: it is too small for any hit.
    """
    pages, ranks = layout.cache.blocks_per_chunk, layout.parallel.world_size
    row_bytes = (
        layout.worker_kv_bytes_per_block * pages * (1 if layout.replicated_layout else ranks)
    )
    step_tokens = vllm_config.scheduler_config.max_num_batched_tokens
    tokens_max = max(vllm_config.model_config.max_model_len, step_tokens)
    groups = releases.groups_of(vllm_config, kv_cache_config)
    all_rows = hit_rows = 0
    for at in kv_cache_config.prefix_cacheable_group_ids:
        group = groups[at]
        is_full = group.kinds <= routes.FULL_KINDS
        hit_tokens = tokens_max if is_full else min(tokens_max, group.window_tokens)
        all_rows += -(-tokens_max // (group.page_tokens * pages))
        hit_rows += hit_tokens // (group.page_tokens * pages) + 2  # for rounding and a draft model
    needed = _ROWS_PER_GROUP_MIN * len(layout.groups) * row_bytes
    for_requests = min(_REQUESTS * all_rows * row_bytes, _REQUESTS_BYTES)
    for_longest_hit = min(int(hit_rows / HIT_SHARE + 1) * row_bytes, ranks * _RANK_BYTES_MAX)
    caches = _caches_on_host(vllm_config.parallel_config, ranks)
    shared = shutil.disk_usage(routes.SHARED_MEMORY).total
    room = shared * 3 // 4 // caches
    if memory_limit:
        room = min(room, memory_limit // max(4, 2 * caches))
    if needed <= min(shared, memory_limit or shared) // 4:
        room = max(room, needed)  # the other engines may not exist
    files = vllm_config.parallel_config.world_size // ranks
    size: int = given // files if given else min(max(for_requests, for_longest_hit, needed), room)
    if size < needed:
        raise InvalidArgumentError(
            f"Kvorum's host cache has {size * files} bytes",
            field="cpu_bytes_to_use",
            limit=f"at least {needed * files} for this model",
            hint=f"give a size such as 8GiB that fits in {routes.SHARED_MEMORY}",
        )
    return size


def _caches_on_host(parallel: Any, ranks: int) -> int:
    """Return how many files of `ranks` ranks may share /dev/shm.

    A data-parallel engine of a dense model is configured as the only one, so count the GPUs.
    """
    devices = Path("/dev")
    gpus = [*devices.glob("nvidia[0-9]*")] or [*devices.glob("dri/renderD*")]
    fitting = (len(gpus) or _DEVICES_ASSUMED) // ranks
    return int(max(1, fitting, parallel.data_parallel_size_local))
