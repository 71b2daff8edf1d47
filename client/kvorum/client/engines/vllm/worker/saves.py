"""The saves of one worker, and the audits, which read pages in the same way.

One pass over the pages copies them, checks that their numbers are finite, and computes the
checksums that the node verifies. For a node on this host it writes the connection's staging area,
and otherwise the thread's buffer.

The saves of one request run in order, because no block may be stored after a non-finite one.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Final, NamedTuple

import numpy as np

from kvorum.client.buffers.deferred import BufferTooSmallError
from kvorum.client.engines.shared.audit.kv_distance import Sample, Span
from kvorum.client.engines.vllm.messages.transfers import (
    SKIPPED_PAGE,
    RowValues,
    Save,
    SaveResult,
    Segment,
)
from kvorum.client.engines.vllm.planning.policies import SAVE_QUEUE_S_MAX
from kvorum.client.engines.vllm.transfer.buffers import (
    BufferPool,
    HostBuffer,
    NonFiniteError,
    split_blocks,
)
from kvorum.client.engines.vllm.worker import stored
from kvorum.client.engines.vllm.worker.context import Blocks, TransferContext, remaining_s
from kvorum.client.ops.calls import writing_as
from kvorum.core import limits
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
        is_writer: False if another rank stores the same KV.
    """

    def __init__(
        self, context: TransferContext, threads: ThreadPoolExecutor, *, is_writer: bool
    ) -> None:
        self._context = context
        self._threads = threads
        self._is_writer = is_writer
        self._buffers = BufferPool(context.new_buffer, threads, context.threads, preallocates=False)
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
            no_layers = [()] * len(save.comparisons)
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
        if not result.is_stored or result.non_finite_page is not None:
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
        if save.comparisons:
            distances = list(self._compare_all(save, buffer, after, deadline))
            return SaveResult(save.save_id, False, 0.0, distances)
        with self._lock:
            previous = self._failed.get(save.previous_id)
        if previous is not None:  # its pages were not all checked, or are not finite
            non_finite_page = None if previous.non_finite_page is None else 0
            return SaveResult(save.save_id, False, 0.0, (), non_finite_page)
        earlier_pages = 0
        for segment in save.segments:
            count = all_blocks = len(segment.pages) // segment.block_pages
            is_stored = True
            with writing_as(segment.writer):
                for blocks in self._context.blocks_of(segment):
                    if is_stored:
                        is_stored, count = self._store(blocks, count, buffer, after, deadline)
            if count < all_blocks:
                non_finite_page = earlier_pages + count * segment.block_pages
                return SaveResult(save.save_id, is_stored, 0.0, (), non_finite_page)
            if not is_stored:
                return SaveResult(save.save_id, False, 0.0)
            earlier_pages += len(segment.pages)
        return SaveResult(save.save_id, True, 0.0)

    def _store(
        self, blocks: Blocks, count: int, buffer: HostBuffer, after: Any, deadline: float
    ) -> tuple[bool, int]:
        """Store the first `count` blocks up to the first that is not finite, a window at a time.

        Much of the CPU time is spent per store. So while stores need no buffer, windows exceed it.

        Returns:
            Whether those were stored, and the position of that block, or else `count`.
        """
        staged_blocks = max(_STAGED_WINDOW_BYTES // blocks.block_bytes, blocks.window_blocks)
        start = 0
        while start < count:
            if not remaining_s(deadline):
                _LOG.warning("Kvorum save dropped: its time limit has passed")
                break
            size = staged_blocks if self._is_staged else blocks.window_blocks
            window = range(start, min(start + size, count))
            source = buffer.defer(blocks.part.pages, blocks.table[start : window.stop], after)
            try:
                is_stored = stored.store(self._context, blocks, window, source, deadline)
            except BufferTooSmallError:
                self._is_staged = False
                continue
            except NonFiniteError as error:
                count = start + error.block
                continue
            except ProtocolVersionError as error:  # the scheduler has seen an upgrade earlier
                _LOG.debug("Kvorum save refused: %s", error)
                break
            self._is_staged = not source.is_gathered
            if not is_stored:
                break
            start = window.stop
        return start >= count, count

    def _compare_all(
        self, save: Save, buffer: HostBuffer, after: Any, deadline: float
    ) -> Iterator[list[float]]:
        """Yield each layer's distance for each comparison, until a block cannot be fetched."""
        segments = iter(save.segments)
        for count in save.comparisons:
            own = list(itertools.islice(segments, count))
            if (distances := self._compare(own, buffer, after, deadline)) is None:
                return
            yield distances

    def _compare(
        self, segments: Sequence[Segment], buffer: HostBuffer, after: Any, deadline: float
    ) -> list[float] | None:
        """Each segment has one block. A layer's distance is over all segments of its group."""
        context, pieces = self._context, Counter(segment.group for segment in segments)
        samples = {group: (Sample(count), Sample(count)) for group, count in pieces.items()}
        audited = [x for segment in segments for x in context.blocks_of(segment) if x.part.formats]
        for blocks, hit in zip(audited, stored.locate(context, audited), strict=True):
            (block,) = split_blocks(buffer.memory, 1, blocks.block_bytes)
            spans = _spans(blocks)
            ours, theirs = samples[blocks.segment.group]
            blocks.part.pages.gather(np.maximum(blocks.table, 0), buffer.memory, after)
            ours.add(block, spans)
            if not stored.fetch(context, blocks, hit, range(1), [block], deadline).checksums:
                return None
            theirs.add(block, spans)
        return [layer for ours, theirs in samples.values() for layer in ours.distances(theirs)]


def _spans(blocks: Blocks) -> list[Span]:
    """Return where a block has the pages of each audited layer that are not skipped.

    A distance ignores a quarter of its tokens, so each slice of a long pack counts as a layer.
    """
    segment, formats = blocks.segment, blocks.part.formats
    slice_pages = segment.block_pages
    if isinstance(segment.blocks, RowValues):
        slice_pages = max(1, slice_pages * limits.BLOCK_TOKENS_DEFAULT // segment.blocks.tokens)
    own = np.flatnonzero(blocks.table[0] != SKIPPED_PAGE).tolist()
    slices = [own[start : start + slice_pages] for start in range(0, len(own), slice_pages)]
    return [
        Span(
            f"{address} {number}",
            segment.block_pages * offset + pages[0] * shape.page_bytes,
            len(pages) * shape.page_bytes,
            formats[address],
        )
        for address, shape, offset, _ in blocks.part.pages.layout.layers
        if address in formats
        for number, pages in enumerate(slices)
    ]
