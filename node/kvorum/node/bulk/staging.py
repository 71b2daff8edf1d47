"""Staging: memory that one client fills itself, and the job that stores what it filled.

The node copies from staging into the arena and checks the copy. What a client writes into its
staging area afterwards, or meanwhile, reaches nobody: either the copy matches what was announced or
the item is refused.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Callable, Generator
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from kvorum.core.checksum import crc32c
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.node.bulk.context import Plane, Space
from kvorum.node.bulk.get import Job, Step
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.outbox import Outgoing
from kvorum.node.bulk.put import Single, Writing
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.shm import shared_file
from kvorum.v1 import bulk
from kvorum.v1.bulk import fast_requests

INLINE_BYTES: Final = 1 << 20
"""What is copied at once: a MiB takes 0.2 ms, and handing it to a thread 0.1 ms more."""

_PIECE_BYTES: Final = 256 << 10
"""What is checked as soon as it is copied: it is in the processor's cache still."""
_COMMIT: Final = int(bulk.Opcode.COMMIT)
_CRC: Final = struct.Struct("<I")


class Staging:
    """One connection's staging area.

    Args:
        plane: what connections share.
        size: bytes.

    Attributes:
        size: bytes.
        number: under which the control process knows the area; 0 if it doesn't.
        on_close: told when the area goes.
        last_commit: done when the latest COMMIT has ended; None before the first.

    Raises:
        OverloadedError: all connections together would have too much.
        InvalidArgumentError: more than all together may have, or there is no memory.
    """

    def __init__(self, plane: Plane, size: int) -> None:
        staged = plane.staged
        if size > staged.limit:
            raise InvalidArgumentError(
                f"{size} bytes are to be staged", field="stage", limit=f"{staged.limit} bytes"
            )
        if staged.held + size > staged.limit:
            raise OverloadedError(
                f"{staged.held} bytes are staged",
                field=f"bulk.{staged.name}",
                limit=f"{staged.limit} bytes",
                retry_after_s=RETRY_AFTER_S,
            )
        self.size = size
        self.number = 0
        self.on_close: Callable[[], None] = _nobody
        self.last_commit: asyncio.Future[object] | None = None
        self._copies = 0
        self._is_closed = False
        self._is_counted = True
        self._plane = plane
        self._fd, self._octets = shared_file("kvorum-staging", size, writable=True)
        staged.held += size

    def descriptor(self) -> int:
        """Return a new descriptor of the area; the caller's to close."""
        return os.dup(self._fd)

    def view(self, index: int, item: bulk.PutItem) -> memoryview:
        """Return an item's bytes.

        Raises:
            InvalidArgumentError: they are not inside the area.
        """
        end = item.offset + item.size
        if end > self.size:
            raise InvalidArgumentError(
                f"the item ends at {end}",
                field=f"items[{index}].offset",
                limit=f"{self.size} bytes of staging",
            )
        return self._octets[item.offset : end]

    def keep(self) -> None:
        """Keep the memory, and count it, until `release`: a copy is under way.

        It may begin when the area is closed already: the client asked for another one meanwhile.
        """
        self._copies += 1
        if not self._is_counted:
            self._is_counted = True
            self._plane.staged.held += self.size

    def release(self) -> None:
        """End one `keep`."""
        self._copies -= 1
        self._uncount()

    def close(self) -> None:
        """Let the area go; copies under way keep its memory until they are done."""
        os.close(self._fd)
        self._is_closed = True
        self.on_close()
        self._uncount()

    def _uncount(self) -> None:
        if self._is_closed and not self._copies and self._is_counted:
            self._is_counted = False
            self._plane.staged.held -= self.size


def _nobody() -> None:
    """Be told of the end of an area that nobody else knows."""


_Wrong: TypeAlias = "Generator[Step, None, dict[int, int]]"


class _Copy(NamedTuple):
    number: int
    source: memoryview
    target: memoryview
    item: bulk.PutItem


