"""The worker side: moves pages between vLLM and the cluster in background threads.

A transfer is split into windows that fit a staging buffer. There are four threads with one buffer
each, which bounds the memory: three fetch windows in parallel, and one stores them in prompt order.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Final

from kvorum.client import Client
from kvorum.client.engines.connector.settings import ConnectorSettings
from kvorum.client.engines.vllm.messages import (
    Load,
    LoadResult,
    Results,
    Save,
    SaveResult,
    Session,
)
from kvorum.client.engines.vllm.pages import PagedKv, StagingBuffer
from kvorum.core import limits

_LOG: Final = logging.getLogger(__name__)

_LOAD_THREADS: Final = 3
BUFFERS: Final = _LOAD_THREADS + 1
_WINDOW_BYTES_MAX: Final = 64 << 20
"""Larger windows are no faster, and leave threads idle on short prompts."""


@dataclass(slots=True)
class _RunningLoad:
    """A load and its windows. `valid` is the number of leading pages that have not failed."""

    load: Load
    after: Any
    valid: int
    windows: int
    started_s: float | None = None


class Worker:
    """The transfers of one rank. vLLM's thread calls the public methods, which never block.

    Args:
        settings: the connector's options.
        kv: this rank's KV tensors.
        session: the scheduler's description of the blocks.
        page_tokens: vLLM's block size.
        ranks: this worker's pipeline and tensor-parallel rank.
    """

    def __init__(
        self,
        settings: ConnectorSettings,
        kv: PagedKv,
        session: Session,
        page_tokens: int,
        ranks: tuple[int, int],
    ) -> None:
        fingerprint, (pp_rank, tp_rank) = session.fingerprint, ranks
        self._kv = kv
        self._block_tokens = fingerprint.block_tokens
        self._block_pages = fingerprint.block_tokens // page_tokens
        window_bytes = min(_WINDOW_BYTES_MAX, settings.memory_bytes // BUFFERS)
        self._window = window_bytes // (self._block_pages * kv.page_bytes)
        shard, replica = divmod(tp_rank, session.replicas)
        self._is_writer = replica == 0
        self._loader = ThreadPoolExecutor(_LOAD_THREADS, "kvorum-load")
        self._saver = ThreadPoolExecutor(1, "kvorum-save")
        self._client: Future[Client] = self._saver.submit(
            settings.open_client, fingerprint, pp_rank * fingerprint.tp_size + shard, session.writer
        )
        self._local = threading.local()
        self._lock = threading.Lock()
        self._loaded: deque[tuple[LoadResult, list[int]]] = deque()
        self._saved: deque[SaveResult] = deque()

    def start_load(self, load: Load) -> None:
        """Queue the windows of a load."""
        firsts = range(0, len(load.hit.blocks), self._window)
        running = _RunningLoad(load, self._kv.record_event(), len(load.pages), len(firsts))
        for first in firsts:
            self._loader.submit(self._run_window, running, first)

    def start_save(self, save: Save) -> None:
        """Queue a save, unless another rank stores the same KV."""
        if self._is_writer:
            deadline = time.monotonic() + save.timeout_s
            self._saver.submit(self._run_save, save, self._kv.record_event(), deadline)
        else:
            self._saved.append(SaveResult(save.save_id, is_stored=True))

    def take_results(self) -> tuple[Results, set[int]]:
        """Return the transfers that ended since the last call, and the pages that did not load."""
        loads = [self._loaded.popleft() for _ in range(len(self._loaded))]
        saves = [self._saved.popleft() for _ in range(len(self._saved))]
        failed = {page for _, pages in loads for page in pages}
        return Results([result for result, _ in loads], saves), failed

    def close(self) -> None:
        """Drop queued loads, and wait for saves until their deadlines."""
        self._loader.shutdown(cancel_futures=True)
        self._saver.shutdown()
        if self._client.exception() is None:
            self._client.result().close()

    def _buffer(self) -> StagingBuffer:
        if not hasattr(self._local, "buffer"):
            self._local.buffer = StagingBuffer(self._kv, self._window, self._block_pages)
        buffer: StagingBuffer = self._local.buffer
        return buffer

    def _run_window(self, running: _RunningLoad, first: int) -> None:
        load = running.load
        with self._lock:
            started_s = running.started_s = running.started_s or time.monotonic()
        begin = max(0, first * self._block_pages - load.skipped)
        end = min(len(load.pages), (first + self._window) * self._block_pages - load.skipped)
        filled = 0
        try:
            if begin < running.valid:
                deadline = started_s + load.timeout_s
                filled = self._fill(running, first, load.pages[begin:end], deadline)
        except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting forever
            _LOG.exception("Kvorum load failed, recomputing: request=%s", load.request_id)
        with self._lock:
            if begin + filled < end:
                running.valid = min(running.valid, begin + filled)
            running.windows -= 1
            if not running.windows:
                result = LoadResult(load.request_id, running.valid, time.monotonic() - started_s)
                self._loaded.append((result, load.pages[running.valid :]))

    def _fill(self, running: _RunningLoad, first: int, pages: list[int], deadline: float) -> int:
        """Fetch the window from block `first` into `pages`; return how many were filled."""
        client, buffer, hit = self._client.result(), self._buffer(), running.load.hit
        window = slice(first, first + self._window)
        blocks = hit.blocks[window]
        hit = replace(
            hit, tokens=len(blocks) * self._block_tokens, blocks=blocks, zones=hit.zones[window]
        )
        fetched = client.fetch(hit, into=[*buffer.blocks], deadline_s=_remaining_s(deadline))
        if fetched.reason is not None:
            _LOG.warning(
                "Kvorum load incomplete, recomputing the rest: request=%s reason=%s",
                running.load.request_id,
                fetched.reason.name,
            )
        intact = fetched.tokens // self._block_tokens
        skipped = 0 if first else running.load.skipped
        if pages := pages[: max(0, intact * self._block_pages - skipped)]:
            buffer.scatter(pages, skipped, running.after)
        return len(pages)

    def _run_save(self, save: Save, after: Any, deadline: float) -> None:
        is_stored = False
        try:
            firsts = range(0, len(save.pages) // self._block_pages, self._window)
            is_stored = all(self._store(save, first, after, deadline) for first in firsts)
        except Exception:  # noqa: BLE001  # an unreported save would hold its pages forever
            _LOG.exception("Kvorum save failed")
        self._saved.append(SaveResult(save.save_id, is_stored))

    def _store(self, save: Save, first: int, after: Any, deadline: float) -> bool:
        """Store the window from block `first` of a save; return whether all of it was accepted."""
        if not _remaining_s(deadline):
            _LOG.warning("Kvorum save dropped: not stored within %.0f s", save.timeout_s)
            return False
        pages = save.pages[first * self._block_pages : (first + self._window) * self._block_pages]
        blocks, first_block = len(pages) // self._block_pages, save.first_block + first
        buffer = self._buffer()
        buffer.gather(pages, after)
        result = self._client.result().store(
            save.tokens[: (first_block + blocks) * self._block_tokens],
            buffer.blocks[:blocks],
            extras=save.extras,
            first_block=first_block,
            deadline_s=_remaining_s(deadline),
        )
        return bool(result)


def _remaining_s(deadline: float) -> float:
    return min(limits.CALL_S_MAX, max(0.0, deadline - time.monotonic()))
