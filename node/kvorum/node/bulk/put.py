"""Serves PUT: receives payload directly into the arena, verifies it and commits it.

Checksums are computed as bytes arrive, while they are in the CPU cache. Payload of rejected items
is discarded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeAlias

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import KvorumError
from kvorum.node.bulk.batch_write import BatchWrite
from kvorum.v1 import bulk

Targets: TypeAlias = "tuple[list[memoryview], FrameSums | None]"
"""Buffers to fill, and the checksums to which the caller adds the bytes that it writes."""


class PayloadReceiver(Protocol):
    """Consumes the payload of one frame; `left` is the number of bytes outstanding."""

    left: int

    def targets(self, size: int) -> Targets:
        """Return buffers for up to `size` bytes; none if the caller must yield first."""
        ...

    def arrived(self, count: int) -> None:
        """Account for `count` bytes written to the buffers."""
        ...

    def abort(self) -> None:
        """Release all uncommitted memory."""
        ...


class DiscardReceiver:
    """The `PayloadReceiver` for a rejected request."""

    def __init__(self, size: int, scratch: memoryview) -> None:
        self.left = size
        self._scratch = scratch

    def targets(self, size: int) -> Targets:
        """See `PayloadReceiver`."""
        return [self._scratch[: min(size, self.left)]], None

    def arrived(self, count: int) -> None:
        """See `PayloadReceiver`."""
        self.left -= count

    def abort(self) -> None:
        """See `PayloadReceiver`."""


class PutReceiver:
    """The `PayloadReceiver` for a PUT of `size` bytes.

    The last `trailer_bytes` of them are the checksums of the only item.

    Attributes:
        failure: why the request was abandoned; its remaining payload is discarded.
        wake: called when `is_paused` has become false.
    """

    def __init__(
        self, write: BatchWrite, size: int, scratch: memoryview, trailer_bytes: int = 0
    ) -> None:
        self.left = size
        self.failure: KvorumError | None = None
        self.wake: Callable[[], object] = lambda: None
        self._write = write
        self._scratch = scratch
        self._trailer = memoryview(bytearray(trailer_bytes))
        self._sums: FrameSums | None = None  # of the open window
        self._next_item = 0
        self._yielded = False
        self._ranges: deque[memoryview | int] = deque()

    @property
    def is_paused(self) -> bool:
        """Whether the next window waits for the cold tier."""
        return self._write.is_waiting

    def targets(self, size: int) -> Targets:
        """See `PayloadReceiver`."""
        if self.failure is not None:
            return [self._scratch[: min(size, self.left)]], None
        if self._sums is None and not self._open_window():
            return [], None
        if not self._ranges:
            return [self._trailer[-self.left :][:size]], None
        views: list[memoryview] = []
        for destination in self._ranges:
            if isinstance(destination, int):
                if not views:
                    return [self._scratch[: min(destination, size)]], None
                break
            views.append(destination[:size])
            size -= len(destination)
            if size <= 0:
                break
        else:
            if self._trailer:  # saves a turn; `FrameSums` ignores bytes after the last frame
                views.append(self._trailer[:size])
        return views, self._sums

    def arrived(self, count: int) -> None:
        """See `PayloadReceiver`."""
        self.left -= count
        if self.failure is not None or self._sums is None:
            return
        ranges = self._ranges
        while count > 0 and ranges:
            first = ranges.popleft()
            length = first if isinstance(first, int) else len(first)
            if length > count:
                ranges.appendleft(first - count if isinstance(first, int) else first[count:])
            count -= length
        if not ranges and not (self._trailer and self.left):
            self._write.commit(self._sums.packed, bytes(self._trailer))
            self._sums = None

    def abort(self) -> None:
        """See `PayloadReceiver`."""
        self._write.abort()

    def results(self) -> list[bulk.PutResult]:
        """Return each item's result once the payload is complete."""
        return self._write.results()

    def fail(self, error: KvorumError) -> None:
        """Release uncommitted memory and discard the remaining payload."""
        self.failure = error
        self._write.abort()

    def _open_window(self) -> bool:
        """Open the next window; return False if the caller must yield first."""
        write = self._write
        if write.is_waiting or not self._may_open():
            return False
        start = self._next_item
        self._next_item, ranges = write.open(start)
        if self._next_item == start and write.disk_wait is not None:
            write.disk_wait.add_done_callback(lambda _: self.wake())
            return False
        self._ranges.extend(ranges)
        self._sums = write.new_sums()
        return True

    def _may_open(self) -> bool:
        """Return whether the next window may be opened in this turn.

        Committing one window and opening the next are both slow, so a turn is yielded in between.
        """
        if self._next_item and not self._yielded:
            self._yielded = True
            return False
        if not self._write.evict_ahead(self._next_item):
            return False
        self._yielded = False
        return True


def fill(receiver: PayloadReceiver, data: memoryview) -> int:
    """Copy buffered payload to a receiver; return the bytes consumed, fewer if it must yield."""
    done, wanted = 0, min(len(data), receiver.left)
    while done < wanted:
        targets, sums = receiver.targets(wanted - done)
        if not targets:
            break
        count = sum(map(len, targets))
        (sums or FrameSums(())).copy((data[done : done + count],), targets)
        receiver.arrived(count)
        done += count
    return done