def commit_one(
    plane: Plane, staging: Staging, space: Space, storing: bulk.Storing, request_id: int
) -> bytes | None:
    """Answer a COMMIT of one item at once; None if it is too large, or room must be made first.

    Raises:
        InvalidArgumentError: see `Staging.view`.
    """
    (item,) = storing.items
    source = staging.view(0, item)
    if item.size > INLINE_BYTES:
        return None
    store = Single(plane, space, storing)
    if not store.targets(item.size):
        return None
    try:
        while not store.is_over:
            (target,) = store.targets(_PIECE_BYTES)
            at = item.size - store.left
            target[:] = source[at : at + len(target)]
            store.arrived(len(target))
    except BaseException:
        store.abort()
        raise
    (result,) = store.results()
    return reply(plane.role, _COMMIT, request_id, fast_requests.pack_result(result), count=1)


def commit(plane: Plane, staging: Staging, writing: Writing, request_id: int) -> Job:
    """Answer COMMIT: copy, check the copies, store them.

    Pipelined commits run in order: a block that overtook its predecessor would be an orphan, which
    a full arena evicts first.
    """
    sources = [staging.view(index, item) for index, item in enumerate(writing.items)]
    previous, ended = staging.last_commit, plane.loop.create_future()
    staging.last_commit = ended
    staging.keep()
    try:
        if previous is not None and not previous.done():
            yield previous
        start = 0
        while start < len(writing.items):
            while not writing.is_prepared(start):
                yield None
            end, _ = writing.open(start)
            yield from _take(
                plane,
                staging,
                writing,
                [
                    _Copy(index, sources[index], writing.views[index], writing.items[index])
                    for index in range(start, end)
                    if index in writing.views
                ],
            )
            start = end
    except GeneratorExit:
        raise  # whoever waited for the copies has seen to them
    except BaseException:
        writing.abort()
        raise
    finally:
        staging.release()
        ended.set_result(None)
    results = writing.results()
    body = bulk.pack_results(results)
    yield Outgoing(reply(plane.role, _COMMIT, request_id, body, count=len(results)))


def _take(plane: Plane, staging: Staging, writing: Writing, copies: list[_Copy]) -> Job:
    """Copy one window, and store what arrived whole."""
    if sum([copy.item.size for copy in copies]) <= INLINE_BYTES:
        wrong = _copy(copies)
    else:
        wrong = yield from _copy_aside(plane, staging, writing, copies)
    for copy in copies:
        frame = wrong.get(copy.number)
        if frame is None:
            writing.ready.append(copy.number)
        else:
            writing.corrupt(copy.number, frame)
    writing.commit()
    yield None


def _copy_aside(plane: Plane, staging: Staging, writing: Writing, copies: list[_Copy]) -> _Wrong:
    """Copy in a thread. While it works, no memory of it must go, even if the connection does."""
    staging.keep()
    task = plane.loop.run_in_executor(plane.movers, _copy, copies)
    plane.keep(task)
    task.add_done_callback(lambda _: staging.release())
    try:
        yield task
    except GeneratorExit:
        task.add_done_callback(lambda _: writing.abort())
        raise
    return task.result()


def _copy(copies: list[_Copy]) -> dict[int, int]:
    """Copy and check; return the first wrong frame of each item that is not what was announced."""
    wrong = {}
    for number, source, target, item in copies:
        at = 0
        checksums = _CRC.iter_unpack(item.frame_crc32c)
        for frame, (size, (wanted,)) in enumerate(zip(item.frame_sizes, checksums, strict=True)):
            end, crc = at + size, 0
            while at < end:
                piece = slice(at, min(at + _PIECE_BYTES, end))
                np.copyto(_array(target[piece]), _array(source[piece]))  # releases the GIL
                crc = crc32c(target[piece], crc)
                at = piece.stop
            if crc != wanted:
                wrong[number] = frame
                break
    return wrong


def _array(view: memoryview) -> npt.NDArray[np.uint8]:
    return np.frombuffer(view, dtype=np.uint8)
