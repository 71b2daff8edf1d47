"""The saves of one worker, and the audits, which read pages in the same way.

One pass over the pages copies them, checks that their numbers are finite, and computes the
checksums that the node verifies. For a node on this host it writes the connection's staging area,
and otherwise the thread's buffer.

The saves of one request run in order, because no block may be stored after a non-finite one.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Final, NamedTuple

import numpy as np

from kvorum.client import Hit
from kvorum.client.buffers.deferred import BufferTooSmallError
from kvorum.client.engines.shared.audit.kv_distance import Sample, Span
from kvorum.client.engines.shared.floats import FloatFormat
from kvorum.client.engines.vllm.direct.context import TransferContext, remaining_s
from kvorum.client.engines.vllm.direct.messages import Save, SaveResult, part_of
from kvorum.client.engines.vllm.planning.policies import SAVE_QUEUE_S_MAX
from kvorum.client.engines.vllm.transfer.buffers import (
    BufferPool,
    HostBuffer,
    NonFiniteError,
    split_blocks,
)
from kvorum.client.engines.vllm.transfer.pages import PageTable
from kvorum.client.ops.calls import writing_as
from kvorum.core.errors import ProtocolVersionError

_LOG: Final = logging.getLogger("vllm.kvorum")

_STAGED_WINDOW_BYTES: Final = 256 << 20
"""Of a save that bypasses the buffer. A save ends after the first window with a refused block."""
_FAILED_SAVES_MAX: Final = 4096
"""A failure is needed only until the scheduler has it, and stops the request's saves."""


class _QueuedSave(NamedTuple):
    save: Save
    after: Any
    queued_s: float
    future: Future[None]


