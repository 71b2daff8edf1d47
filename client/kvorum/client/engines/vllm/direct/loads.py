"""The loads of one worker.

Blocks that a node on this host has are read in place. All others are fetched into a buffer, a
*window* at a time, and then take the same copy into their pages. Either way a block counts only if
the checksum of that last copy is its writer's. Otherwise its pages are cleared.

A load is split into *spans* of whole windows, which run in parallel. On a GPU, the blocks that the
lookup has located are one span, and so one transfer. Every other window is a span of its own.
"""

from __future__ import annotations

import functools
import itertools
import logging
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvorum.client import Hit
from kvorum.client.buffers.shm import PartLocations
from kvorum.client.engines.vllm.direct.context import TransferContext, remaining_s
from kvorum.client.engines.vllm.direct.messages import Load, LoadResult, part_of
from kvorum.client.engines.vllm.direct.shared_windows import SharedWindows
from kvorum.client.engines.vllm.transfer.buffers import BufferPool, HostBuffer, split_blocks
from kvorum.client.engines.vllm.transfer.pages import SKIPPED_PAGE, PageTable
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.in_place import Checksums, InPlaceReads, Offsets
from kvorum.core.checksum import crc32c
from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea
from kvorum.wire.frames.frame_sizes import CRC_BYTES

_LOG: Final = logging.getLogger("vllm.kvorum")


@dataclass(slots=True)
class _RunningLoad:
    """A load and its spans.

    Attributes:
        table: the pages of each block of the hit.
        is_written: for each block, whether any copy has been made into its pages.
        first_number: that of its first window in `SharedWindows`.
        valid_blocks: the number of leading blocks that have not failed.
        spans: how many have not ended.
    """

    load: Load
    table: PageTable
    is_written: npt.NDArray[np.bool_]
    after: Any
    first_number: int
    valid_blocks: int
    spans: int
    is_given_up: bool = False
    queued_s: float = field(default_factory=time.monotonic)

    @property
    def deadline(self) -> float:
        return self.queued_s + self.load.timeout_s


