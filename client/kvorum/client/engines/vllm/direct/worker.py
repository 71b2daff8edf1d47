"""The worker side of the direct route: moves pages between vLLM and the cluster.

In each step, vLLM's calls lead to `start_load`, and to `start_save` for the pages of earlier steps.
After the forward pass they lead to `give_up_loads`, `drop_saves` and `take_results`.

A transfer is split into windows that fit a staging buffer. There is one for each thread, which
bounds the memory. The windows of a load are fetched in parallel, and those of a save are stored in
order. A save to a node on this host bypasses the buffer and writes the connection's staging area.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import LifoQueue
from typing import TYPE_CHECKING, Any, Final

from kvorum.client import Client, Fingerprint, Hit
from kvorum.client.buffers.deferred import BufferTooSmallError
from kvorum.client.engines.shared.audit.kv_distance import Sample, Span
from kvorum.client.engines.shared.floats import FloatFormat
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.direct.messages import (
    Load,
    LoadResult,
    Results,
    Save,
    SaveResult,
    part_of,
)
from kvorum.client.engines.vllm.direct.shared_windows import SharedWindows
from kvorum.client.engines.vllm.messages import Session
from kvorum.client.engines.vllm.planning.policies import SAVE_QUEUE_S_MAX
from kvorum.client.engines.vllm.ranks import Position
from kvorum.client.engines.vllm.routes import SHARED_MEMORY
from kvorum.client.engines.vllm.waiting.idle import Waker
from kvorum.client.ops.calls import writing_as
from kvorum.core import limits
from kvorum.core.keys import blocks_per_segment
from kvorum.wire.connections.shared_memory import StagingArea

if TYPE_CHECKING:  # they need torch
    from kvorum.client.engines.vllm.finite import FiniteCheck
    from kvorum.client.engines.vllm.pages import PagedKv, StagingBuffer

_LOG: Final = logging.getLogger("vllm.kvorum")

_WINDOW_BYTES_MAX: Final = 64 << 20
"""Larger windows are no faster, and leave threads idle on short prompts."""
_STAGED_WINDOW_BYTES: Final = 256 << 20
"""Of a save that bypasses the buffer. A save ends after the first window with a refused block."""
_REFUSED_SAVES_MAX: Final = 4096
"""A refusal is needed only until the scheduler has it, and stops the request's saves."""
_WORKERS: Final[weakref.WeakValueDictionary[str, Worker]] = weakref.WeakValueDictionary()
"""The workers of this process, by their session's writer."""


@dataclass(slots=True)
class _RunningLoad:
    """A load and its windows. `valid` is the number of leading pages that have not failed."""

    load: Load
    after: Any
    valid: int
    windows: int
    is_given_up: bool = False
    queued_s: float = field(default_factory=time.monotonic)


