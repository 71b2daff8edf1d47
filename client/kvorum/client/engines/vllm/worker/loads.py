"""The loads of one worker.

Blocks that a node on this host has are read in place. All others are fetched into a buffer, a
*window* at a time, and then take the same copy into their pages. Either way a block counts only if
the checksum of that last copy is its writer's. Otherwise its pages are cleared.

A load is split into *spans* of whole windows, which run in parallel. On a GPU, the blocks that the
lookup has located are one span, and so one transfer. Every other window is a span of its own.
Earlier loads go first, although the spans of rows are known only after the rank's own lookup.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvorum.client import Hit
from kvorum.client.buffers.shm import PartLocations
from kvorum.client.engines.vllm.messages.transfers import (
    SKIPPED_PAGE,
    Load,
    LoadResult,
    RowValues,
    pages_of,
    part_of,
)
from kvorum.client.engines.vllm.transfer.buffers import BufferPool, HostBuffer, split_blocks
from kvorum.client.engines.vllm.worker import stored
from kvorum.client.engines.vllm.worker.context import Blocks, TransferContext, remaining_s
from kvorum.client.engines.vllm.worker.shared_windows import SharedWindows
from kvorum.client.lowlevel.in_place import Checksums, InPlaceReads, Offsets
from kvorum.core import limits
from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea
from kvorum.wire.frames.frame_sizes import CRC_BYTES

_LOG: Final = logging.getLogger("vllm.kvorum")


@dataclass(slots=True)
class _Target:
    """The progress of one part of a segment.

    Attributes:
        is_written: for each block, whether any copy has been made into its pages.
        first_number: that of its first window in `SharedWindows`.
        valid_blocks: the number of leading blocks that have not failed.
        hit: see `stored.locate`.
    """

    blocks: Blocks
    is_written: npt.NDArray[np.bool_]
    first_number: int
    valid_blocks: int
    hit: Hit | None = None


@dataclass(slots=True)
class _RunningLoad:
    """A load, and the number of its `spans` that have not ended."""

    load: Load
    targets: list[_Target]
    after: Any
    spans: int = 0
    is_complete: bool = True
    """False if it lacks a row. vLLM then uses none of its pages."""
    is_given_up: bool = False
    queued_s: float = field(default_factory=time.monotonic)

    @property
    def deadline(self) -> float:
        return self.queued_s + self.load.timeout_s

    def valid_pages(self) -> int:
        """Return how many leading pages all parts have filled."""
        count = 0
        for segment in self.load.segments:
            parts = (x.valid_blocks for x in self.targets if x.blocks.segment is segment)
            valid = segment.pages[: min(parts, default=len(segment.pages)) * segment.block_pages]
            count += len(valid) - valid.count(SKIPPED_PAGE)
            if len(valid) < len(segment.pages):
                break
        return count


def shared_window_bytes(context: TransferContext) -> int:
    """Return the size of a shared window: its blocks, and then a checksum for each."""
    return context.window_bytes + limits.BATCH_ITEMS_MAX * CRC_BYTES


class Loader:
    """Runs loads in its own threads. vLLM's thread calls the public methods, which never block."""

    def __init__(self, context: TransferContext, shared: SharedWindows) -> None:
        self._context = context
        self._shared = shared
        self._next_number = 0
        self._threads = ThreadPoolExecutor(context.threads, "kvorum-load")
        self._buffers = BufferPool(
            context.new_buffer, self._threads, context.threads, preallocates=not shared.is_shared
        )
        self._lock = threading.Lock()
        """Guards `_tasks`, `_queued` and the fields of each `_RunningLoad`."""
        self._tasks: list[tuple[int, Callable[[], None]]] = []
        """A heap, by the number of each task's first window."""
        self._queued: dict[str, _RunningLoad] = {}
        self._ended: deque[tuple[LoadResult, list[int]]] = deque()

    def start(self, load: Load) -> None:
        """Queue a load."""
        context, targets = self._context, []
        for blocks in itertools.chain.from_iterable(map(context.blocks_of, load.segments)):
            count = len(blocks.table)
            targets.append(_Target(blocks, np.zeros(count, np.bool_), self._next_number, count))
            self._next_number += -(-count // blocks.window_blocks)
        running = _RunningLoad(load, targets, context.pages.record_event())
        if not targets:  # other pipeline stages have all of its groups
            self._end(running)
            return
        with self._lock:
            self._queued[load.request_id] = running
        if isinstance(load.segments[0].blocks, RowValues):
            self._submit(targets[0].first_number, functools.partial(self._locate, running))
        else:
            self._queue_spans(running, stored.locate(context, [x.blocks for x in targets]))

    def give_up(self, request_ids: list[str]) -> None:
        """End those of the loads that have not started. Their spans will write no page."""
        with self._lock:
            for request_id in request_ids:
                if running := self._queued.get(request_id):
                    self._give_up(running)

    def take_results(self) -> tuple[list[LoadResult], dict[str, list[int]]]:
        """Return the loads that have just ended, and the pages that each failed one lacks."""
        ended = [self._ended.popleft() for _ in range(len(self._ended))]
        return [result for result, _ in ended], {x.request_id: pages for x, pages in ended if pages}

    def close(self) -> None:
        """Drop the queued loads, and wait for the running ones."""
        self._threads.shutdown(cancel_futures=True)
        self._shared.close()

    def _submit(self, number: int, task: Callable[[], None]) -> None:
        with self._lock:
            heapq.heappush(self._tasks, (number, task))
        self._threads.submit(self._run_first_task)

    def _run_first_task(self) -> None:
        with self._lock:
            _, task = heapq.heappop(self._tasks)
        task()

    def _locate(self, running: _RunningLoad) -> None:
        """Look up this rank's parts of rows."""
        self._begin(running)
        targets = running.targets
        hits: list[Hit | None] = [Hit(0)] * len(targets)
        try:
            if not running.is_given_up:
                hits = stored.locate(self._context, [x.blocks for x in targets])
        except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting
            _LOG.exception("Kvorum load failed, recomputing: request=%s", running.load.request_id)
        for target, hit in zip(targets, hits, strict=True):
            if hit is not None and len(hit.blocks) < target.valid_blocks:
                target.valid_blocks = len(hit.blocks)
                running.is_complete = False
        if not running.is_complete:
            message = "Kvorum load incomplete, recomputing: request=%s: a row is missing"
            _LOG.warning(message, running.load.request_id)
        self._queue_spans(running, hits)

    def _queue_spans(self, running: _RunningLoad, hits: list[Hit | None]) -> None:
        for target, hit in zip(running.targets, hits, strict=True):
            target.hit = hit
        spans = [(target, span) for target in running.targets for span in self._spans(target)]
        running.spans = len(spans)
        for target, span in spans:
            number = target.first_number + span.start // target.blocks.window_blocks
            self._submit(number, functools.partial(self._run_span, running, target, span))

    def _spans(self, target: _Target) -> list[range]:
        window, count, located = target.blocks.window_blocks, len(target.blocks.table), 0
        is_whole = self._context.pages.loads_whole_hits
        places = None if target.hit is None else target.hit.located
        if is_whole and isinstance(places, PartLocations) and time.monotonic() < places.until_s:
            located = places.count_in_memory()
        starts = [0, *[start for start in range(window, count, window) if start >= located]]
        return list(itertools.starmap(range, itertools.pairwise([*starts, count])))

    def _begin(self, running: _RunningLoad) -> None:
        """Take a load out of the queue, or give it up if it has waited too long."""
        request_id = running.load.request_id
        with self._lock:
            if self._queued.get(request_id) is not running:
                return
            if remaining_s(running.deadline):
                del self._queued[request_id]
            else:
                self._give_up(running)
                self._context.waker.wake()

    def _give_up(self, running: _RunningLoad) -> None:
        load = running.load
        del self._queued[load.request_id]
        running.is_given_up = True
        for target in running.targets:
            target.valid_blocks = 0
        result = LoadResult(load.request_id, 0, 0.0, is_given_up=True)
        self._ended.append((result, pages_of(load.segments)))

    def _run_span(self, running: _RunningLoad, target: _Target, span: range) -> None:
        self._begin(running)
        end = self._load_span(running, target, span)
        self._clear(running, target, range(end, span.stop))
        with self._lock:
            if end < span.stop:
                target.valid_blocks = min(target.valid_blocks, end)
            running.spans -= 1
            is_last = not running.spans
        if is_last and not running.is_given_up:
            self._end(running)

    def _end(self, running: _RunningLoad) -> None:
        load, pages = running.load, running.valid_pages()
        result = LoadResult(load.request_id, pages, time.monotonic() - running.queued_s)
        self._ended.append((result, pages_of(load.segments)[pages:]))
        self._context.waker.wake()
        found = (x.hit for x in running.targets if isinstance(x.blocks.segment.blocks, RowValues))
        stored.release(self._context, found)

    def _load_span(self, running: _RunningLoad, target: _Target, span: range) -> int:
        """Return the position after the last of the span's leading blocks that are loaded."""
        end, window = span.start, target.blocks.window_blocks
        for start in span[::window]:
            positions = range(start, min(start + window, span.stop))
            number = target.first_number + start // window
            # Not after a failure, or for a load that was given up: vLLM then uses its pages.
            is_wanted = running.is_complete and start <= end and start < target.valid_blocks
            try:
                while is_wanted and end < positions.stop:
                    # Only the first read takes the whole span, or each fault would repeat it.
                    stop = span.stop if end == span.start else positions.stop
                    if count := self._read_in_place(running, target, range(end, stop)):
                        end += count
                    else:
                        end = start  # the buffer's copy overwrites all pages of the window
                        end += self._load_window(running, target, positions, number)
                        break
            except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting
                _LOG.exception(
                    "Kvorum load failed, recomputing: request=%s", running.load.request_id
                )
            self._shared.skip(number)
        return end

    def _clear(self, running: _RunningLoad, target: _Target, positions: range) -> None:
        """Overwrite what has failed its checks with zeros.

        vLLM does not clear a page for its next request, and attention kernels multiply the unused
        part of a page by zero. A NaN there would spread.
        """
        rows, blocks = slice(positions.start, positions.stop), target.blocks
        if not len(table := blocks.table[rows][target.is_written[rows]]):
            return
        try:
            with self._buffers.take() as buffer:
                buffer.memory[: blocks.block_bytes] = 0
                offsets = np.zeros(len(table), np.int64)
                blocks.part.pages.load(buffer.memory, offsets, table, running.after)
        except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting
            _LOG.exception("Kvorum cannot clear pages: request=%s", running.load.request_id)

    def _read_in_place(self, running: _RunningLoad, target: _Target, positions: range) -> int:
        """Return how many of the leading blocks were loaded from a node's arena."""
        if target.hit is None:
            return 0
        blocks, start = target.blocks, positions.start
        client, pages = self._context.client.result(), blocks.part.pages
        reads = InPlaceReads(client, blocks.block_bytes, blocks.window_blocks, pages.may_read)
        reader = pages.arena_reader(blocks.table[start : positions.stop], running.after)

        def read(shared: SharedMemory, offsets: Offsets, expected: Checksums) -> Checksums | None:
            target.is_written[start : start + len(offsets)] = True
            return reader(shared, offsets, expected)

        return reads.read(part_of(target.hit, start, positions.stop), read, running.deadline)

    def _load_window(
        self, running: _RunningLoad, target: _Target, positions: range, number: int
    ) -> int:
        """Return how many of a window's leading blocks were loaded through a buffer."""
        blocks = target.blocks
        pages, block_bytes = blocks.part.pages, blocks.block_bytes
        own_checksums = np.zeros(len(positions), "<u4")
        with self._buffers.take() as buffer:
            fetch = functools.partial(
                self._fetch, running, target, positions, buffer, own_checksums
            )
            with self._shared.load(number, stored.tag(blocks, positions), fetch) as window:
                if not (count := window.size // block_bytes):
                    return 0
                if window.area is None:
                    memory, expected = buffer.memory, own_checksums
                else:
                    memory, expected = window.area.array, self._checksums_in(window.area)
                    if not pages.can_use(window.area):
                        buffer.memory[: window.size] = memory[: window.size]
                        memory = buffer.memory
                offsets = np.arange(count) * block_bytes
                rows = slice(positions.start, positions.start + count)
                target.is_written[rows] = True
                table = blocks.table[rows]
                is_intact = pages.load(memory, offsets, table, running.after) == expected[:count]
        if is_intact.all():
            return count
        _LOG.error(
            "Kvorum load changed on its way to the pages, recomputing: request=%s",
            running.load.request_id,
        )
        return int(is_intact.argmin())

    def _checksums_in(self, area: StagingArea) -> Checksums:
        return area.array[self._context.window_bytes : shared_window_bytes(self._context)].view(
            "<u4"
        )

    def _fetch(  # all but the last are bound beforehand
        self,
        running: _RunningLoad,
        target: _Target,
        positions: range,
        buffer: HostBuffer,
        own_checksums: Checksums,
        area: StagingArea | None,
    ) -> int:
        """Fetch into an area, or else the buffer; return the bytes of the leading intact blocks."""
        if area is None:
            memory, checksums = buffer.memory, own_checksums
        else:
            memory, checksums = area.array, self._checksums_in(area)
        blocks, request_id = target.blocks, running.load.request_id
        into = split_blocks(memory, len(positions), blocks.block_bytes)
        found, reason = stored.fetch(
            self._context, blocks, target.hit, positions, into, running.deadline
        )
        if reason:
            message = "Kvorum load incomplete, recomputing the rest: request=%s reason=%s"
            _LOG.warning(message, request_id, reason)
        checksums[: len(found)] = found
        return len(found) * blocks.block_bytes