def shared_window_bytes(context: TransferContext) -> int:
    """Return the size of a shared window: its blocks, and then a checksum for each."""
    return context.window_blocks * (context.block_bytes + CRC_BYTES)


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
        """Guards `_queued` and the fields of each `_RunningLoad`."""
        self._queued: dict[str, _RunningLoad] = {}
        self._ended: deque[tuple[LoadResult, list[int]]] = deque()

    def start(self, load: Load) -> None:
        """Queue the spans of a load."""
        context, blocks = self._context, len(load.hit.blocks)
        table = np.full((blocks, context.block_pages), SKIPPED_PAGE, np.int32)
        table.ravel()[load.skipped : load.skipped + len(load.pages)] = load.pages
        spans, after = self._spans(load.hit), context.pages.record_event()
        is_written = np.zeros(blocks, np.bool_)
        running = _RunningLoad(
            load, table, is_written, after, self._next_number, blocks, len(spans)
        )
        self._next_number += -(-blocks // context.window_blocks)
        with self._lock:
            self._queued[load.request_id] = running
        for span in spans:
            self._threads.submit(self._run_span, running, span)

    def give_up(self, request_ids: list[str]) -> None:
        """End those of the loads that have not started. Their spans will write no page."""
        with self._lock:
            for request_id in request_ids:
                if running := self._queued.get(request_id):
                    self._give_up(running)

    def take_results(self) -> tuple[list[LoadResult], set[int]]:
        """Return the loads that ended since the last call, and the pages that did not load."""
        ended = [self._ended.popleft() for _ in range(len(self._ended))]
        return [result for result, _ in ended], {page for _, pages in ended for page in pages}

    def close(self) -> None:
        """Drop the queued loads, and wait for the running ones."""
        self._threads.shutdown(cancel_futures=True)
        self._shared.close()

    def _spans(self, hit: Hit) -> list[range]:
        window, blocks, located = self._context.window_blocks, len(hit.blocks), 0
        is_whole = self._context.pages.loads_whole_hits
        places = hit.located
        if is_whole and isinstance(places, PartLocations) and time.monotonic() < places.until_s:
            located = places.count_in_memory()
        starts = [0, *[start for start in range(window, blocks, window) if start >= located]]
        return list(itertools.starmap(range, itertools.pairwise([*starts, blocks])))

    def _give_up(self, running: _RunningLoad) -> None:
        load = running.load
        del self._queued[load.request_id]
        running.is_given_up = True
        running.valid_blocks = 0
        self._ended.append((LoadResult(load.request_id, 0, 0.0, is_given_up=True), load.pages))

    def _run_span(self, running: _RunningLoad, span: range) -> None:
        load = running.load
        with self._lock:
            if self._queued.get(load.request_id) is running:
                if remaining_s(running.deadline):
                    del self._queued[load.request_id]
                else:
                    self._give_up(running)
                    self._context.waker.wake()
        end = self._load_span(running, span)
        self._clear(running, range(end, span.stop))
        with self._lock:
            if end < span.stop:
                running.valid_blocks = min(running.valid_blocks, end)
            running.spans -= 1
            if not (running.spans or running.is_given_up):
                valid_pages = running.valid_blocks * self._context.block_pages - load.skipped
                pages = min(max(valid_pages, 0), len(load.pages))
                result = LoadResult(load.request_id, pages, time.monotonic() - running.queued_s)
                self._ended.append((result, load.pages[pages:]))
                self._context.waker.wake()

    def _load_span(self, running: _RunningLoad, span: range) -> int:
        """Return the position after the last of the span's leading blocks that are loaded."""
        end, window = span.start, self._context.window_blocks
        for start in span[::window]:
            blocks = range(start, min(start + window, span.stop))
            number = running.first_number + start // window
            # Not after a failure, or for a load that was given up: vLLM then uses its pages.
            is_wanted = start <= end and start < running.valid_blocks
            try:
                while is_wanted and end < blocks.stop:
                    # Only the first read takes the whole span, or each fault would repeat it.
                    stop = span.stop if end == span.start else blocks.stop
                    if count := self._read_in_place(running, range(end, stop)):
                        end += count
                    else:
                        end = start  # the buffer's copy overwrites all pages of the window
                        end += self._load_window(running, blocks, number)
                        break
            except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting
                _LOG.exception(
                    "Kvorum load failed, recomputing: request=%s", running.load.request_id
                )
            self._shared.skip(number)
        return end

    def _clear(self, running: _RunningLoad, blocks: range) -> None:
        """Overwrite what has failed its checks with zeros.

        vLLM does not clear a page for its next request, and attention kernels multiply the unused
        part of a page by zero. A NaN there would spread.
        """
        rows = slice(blocks.start, blocks.stop)
        if not len(table := running.table[rows][running.is_written[rows]]):
            return
        try:
            with self._buffers.take() as buffer:
                buffer.memory[: self._context.block_bytes] = 0
                offsets = np.zeros(len(table), np.int64)
                self._context.pages.load(buffer.memory, offsets, table, running.after)
        except Exception:  # noqa: BLE001  # an unreported load would leave its request waiting
            _LOG.exception("Kvorum cannot clear pages: request=%s", running.load.request_id)

    def _read_in_place(self, running: _RunningLoad, blocks: range) -> int:
        """Return how many of the leading blocks were loaded from a node's arena."""
        context = self._context
        client, pages = context.client.result(), context.pages
        reads = InPlaceReads(client, context.block_bytes, context.window_blocks, pages.may_read)
        reader = pages.arena_reader(running.table[blocks.start : blocks.stop], running.after)

        def read(shared: SharedMemory, offsets: Offsets, expected: Checksums) -> Checksums | None:
            running.is_written[blocks.start : blocks.start + len(offsets)] = True
            return reader(shared, offsets, expected)

        hit = part_of(running.load.hit, blocks.start, blocks.stop)
        return reads.read(hit, read, running.deadline)

    def _load_window(self, running: _RunningLoad, blocks: range, number: int) -> int:
        """Return how many of a window's leading blocks were loaded through a buffer."""
        pages, block_bytes = self._context.pages, self._context.block_bytes
        hit = part_of(running.load.hit, blocks.start, blocks.stop)
        # A key covers all earlier blocks, and the length says where the window starts.
        tag = int.from_bytes(hit.blocks[-1].key[:8], "little") ^ len(hit.blocks)
        own_checksums = np.zeros(len(blocks), "<u4")
        with self._buffers.take() as buffer:
            fetch = functools.partial(self._fetch, running, hit, buffer, own_checksums)
            with self._shared.load(number, tag, fetch) as window:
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
                rows = slice(blocks.start, blocks.start + count)
                running.is_written[rows] = True
                table = running.table[rows]
                is_intact = pages.load(memory, offsets, table, running.after) == expected[:count]
        if is_intact.all():
            return count
        _LOG.error(
            "Kvorum load changed on its way to the pages, recomputing: request=%s",
            running.load.request_id,
        )
        return int(is_intact.argmin())

    def _checksums_in(self, area: StagingArea) -> Checksums:
        start = self._context.window_blocks * self._context.block_bytes
        return area.array[start : shared_window_bytes(self._context)].view("<u4")

    def _fetch(
        self,
        running: _RunningLoad,
        hit: Hit,
        buffer: HostBuffer,
        own_checksums: Checksums,
        area: StagingArea | None,
    ) -> int:
        """Fetch into an area, or else the buffer; return the bytes of the leading intact blocks."""
        context = self._context
        if area is None:
            memory, checksums = buffer.memory, own_checksums
        else:
            memory, checksums = area.array, self._checksums_in(area)
        blocks = split_blocks(memory, len(hit.blocks), context.block_bytes)
        client, deadline_s = context.client.result(), remaining_s(running.deadline)
        fetched, received = access.fetch_with_checksums(client, hit, blocks, deadline_s)
        if fetched.reason is not None:
            _LOG.warning(
                "Kvorum load incomplete, recomputing the rest: request=%s reason=%s",
                running.load.request_id,
                fetched.reason.name,
            )
        count = fetched.tokens // context.block_tokens
        for at in range(count):
            if len(received[at]) == CRC_BYTES:
                checksums[at] = int.from_bytes(received[at], "little")
            else:  # it was stored in several frames, each of which the fetch has verified
                checksums[at] = crc32c(blocks[at])
        return count * context.block_bytes