class Saver:
    """Runs saves in `threads`. vLLM's thread calls the public methods.

    Args:
        context: see there.
        threads: as many as the context names.
        formats: the element types of the layers that an audit compares, by their address.
        is_writer: False if another rank stores the same KV.
    """

    def __init__(
        self,
        context: TransferContext,
        threads: ThreadPoolExecutor,
        formats: Mapping[int, FloatFormat],
        *,
        is_writer: bool,
    ) -> None:
        self._context = context
        self._threads = threads
        self._is_writer = is_writer
        self._spans = _block_spans(context, formats)
        self._buffers = BufferPool(context.new_buffer, threads, context.threads, preallocates=False)
        self._staged_blocks = max(
            _STAGED_WINDOW_BYTES // context.block_bytes, context.window_blocks
        )
        self._is_staged = False
        """Whether the latest store bypassed its buffer."""
        self._running: dict[int, Future[None]] = {}
        self._last_id = -1
        self._dropped_early: set[int] = set()
        """Saves that a call has dropped before their step arrived. Their pages may be reused."""
        self._lock = threading.Lock()
        """Guards `_successors` and `_failed`."""
        self._successors: dict[int, list[_QueuedSave]] = {}
        """For each save that no thread is done with, those that wait for it."""
        self._failed: OrderedDict[int, SaveResult] = OrderedDict()
        """The latest saves that were not stored, by their id."""
        self._ended: deque[SaveResult] = deque()

    def start(self, save: Save) -> None:
        """Queue a save. Does not block."""
        self._last_id = save.save_id
        if save.save_id in self._dropped_early:
            self._end(SaveResult(save.save_id, is_stored=False, seconds=0.0))
        elif self._is_writer:
            self._queue(save)
        else:
            no_layers = [()] * len(save.stored.blocks) if save.stored else []
            self._end(SaveResult(save.save_id, True, 0.0, no_layers))

    def drop(self, save_ids: list[int]) -> None:
        """Cancel those of the saves that have not started. Does not block."""
        dropped = (*self._dropped_early, *save_ids)
        self._dropped_early = {save_id for save_id in dropped if save_id > self._last_id}
        for save_id in save_ids:
            if running := self._running.get(save_id):
                running.cancel()

    def finish(self) -> int:
        """Wait for the saves until their deadlines, and return the id of the last one."""
        wait(self._running.copy().values())
        return self._last_id

    def take_results(self) -> list[SaveResult]:
        """Return the saves that ended since the last call."""
        return [self._ended.popleft() for _ in range(len(self._ended))]

    def _queue(self, save: Save) -> None:
        queued = _QueuedSave(save, self._context.pages.record_event(), time.monotonic(), Future())

        def forget(future: Future[None]) -> None:
            del self._running[save.save_id]
            if future.cancelled():
                self._end(SaveResult(save.save_id, is_stored=False, seconds=0.0))

        self._running[save.save_id] = queued.future
        queued.future.add_done_callback(forget)
        with self._lock:
            siblings = self._successors.get(save.previous_id)
            self._successors[save.save_id] = []
            if siblings is not None:
                siblings.append(queued)
                return
        self._threads.submit(self._run_in_order, queued)

    def _run_in_order(self, first: _QueuedSave) -> None:
        """Run a save and those that follow it. A thread that waited would be lost to others."""
        ready = deque([first])
        while ready:
            queued = ready.popleft()
            if queued.future.set_running_or_notify_cancel():
                self._run(queued)
            with self._lock:
                ready += self._successors.pop(queued.save.save_id)

    def _end(self, result: SaveResult) -> None:
        if not result.is_stored or result.non_finite_block is not None:
            with self._lock:
                self._failed[result.save_id] = result
                if len(self._failed) > _FAILED_SAVES_MAX:
                    self._failed.popitem(last=False)
        self._ended.append(result)

    def _run(self, queued: _QueuedSave) -> None:
        save, after, queued_s, future = queued
        started_s = time.monotonic()
        has_expired = started_s >= queued_s + SAVE_QUEUE_S_MAX
        deadline = started_s if has_expired else started_s + save.timeout_s
        try:
            with self._buffers.take() as buffer:
                result = self._save_or_audit(save, buffer, after, deadline)
        except Exception:  # noqa: BLE001  # an unreported save would hold its pages forever
            _LOG.exception("Kvorum save failed")
            result = SaveResult(save.save_id, is_stored=False, seconds=0.0)
        seconds = (time.monotonic() - started_s) / self._context.threads
        self._end(result._replace(seconds=seconds))
        future.set_result(None)
        self._context.waker.wake()

    def _save_or_audit(
        self, save: Save, buffer: HostBuffer, after: Any, deadline: float
    ) -> SaveResult:
        table = np.array(save.pages, np.int32).reshape(-1, self._context.block_pages)
        if save.stored is not None:
            distances = list(self._compare(table, save.stored, buffer, after, deadline))
            return SaveResult(save.save_id, False, 0.0, distances)
        with self._lock:
            previous = self._failed.get(save.previous_id)
        if previous is not None:  # its pages were not all checked, or are not finite
            non_finite_block = None if previous.non_finite_block is None else 0
            return SaveResult(save.save_id, False, 0.0, (), non_finite_block)
        with writing_as(save.writer):
            return self._store(save, table, buffer, after, deadline)

    def _store(
        self, save: Save, table: PageTable, buffer: HostBuffer, after: Any, deadline: float
    ) -> SaveResult:
        """Store the blocks up to the first that is not finite, a window at a time.

        Much of the CPU time is spent per store. So while stores need no buffer, windows exceed it.
        """
        context, blocks, non_finite_block = self._context, range(len(table)), None
        while blocks:
            if not remaining_s(deadline):
                _LOG.warning("Kvorum save dropped: its time limit has passed")
                break
            window = blocks[: self._staged_blocks if self._is_staged else context.window_blocks]
            source = buffer.defer(table[window.start : window.stop], after)
            try:
                is_stored = context.client.result().store(
                    save.tokens[: (save.first_block + window.stop) * context.block_tokens],
                    source,
                    extras=save.extras,
                    first_block=save.first_block + window.start,
                    deadline_s=remaining_s(deadline),
                )
            except BufferTooSmallError:
                self._is_staged = False
                continue
            except NonFiniteError as error:
                non_finite_block = window.start + error.block
                blocks = range(window.start, non_finite_block)
                continue
            except ProtocolVersionError as error:  # the scheduler has seen an upgrade earlier
                _LOG.debug("Kvorum save refused: %s", error)
                break
            self._is_staged = not source.is_gathered
            if not is_stored:
                break
            blocks = blocks[len(window) :]
        return SaveResult(save.save_id, not blocks, 0.0, (), non_finite_block)

    def _compare(
        self, table: PageTable, stored: Hit, buffer: HostBuffer, after: Any, deadline: float
    ) -> Iterator[list[float]]:
        """Yield each layer's distance for each stored block, until one cannot be fetched."""
        context = self._context
        for first in range(0, len(stored.blocks), context.window_blocks):
            hit = part_of(stored, first, first + context.window_blocks)
            blocks = split_blocks(buffer.memory, len(hit.blocks), context.block_bytes)
            context.pages.gather(table[first : first + len(blocks)], buffer.memory, after)
            ours = [self._sample(block) for block in blocks]
            client, deadline_s = context.client.result(), remaining_s(deadline)
            fetched = client.fetch(hit, into=[*blocks], deadline_s=deadline_s)
            for at in range(fetched.tokens // context.block_tokens):
                yield ours[at].distances(self._sample(blocks[at]))
            if fetched.tokens < hit.tokens:
                return

    def _sample(self, block: memoryview) -> Sample:
        sample = Sample()
        sample.add(block, self._spans)
        return sample


def _block_spans(context: TransferContext, formats: Mapping[int, FloatFormat]) -> list[Span]:
    pages = context.block_pages
    return [
        Span(str(address), pages * offset, pages * shape.page_bytes, formats[address])
        for address, shape, offset, _ in context.pages.layout.layers
        if address in formats
    ]