class Worker:
    """The transfers of one rank. vLLM's thread calls the public methods; a step never blocks.

    Args:
        settings: the connector's options.
        kv: this rank's KV tensors.
        session: the scheduler's description of the blocks.
        page_tokens: the tokens of a page, over all ranks.
        position: which KV this worker holds.
        formats: the element types of the layers that an audit compares, by their address.
        finite: checks the pages of each save.
    """

    def __init__(  # noqa: PLR0913  # described above
        self,
        settings: ConnectorSettings,
        kv: PagedKv,
        session: Session,
        page_tokens: int,
        position: Position,
        *,
        formats: Mapping[int, FloatFormat],
        finite: FiniteCheck | None = None,
    ) -> None:
        fingerprint = session.fingerprint
        self._kv = kv
        self._block_tokens = fingerprint.block_tokens
        self._block_pages = fingerprint.block_tokens // page_tokens
        block_bytes = self._block_bytes = self._block_pages * kv.page_bytes
        self._spans = _block_spans(kv, self._block_pages, formats)
        self._threads = min(settings.transfer_threads, settings.memory_bytes // (2 * block_bytes))
        window_bytes = min(_WINDOW_BYTES_MAX, settings.memory_bytes // (2 * self._threads))
        self._window = window_bytes // block_bytes
        self._staged_window = max(_STAGED_WINDOW_BYTES // block_bytes, self._window)
        self._is_staged = False
        """Whether the latest store bypassed its buffer."""
        distinct, replica = divmod(position.shard, session.replicas)
        self._is_writer = replica == position.copy == 0
        part = position.stage * fingerprint.tp_size * fingerprint.cp_size + distinct
        first = position.shard - replica
        hosts = [session.hosts[position.stage, first + at] for at in range(session.replicas)]
        name = f"kvorum-{session.writer}-{part}-{position.copy}-{hosts.index(hosts[replica])}"
        self._shared = SharedWindows(
            Path(SHARED_MEMORY, name),
            rank=hosts[:replica].count(hosts[replica]),
            ranks=hosts.count(hosts[replica]),
            slots=2 * self._threads,  # so that the next windows arrive while these are read
            window_bytes=self._window * block_bytes,
        )
        self._window_numbers = itertools.count()
        self._loader = ThreadPoolExecutor(self._threads, "kvorum-load")
        self._load_buffers = _LoadBuffers(
            self._new_buffer, self._loader, self._threads, preallocates=not self._shared.is_shared
        )
        self._saver = ThreadPoolExecutor(self._threads, "kvorum-save")
        self._checks = _SaveChecks(kv, finite, self._block_pages)
        settings = replace(settings, host=session.home or settings.host)
        self._open = functools.partial(settings.open_client, part=part, writer=session.writer)
        self._fingerprint = fingerprint
        self._client: Future[Client] = self._saver.submit(self._open, fingerprint)
        self._saves: dict[int, Future[None]] = {}
        self._last_save_id = -1
        self._dropped_early: set[int] = set()
        """Saves that a call has dropped before their step arrived. Their pages may be reused."""
        self._local = threading.local()
        self._lock = threading.Lock()
        """Guards `_queued_loads` and the fields of each `_RunningLoad`."""
        self._queued_loads: dict[str, _RunningLoad] = {}
        self._loaded: deque[tuple[LoadResult, list[int]]] = deque()
        self._saved: deque[SaveResult] = deque()
        self._waker = Waker(session.wake_address)
        _WORKERS[session.writer] = self

    def use(self, fingerprint: Fingerprint) -> None:
        """Follow the scheduler, which changes the fingerprint only while no transfer runs."""
        if fingerprint.weights_revision != self._fingerprint.weights_revision:
            earlier = self._client
            self._fingerprint = fingerprint
            self._client = self._saver.submit(self._open, fingerprint)
            self._saver.submit(_close, earlier)

    def start_load(self, load: Load) -> None:
        """Queue the windows of a load."""
        firsts = range(0, len(load.hit.blocks), self._window)
        running = _RunningLoad(load, self._kv.record_event(), len(load.pages), len(firsts))
        with self._lock:
            self._queued_loads[load.request_id] = running
        for first in firsts:
            self._loader.submit(self._run_window, running, first, next(self._window_numbers))

    def give_up_loads(self, request_ids: list[str]) -> None:
        """End those of the loads that have not started. Their windows will write no page."""
        with self._lock:
            for request_id in request_ids:
                if running := self._queued_loads.get(request_id):
                    self._give_up(running)

    def start_save(self, save: Save) -> None:
        """Queue a save, unless another rank stores the same KV."""
        self._last_save_id = save.save_id
        if save.save_id in self._dropped_early:
            self._saved.append(SaveResult(save.save_id, is_stored=False, seconds=0.0))
        elif self._is_writer:
            after = self._kv.record_event()
            check = self._checks.submit(save, after)
            running = self._saver.submit(self._run_save, save, after, check, time.monotonic())
            self._saves[save.save_id] = running
            running.add_done_callback(lambda _: self._saves.pop(save.save_id))
        else:
            no_layers = [()] * len(save.stored.blocks) if save.stored else []
            self._saved.append(SaveResult(save.save_id, True, 0.0, no_layers))

    def drop_saves(self, save_ids: list[int]) -> None:
        """Cancel those of the saves that have not started."""
        dropped = (*self._dropped_early, *save_ids)
        self._dropped_early = {save_id for save_id in dropped if save_id > self._last_save_id}
        for save_id in save_ids:
            if (running := self._saves.get(save_id)) and running.cancel():
                self._saved.append(SaveResult(save_id, is_stored=False, seconds=0.0))

    def finish_saves(self) -> int:
        """Wait for the saves until their deadlines, and return the id of the last one."""
        wait(self._saves.copy().values())
        self._checks.drain()  # the check of a dropped save reads pages too
        return self._last_save_id

    def take_results(self) -> tuple[Results, set[int]]:
        """Return the transfers that ended since the last call, and the pages that did not load."""
        loads = [self._loaded.popleft() for _ in range(len(self._loaded))]
        saves = [self._saved.popleft() for _ in range(len(self._saved))]
        failed = {page for _, pages in loads for page in pages}
        return Results([result for result, _ in loads], saves, self._waker.has_failed), failed

    def close(self) -> None:
        """Drop queued loads, and wait for saves until their deadlines."""
        self._loader.shutdown(cancel_futures=True)
        self._shared.close()
        self._saver.shutdown()
        self._checks.close()
        self._waker.close()
        _close(self._client)
        self._kv.close()

    def _new_buffer(self) -> StagingBuffer:
        return self._kv.staging_buffer(self._window, self._block_pages)

    def _save_buffer(self) -> StagingBuffer:
        if not hasattr(self._local, "buffer"):
            self._local.buffer = self._new_buffer()
        buffer: StagingBuffer = self._local.buffer
        return buffer

    def _give_up(self, running: _RunningLoad) -> None:
        load = running.load
        del self._queued_loads[load.request_id]
        running.is_given_up = True
        running.valid = 0
        self._loaded.append((LoadResult(load.request_id, 0, 0.0, is_given_up=True), load.pages))

    def _run_window(self, running: _RunningLoad, first: int, number: int) -> None:
        load = running.load
        with self._lock:
            if self._queued_loads.get(load.request_id) is running:
                if _remaining_s(running.queued_s + load.timeout_s):
                    del self._queued_loads[load.request_id]
                else:
                    self._give_up(running)
                    self._waker.wake()
        begin = max(0, first * self._block_pages - load.skipped)
        end = min(len(load.pages), (first + self._window) * self._block_pages - load.skipped)
        filled = 0
        try:
            if begin < running.valid:
                with self._load_buffers.take() as buffer:
                    filled = self._fill(running, buffer, first, number, load.pages[begin:end])
            else:  # an earlier window has failed, or vLLM uses the pages of a load that it gave up
                self._shared.skip(number)
        except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting forever
            _LOG.exception("Kvorum load failed, recomputing: request=%s", load.request_id)
        with self._lock:
            if begin + filled < end:
                running.valid = min(running.valid, begin + filled)
            running.windows -= 1
            if not (running.windows or running.is_given_up):
                seconds = time.monotonic() - running.queued_s
                result = LoadResult(load.request_id, running.valid, seconds)
                self._loaded.append((result, load.pages[running.valid :]))
                self._waker.wake()

    def _fill(
        self,
        running: _RunningLoad,
        buffer: StagingBuffer,
        first: int,
        number: int,
        pages: list[int],
    ) -> int:
        """Load the window from block `first`; return how many of its pages are filled."""
        hit = part_of(running.load.hit, first, first + self._window)
        # A key covers all earlier blocks, and the length says where the window starts.
        tag = int.from_bytes(hit.blocks[-1].key[:8], "little") ^ len(hit.blocks)
        skipped = 0 if first else running.load.skipped
        fetch = functools.partial(self._fetch, running, hit, buffer)
        with self._shared.load(number, tag, fetch) as window:
            intact = window.size // self._kv.page_bytes - skipped
            if pages := pages[: max(0, intact)]:
                buffer.scatter(pages, skipped, running.after, window.area)
        return len(pages)

    def _fetch(
        self, running: _RunningLoad, hit: Hit, buffer: StagingBuffer, area: StagingArea | None
    ) -> int:
        """Fetch into an area, or else the buffer; return the bytes of the leading intact blocks."""
        size: int = self._block_bytes
        if area is None:
            blocks = buffer.blocks
        else:
            blocks = [area.array[at * size : (at + 1) * size].data for at in range(self._window)]
        deadline_s = _remaining_s(running.queued_s + running.load.timeout_s)
        fetched = self._client.result().fetch(hit, into=[*blocks], deadline_s=deadline_s)
        if fetched.reason is not None:
            _LOG.warning(
                "Kvorum load incomplete, recomputing the rest: request=%s reason=%s",
                running.load.request_id,
                fetched.reason.name,
            )
        return fetched.tokens // self._block_tokens * size

    def _run_save(self, save: Save, after: Any, check: Future[int | None], queued_s: float) -> None:
        started_s, is_stored = time.monotonic(), False
        deadline = started_s + save.timeout_s * (started_s < queued_s + SAVE_QUEUE_S_MAX)
        distances: list[list[float]] = []
        non_finite = None
        try:
            if save.stored is None:
                if (non_finite := check.result()) is not None:
                    save = save._replace(pages=save.pages[: non_finite * self._block_pages])
                order = self._save_order(save, deadline)
                with writing_as(save.writer):
                    is_stored = all(self._store(save, blocks, after, deadline) for blocks in order)
            else:
                distances = list(self._compare(save.pages, save.stored, after, deadline))
        except Exception:  # noqa: BLE001  # an unreported save would hold its pages forever
            _LOG.exception("Kvorum save failed")
        seconds = (time.monotonic() - started_s) / self._threads
        self._saved.append(SaveResult(save.save_id, is_stored, seconds, distances, non_finite))
        self._waker.wake()

    def _save_order(self, save: Save, deadline: float) -> Iterator[range]:
        """Yield the blocks of a save in the order in which to store them.

        A full node first evicts a block whose predecessor in the segment is absent. So those that
        continue a segment of the previous save go last, once that has ended.
        """
        blocks, head = range(len(save.pages) // self._block_pages), 0
        if previous := self._saves.get(save.previous_id):
            head = -save.first_block % blocks_per_segment(self._block_tokens)
        yield blocks[head:]
        if previous and head:
            wait([previous], _remaining_s(deadline))
            yield blocks[:head]

    def _compare(
        self, pages: list[int], stored: Hit, after: Any, deadline: float
    ) -> Iterator[list[float]]:
        """Yield each layer's distance for each stored block, until one cannot be fetched."""
        buffer = self._save_buffer()
        for first in range(0, len(stored.blocks), self._window):
            hit = part_of(stored, first, first + self._window)
            memory = buffer.blocks[: len(hit.blocks)]
            begin = first * self._block_pages
            buffer.gather(pages[begin : begin + len(memory) * self._block_pages], after)
            ours = [self._sample(block) for block in memory]
            client, deadline_s = self._client.result(), _remaining_s(deadline)
            fetched = client.fetch(hit, into=[*memory], deadline_s=deadline_s)
            for at in range(fetched.tokens // self._block_tokens):
                yield ours[at].distances(self._sample(memory[at]))
            if fetched.tokens < hit.tokens:
                return

    def _sample(self, block: memoryview) -> Sample:
        sample = Sample()
        sample.add(block, self._spans)
        return sample

    def _store(self, save: Save, blocks: range, after: Any, deadline: float) -> bool:
        """Store consecutive blocks of a save, a window at a time; return whether all were accepted.

        Much of the CPU time is spent per store. So while stores need no buffer, windows exceed it.
        """
        while blocks:
            if not _remaining_s(deadline):
                _LOG.warning("Kvorum save dropped: its time limit has passed")
                return False
            window = blocks[: self._staged_window if self._is_staged else self._window]
            pages = save.pages[window.start * self._block_pages : window.stop * self._block_pages]
            source = self._save_buffer().defer(pages, after)
            try:
                result = self._client.result().store(
                    save.tokens[: (save.first_block + window.stop) * self._block_tokens],
                    source,
                    extras=save.extras,
                    first_block=save.first_block + window.start,
                    deadline_s=_remaining_s(deadline),
                )
            except BufferTooSmallError:
                self._is_staged = False
                continue
            self._is_staged = not source.is_gathered
            if not result:
                return False
            blocks = blocks[len(window) :]
        return True


class _LoadBuffers:
    """A buffer for each of the `threads` of `loader`.

    Allocating one takes longer than filling it. So with `preallocates`, the threads do that before
    any request waits for it.
    """

    def __init__(
        self,
        create: Callable[[], StagingBuffer],
        loader: ThreadPoolExecutor,
        threads: int,
        *,
        preallocates: bool,
    ) -> None:
        self._create = create
        self._free: LifoQueue[StagingBuffer | None] = LifoQueue()
        for _ in range(threads):
            if preallocates:
                loader.submit(self._preallocate)
            else:
                self._free.put(None)

    @contextlib.contextmanager
    def take(self) -> Iterator[StagingBuffer]:
        """Yield a buffer that no other thread uses until the exit."""
        buffer = self._free.get()
        try:
            buffer = buffer or self._create()
            yield buffer
        finally:
            self._free.put(buffer)

    def _preallocate(self) -> None:
        buffer = None
        try:
            buffer = self._create()
            buffer.allocate()
        finally:  # after an error, a load tries again and logs it
            self._free.put(buffer)


class _SaveChecks:
    """Checks the saves in one thread, and so in the order of their prompt."""

    def __init__(self, kv: PagedKv, check: FiniteCheck | None, block_pages: int) -> None:
        self._kv = kv
        self._check = check
        self._block_pages = block_pages
        self._thread = ThreadPoolExecutor(1, "kvorum-check")
        self._refused: deque[int] = deque(maxlen=_REFUSED_SAVES_MAX)

    def submit(self, save: Save, after: Any) -> Future[int | None]:
        """Return the position of a save's first block that has or follows non-finite KV."""
        return self._thread.submit(self._run, save, after)

    def drain(self) -> None:
        """Wait until no check reads pages."""
        self._thread.submit(lambda: None).result()

    def close(self) -> None:
        """Finish the checks."""
        self._thread.shutdown()

    def _run(self, save: Save, after: Any) -> int | None:
        if save.stored is not None:  # an audit stores nothing
            return None
        if self._check is None or not self._check.has_layers:
            return None
        page: int | None = 0
        if save.previous_id not in self._refused:
            with self._kv.side_stream(after):
                page = self._check.launch(save.pages).first_non_finite()
        if page is None:
            return None
        self._refused.append(save.save_id)
        return page // self._block_pages


def start_saves(_vllm_worker: object, writer: str, saves: list[Save]) -> None:
    """Run `Worker.start_save` in one of vLLM's workers, which has had the steps of these saves."""
    for save in saves:
        _WORKERS[writer].start_save(save)


def finish_saves(_vllm_worker: object, writer: str, dropped: list[int]) -> int:
    """Run `Worker.drop_saves` and `Worker.finish_saves` in one of vLLM's workers."""
    if (worker := _WORKERS.get(writer)) is None:
        return -1
    worker.drop_saves(dropped)
    return worker.finish_saves()


def _block_spans(kv: PagedKv, block_pages: int, formats: Mapping[int, FloatFormat]) -> list[Span]:
    spans, offset = [], 0
    for address, page_bytes in kv.layer_bytes.items():
        if address in formats:
            spans.append(Span(str(address), offset, block_pages * page_bytes, formats[address]))
        offset += block_pages * page_bytes
    return spans


def _close(client: Future[Client]) -> None:
    if client.exception() is None:
        client.result().close()


def _remaining_s(deadline: float) -> float:
    return min(limits.CALL_S_MAX, max(0.0, deadline - time.monotonic()))
