"""Incoming: where the payload that follows a frame goes, as it arrives.

Payload goes straight to its place in the arena, and every frame is checked there as soon as its
last byte came, while it is in the processor's cache.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError
from kvorum.node.bulk.writing import Writing
from kvorum.v1 import bulk

VIEWS_MAX: Final = 1_024
"""Places that one system call can fill: `IOV_MAX` of Linux."""
_CRC: Final = struct.Struct("<I")


class Incoming(Protocol):
    """Takes the payload of one frame.

    Attributes:
        left: bytes that have not arrived.
    """

    left: int

    def targets(self, size: int) -> list[memoryview]:
        """Return where the next bytes go, up to `size`; nowhere before others had their turn."""
        ...

    def arrived(self, count: int) -> None:
        """Note that so many bytes lie in the targets."""
        ...

    def abort(self) -> None:
        """Give back what is not committed: no more bytes come, or they are not wanted."""
        ...


class Drain:
    """Takes payload that nobody wants.

    Attributes:
        left: see `Incoming`.
    """

    def __init__(self, size: int, scratch: memoryview) -> None:
        self.left = size
        self._scratch = scratch

    def targets(self, size: int) -> list[memoryview]:
        """See `Incoming`."""
        return [self._scratch[: min(size, self.left)]]

    def arrived(self, count: int) -> None:
        """See `Incoming`."""
        self.left -= count

    def abort(self) -> None:
        """See `Incoming`."""


class Put:
    """Takes the payload of a PUT: one item after the other, each where it belongs.

    Args:
        writing: the store.
        size: bytes of all items.
        scratch: takes the bytes of items that are refused.

    Attributes:
        left: see `Incoming`.
        failure: why the store as a whole was given up; the rest of its payload is let go.
    """

    __slots__ = (
        "_at",
        "_crc",
        "_frame",
        "_frame_left",
        "_item",
        "_rested",
        "_scratch",
        "_stretches",
        "_window_end",
        "_writing",
        "failure",
        "left",
    )

    def __init__(self, writing: Writing, size: int, scratch: memoryview) -> None:
        self.left = size
        self.failure: KvorumError | None = None
        self._writing = writing
        self._scratch = scratch
        self._item = 0
        self._at = 0  # bytes of the item that arrived
        self._frame = 0
        self._frame_left = writing.items[0].frame_sizes[0]
        self._crc = 0
        self._window_end = 0
        self._rested = False
        self._stretches: deque[memoryview | int] = deque()

    def targets(self, size: int) -> list[memoryview]:
        """See `Incoming`."""
        if self.failure is not None:
            return [self._scratch[: min(size, self.left)]]
        if self._item == self._window_end:
            if not self._may_open():
                return []
            self._window_end, stretches = self._writing.open(self._item)
            self._stretches.extend(stretches)
        views: list[memoryview] = []
        for stretch in self._stretches:
            if isinstance(stretch, int):
                views.append(self._scratch[: min(stretch, size)])
                break  # the scratch may be shorter than what is to be let go
            length = len(stretch)
            views.append(stretch if length <= size else stretch[:size])
            size -= length
            if size <= 0 or len(views) == VIEWS_MAX:
                break
        return views

    def arrived(self, count: int) -> None:
        """See `Incoming`."""
        self.left -= count
        if self.failure is not None:
            return
        self._pass(count)
        views = self._writing.views
        while count:
            left = self._frame_left
            size = left if left < count else count  # noqa: FURB136  # `min` takes ten times as long
            view = views.get(self._item)
            crc = 0
            if view is not None:
                whole = size == len(view)
                piece = view if whole else view[self._at : self._at + size]
                crc = crc32c(piece, self._crc)
            self._at += size
            count -= size
            if size == left:
                self._end_frame(crc, is_wanted=view is not None)
            else:
                self._crc = crc
                self._frame_left = left - size

    def abort(self) -> None:
        """See `Incoming`."""
        self._writing.abort()

    def results(self) -> list[bulk.PutResult]:
        """Return what became of every item, once all bytes came."""
        return self._writing.results()

    def give_up(self, error: KvorumError) -> None:
        """Let the rest of the payload go; what was not committed is given back at once."""
        self.failure = error
        self._writing.abort()

    def _may_open(self) -> bool:
        """Return whether the next window may be opened in this turn.

        What a window ends with takes about as long as what the next begins with: after the one
        others have their turn before the other.
        """
        if self._item and not self._rested:
            self._rested = True
            return False
        if not self._writing.is_prepared(self._item):
            return False
        self._rested = False
        return True

    def _pass(self, count: int) -> None:
        """Let go of the places of bytes that came."""
        stretches = self._stretches
        while count:
            first = stretches[0]
            length = first if isinstance(first, int) else len(first)
            if length <= count:
                stretches.popleft()
                count -= length
            else:
                stretches[0] = first - count if isinstance(first, int) else first[count:]
                return

    def _end_frame(self, crc: int, *, is_wanted: bool) -> None:
        self._crc = 0
        writing = self._writing
        index, frame = self._item, self._frame
        item = writing.items[index]
        sizes = item.frame_sizes
        if is_wanted and crc != _CRC.unpack_from(item.frame_crc32c, 4 * frame)[0]:
            writing.corrupt(index, frame)
            is_wanted = False
        frame += 1
        if frame < len(sizes):
            self._frame, self._frame_left = frame, sizes[frame]
            return
        if is_wanted:
            writing.ready.append(index)
        self._item = index = index + 1
        self._at = self._frame = 0
        if index == self._window_end:
            writing.commit()
        if index < len(writing.items):
            self._frame_left = writing.items[index].frame_sizes[0]


def fill(incoming: Incoming, data: memoryview) -> int:
    """Give payload that was received already to where it belongs; return the bytes taken.

    It takes fewer than there are if others must have their turn before there is a place for them.
    """
    done = 0
    wanted = min(len(data), incoming.left)
    while done < wanted:
        targets = incoming.targets(wanted - done)
        if not targets:
            break
        copied = _copy(targets, data[done:wanted])
        incoming.arrived(copied)
        done += copied
    return done


def _copy(targets: Sequence[memoryview], data: memoryview) -> int:
    done = 0
    for target in targets:
        size = min(len(target), len(data) - done)
        target[:size] = data[done : done + size]
        done += size
    return done
