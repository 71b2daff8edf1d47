"""Serves STAGE and COMMIT: writes from a local client's shared-memory buffer.

The node copies from the buffer into the arena and verifies the copy, so a client that modifies the
buffer concurrently can only get its own item rejected. With `NODE_CHECKSUMS`, the checksums of the
copy become the item's, or those of the buffer if clients may write to the arena.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from functools import partial
from itertools import starmap
from typing import Final

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.limits import RETRY_AFTER_S, ByteLimit
from kvorum.node.bulk.requests.batch_write import BatchWrite
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.shm import shared_file
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.writes import PutItem

INLINE_BYTES: Final = 1 << 20
"""Largest copy done on the event loop: 1 MiB takes 0.2 ms, and a thread handoff 0.1 ms more."""

_ENLARGED_BYTES_MAX: Final = 128 << 20
"""The event loop's time is mostly spent per COMMIT, and this fits eight blocks of an 8B model."""
_FREE_SHARES: Final = 16
"""An enlarged buffer takes at most one such share of the free staging memory."""
_ARENA_SHARES: Final = 64
"""And one such share of the arena, where a rank's parts wait for those of the other ranks."""
_COMMIT: Final = int(Opcode.COMMIT)


def enlarged_size(size: int, staged: ByteLimit, arena_bytes: int) -> int:
    """Return the multiple of `size` to grant. It shrinks as staging fills, to leave others room."""
    share_bytes = min((staged.limit - staged.held) // _FREE_SHARES, arena_bytes // _ARENA_SHARES)
    return size * max(min(share_bytes, _ENLARGED_BYTES_MAX) // size, 1)


class StagingBuffer:
    """One connection's shared-memory write buffer.

    Attributes:
        number: the buffer's id in the control process; 0 if it was not sent there.
        last_commit: resolves when the latest COMMIT ends; None before the first.

    Raises:
        OverloadedError: the buffers of all connections would exceed their limit.
        InvalidArgumentError: `size` alone exceeds the limit, or cannot be allocated.
    """

    def __init__(self, context: ServerContext, size: int) -> None:
        staged = context.staged
        if size > staged.limit:
            raise InvalidArgumentError(
                f"staging buffer is too large: {size} bytes",
                field="stage",
                limit=f"{staged.limit} bytes",
            )
        if staged.held + size > staged.limit:
            raise OverloadedError(
                f"staging memory is full: {staged.held} bytes in use, {size} more requested",
                field=f"bulk.{staged.name}",
                limit=f"{staged.limit} bytes",
                retry_after_s=RETRY_AFTER_S,
            )
        self.size = size
        self.number = 0
        self.on_close: Callable[[], None] = lambda: None
        self.last_commit: asyncio.Future[object] | None = None
        self._copies = 0
        self._is_closed = False
        self._is_counted = True
        self._context = context
        self._fd, self._octets = shared_file("kvorum-staging", size, writable=True)
        staged.held += size

    def descriptor(self) -> int:
        """Return a new descriptor of the buffer, which the caller closes."""
        return os.dup(self._fd)

    def view(self, index: int, item: PutItem) -> memoryview:
        """Return an item's bytes; raise `InvalidArgumentError` if they exceed the buffer."""
        end = item.offset + item.size
        if end > self.size:
            raise InvalidArgumentError(
                f"item ends at offset {end}, beyond the staging buffer",
                field=f"items[{index}].offset",
                limit=f"{self.size} bytes",
            )
        return self._octets[item.offset : end]

    def retain(self) -> None:
        """Count the buffer's memory until `release`, even if it is closed or replaced."""
        self._copies += 1
        if not self._is_counted:
            self._is_counted = True
            self._context.staged.held += self.size

    def release(self) -> None:
        """Undo one `retain`."""
        self._copies -= 1
        self._uncount()

    def close(self) -> None:
        """Close the buffer; copies in progress keep its memory until they finish."""
        os.close(self._fd)
        self._is_closed = True
        self.on_close()
        self._uncount()

    def _uncount(self) -> None:
        if self._is_closed and not self._copies and self._is_counted:
            self._is_counted = False
            self._context.staged.held -= self.size


def commit(
    context: ServerContext,
    staging: StagingBuffer,
    write: BatchWrite,
    request_id: int,
    *,
    verify: bool,
) -> Job:
    """Serve COMMIT, a window at a time. Without `verify`, the items have no checksums yet.

    Pipelined commits run in order: a block that overtook its predecessor would be an orphan, which
    a full arena evicts first.
    """
    sources = [staging.view(index, item) for index, item in enumerate(write.items)]
    previous, ended = staging.last_commit, context.loop.create_future()
    staging.last_commit = ended
    staging.retain()
    try:
        if previous is not None and not previous.done():
            yield previous
        yield from _commit_windows(context, staging, write, sources, verify=verify)
    except GeneratorExit:
        raise  # `_copy_in_thread` aborts once its copy has finished
    except BaseException:
        write.abort()
        raise
    finally:
        staging.release()
        ended.set_result(None)
    body = write.response()
    yield OutgoingFrame(reply(context.role, _COMMIT, request_id, body, count=len(write.items)))


def _commit_windows(
    context: ServerContext,
    staging: StagingBuffer,
    write: BatchWrite,
    sources: list[memoryview],
    *,
    verify: bool,
) -> Job:
    threads = context.copy_threads
    needs_thread = sum(map(len, sources)) > INLINE_BYTES
    sums_sources = not verify and context.arena.clients_may_write
    copy_and_sum = _copy_and_sum_sources if sums_sources else FrameSums.copy
    start = 0
    while start < len(write.items):
        # A queued copy would hold arena memory, and so shrink the windows of all other stores.
        if needs_thread and threads.is_busy:
            yield threads.wait()
            continue
        if not write.evict_ahead(start):
            yield None
            continue
        end, _ = write.open(start)
        if write.is_waiting:
            yield write.disk_wait
            continue
        targets = list(starmap(context.arena.view, write.spans.values()))
        admitted = [sources[index] for index in write.spans]
        sums = write.new_sums()
        copy = partial(copy_and_sum, sums, admitted, targets)
        if sum(map(len, admitted)) <= INLINE_BYTES:
            copy()
        else:
            yield from _copy_in_thread(context, staging, write, copy)
        write.commit(sums.packed, b"" if verify else sums.packed)
        start = end
        if start < len(write.items):
            yield None


def _copy_and_sum_sources(
    sums: FrameSums, sources: Sequence[memoryview], targets: Sequence[memoryview], /
) -> None:
    """`FrameSums.copy` may sum the targets, which would give a stray write a valid checksum."""
    sums.update(*sources)
    FrameSums(()).copy(sources, targets)  # without frames it only copies, and releases the GIL


def _copy_in_thread(
    context: ServerContext, staging: StagingBuffer, write: BatchWrite, copy: Callable[[], None]
) -> Job:
    """Copy in a thread, keeping both buffers alive even if the connection closes."""
    task = context.copy_threads.run(copy)
    staging.retain()
    context.track(task)
    task.add_done_callback(lambda _: staging.release())
    try:
        yield task
    except GeneratorExit:
        task.add_done_callback(lambda _: write.abort())
        raise
    task.result()
