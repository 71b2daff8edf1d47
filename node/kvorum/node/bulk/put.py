"""Writing: the items of one store, a window of them at a time, on their way into the arena.

Memory is asked for when the first bytes of a window are due, not when they are announced: an empty
promise costs nothing, and a writer that stalls holds one window.

Single: takes the payload of a PUT of one item, the usual store.

What `Put` and `Writing` do for windows of many items, in a straight line: a store of 64 KiB is
answered after 104 us of the node's Python, before after 169. Memory is asked for when the first
bytes are due, the bytes go straight into the arena, every frame is checked while it is in the
processor's cache, and whatever goes wrong, the rest of the payload is let go and the memory comes
back at once.

Incoming: where the payload that follows a frame goes, as it arrives.

Payload goes straight to its place in the arena, and every frame is checked there as soon as its
last byte came, while it is in the processor's cache.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from kvorum.core.checksum import FrameSums, crc32c
from kvorum.core.errors import ChecksumError, KvorumError, TooLargeError
from kvorum.node.bulk.context import Plane, Space
from kvorum.node.engine.events import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EvictAhead,
    Outcome,
    WriteItem,
    WriteReply,
    WriteSpan,
)
from kvorum.v1 import bulk

WINDOW_BYTES: Final = 4 << 20
WINDOW_ITEMS: Final = 64
PREPARED_BYTES_MIN: Final = 256 << 10
"""Smaller windows evict too few blocks to be worth a look ahead."""

CONDITIONS: Final = {
    bulk.IF_ABSENT: Condition.IF_ABSENT,
    bulk.OVERWRITE: Condition.OVERWRITE,
    bulk.IF_GROUP: Condition.IF_GROUP,
}
_STAGED: Final = Outcome.STAGED  # an enumeration looks its members up, and their `value`, in Python
_WRITE_FIELDS: Final = len(WriteItem._fields)
# Half the time of calling the class.
_NEW_ITEM: Final = partial(tuple.__new__, WriteItem)
_NEW_RESULT: Final = partial(tuple.__new__, bulk.PutResult)
_TIER_EVENTUAL: Final = 1
_FIRST: Final = (0,)
VIEWS_MAX: Final = 1_024
"""Places that one system call can fill: `IOV_MAX` of Linux."""
_CRC: Final = struct.Struct("<I")


class Writing:
    """One store.

    Args:
        plane: what connections share.
        space: where to store.
        storing: what was announced.

    Attributes:
        items: what is stored.
        views: by item of the window that is open, where its bytes belong; no entry if refused.
        ready: items of the window all of whose bytes are in their place, and right.
    """

    def __init__(self, plane: Plane, space: Space, storing: bulk.Storing) -> None:
        self.items = storing.items
        self.views: dict[int, memoryview] = {}
        self.ready: list[int] = []
        self._plane = plane
        self._space = space
        self._storing = storing
        self._results: list[bulk.PutResult | None] = [None] * len(storing.items)
        self._grant_id = 0
        self._granted = 0
        self._freed = 0
        self._positions: dict[int, int] = {}
        self._offsets: dict[int, int] = {}

    def open(self, start: int) -> tuple[int, list[memoryview | int]]:
        """Open the window that begins with an item.

        Returns:
            Where it ends, and where its bytes go: stretches of the arena, neighbours joined so
            that few calls fill them, and numbers of bytes that nobody wants.
        """
        items = self.items
        size, end = self._window(start)
        asked = self._admitted(start, end)
        if len(asked) < end - start:
            size = sum([items[index].size for index in asked])
        try:
            self._plane.granted.check_for(self._space.namespace.tenant, size)
            self._begin(asked)
        except KvorumError as error:
            for index in asked:
                self.refuse(index, error)
        return end, self._stretches(start, end)

    def is_prepared(self, start: int) -> bool:
        """Let a bounded number of blocks go for the window that begins with an item.

        Returns:
            Whether the window may be opened now; else others must have their turn first.
        """
        size, end = self._window(start)
        if size < PREPARED_BYTES_MIN or self._plane.role.draining:
            return True
        parts = [(item.key, item.size) for item in self.items[start:end]]
        event = EvictAhead(self._space.namespace, parts, self._freed)
        freed = self._plane.driver.tell(event)
        self._freed = freed or 0
        return freed is None

    def corrupt(self, index: int, frame: int) -> None:
        """Note that a frame of an item is not what was announced; its memory comes back at once."""
        self._plane.counters.crc_failures += 1
        self._plane.driver.tell(AbortWriteBatch(self._grant_id, [self._positions[index]], True))
        del self.views[index]
        self._release(self.items[index].size)
        self.refuse(index, damaged(index, frame, self.items[index]))

    def commit(self) -> None:
        """Keep what is ready, and close the window."""
        ready = self.ready
        if ready:
            event = CommitWriteBatch(self._grant_id, [self._positions[index] for index in ready])
            replies = self._plane.driver.tell(event)
            if len(ready) == len(self.views):
                self.views.clear()  # nothing is left to be given back
            else:
                for index in ready:
                    del self.views[index]
            plane, results = self._plane, self._results
            for index, reply in zip(ready, replies, strict=True):
                results[index] = result_of(plane, reply)
        self.abort()

    def abort(self) -> None:
        """Close the window; what is not committed goes, and its memory comes back at once."""
        if self.views:
            self._plane.driver.tell(AbortWriteBatch(self._grant_id))
            self.views = {}
        self._release(self._granted)
        self._grant_id = 0
        self.ready = []

    def results(self) -> list[bulk.PutResult]:
        """Return one result for each item."""
        return [LOST if result is None else result for result in self._results]

    def refuse(self, index: int, error: KvorumError) -> None:
        """Note why an item is not stored."""
        self._results[index] = result_of(self._plane, error)

    def _window(self, start: int) -> tuple[int, int]:
        """Return the bytes of the window that begins with an item, and where it ends."""
        items = self.items
        size, end, last = 0, start, min(start + WINDOW_ITEMS, len(items))
        while end < last and size < WINDOW_BYTES:
            size += items[end].size
            end += 1
        return size, end

    def _admitted(self, start: int, end: int) -> Sequence[int]:
        """Return which items of a window the engine is asked for."""
        role, limit = self._plane.role, self._plane.settings.part_bytes_max
        shards, shard, items = role.shards, role.shard, self.items
        if not role.draining:
            for index in range(start, end):
                item = items[index]
                if shards[item[3]] != shard or item[11] > limit:
                    break
            else:
                return range(start, end)
        return [index for index in range(start, end) if self._admit(index)]

    def _admit(self, index: int) -> bool:
        try:
            unwelcome(self._plane, index, self.items[index])
        except KvorumError as error:
            self.refuse(index, error)
            return False
        return True

    def _begin(self, asked: Sequence[int]) -> None:
        if not asked:
            return
        items = self.items
        event = BeginWriteBatch(
            self._space.namespace,
            self._space.fingerprint_digest,
            self._storing.writer,
            CONDITIONS[self._storing.condition],
            [write_item(items[index]) for index in asked],
        )
        self._grant_id, answers = self._plane.driver.tell(event)
        view, granted = self._plane.arena.view, 0
        self._positions = dict(zip(asked, range(len(asked)), strict=True))
        self._offsets = offsets = {}
        for index, answer in zip(asked, answers, strict=True):
            if isinstance(answer, WriteSpan):
                offset, size = answer
                offsets[index] = offset
                self.views[index] = view(offset, size)
                granted += size
            else:
                self._results[index] = result_of(self._plane, answer)
        self._granted = granted
        self._plane.granted.take(self._space.namespace.tenant, granted)

    def _stretches(self, start: int, end: int) -> list[memoryview | int]:
        """Return where the bytes of a window go; the bytes that items refuse are but counted."""
        stretches: list[memoryview | int] = []
        views, items = self.views, self.items
        if end - start == 1:
            view = views.get(start)
            return [items[start].size if view is None else view]
        arena, offsets = self._plane.arena.view, self._offsets
        first = after = unwanted = 0
        for index in range(start, end):
            size = items[index].size
            if index not in views:
                unwanted += size
                continue
            offset = offsets[index]
            if offset != after or unwanted:
                if after > first:
                    stretches.append(arena(first, after - first))
                if unwanted:
                    stretches.append(unwanted)
                    unwanted = 0
                first = offset
            after = offset + size
        if after > first:
            stretches.append(arena(first, after - first))
        if unwanted:
            stretches.append(unwanted)
        return stretches

    def _release(self, size: int) -> None:
        self._granted -= size
        self._plane.granted.give(self._space.namespace.tenant, size)


LOST: Final = bulk.PutResult(bulk.REFUSED, KvorumError("the item was not dealt with"))


def write_item(item: bulk.PutItem) -> WriteItem:
    """Return an item as the engine is told of it."""
    return _NEW_ITEM(item[:_WRITE_FIELDS])


def unwelcome(plane: Plane, index: int, item: bulk.PutItem) -> None:
    """Check that the engine may be asked for an item.

    Raises:
        DrainingError: the node drains.
        NotOwnerError: the block is another shard's.
        TooLargeError: the part is larger than a store may bring.
    """
    role, limit = plane.role, plane.settings.part_bytes_max
    if role.draining:
        raise role.drained()
    if not role.owns(item.slot):
        raise role.not_owned(f"items[{index}].block.slot")
    if item.size > limit:
        raise TooLargeError(
            f"the part has {item.size} bytes",
            field=f"items[{index}].frame_sizes",
            limit=f"{limit} bytes",
        )


def damaged(index: int, frame: int, item: bulk.PutItem) -> ChecksumError:
    """Return the error of an item one of whose frames is not what was announced."""
    return ChecksumError(
        f"frame {frame} of {len(item.frame_sizes)} has another CRC-32C than announced",
        field=f"items[{index}].payload",
    )


def result_of(plane: Plane, answer: WriteReply | KvorumError) -> bulk.PutResult:
    """Count what became of an item, and return it as it is answered."""
    if isinstance(answer, KvorumError):
        plane.counters.failed(answer)
        return bulk.PutResult(bulk.REFUSED, answer)
    outcome, group, replicas = answer
    plane.counters.items_stored += 1
    zones = () if outcome is _STAGED else (plane.role.zone,)
    return _NEW_RESULT((outcome._value_, None, _TIER_EVENTUAL, group, zones, replicas))


class Single:
    """Takes the payload of a PUT of one item; see `Incoming`.

    Args:
        plane: what connections share.
        space: where to store.
        storing: what was announced.
        is_trailed: whether the checksums follow the bytes, in place of those announced.

    Attributes:
        left: see `Incoming`.
        failure: why the store was given up; the rest of its payload is let go.
    """

    __slots__ = (
        "_at",
        "_freed",
        "_grant_id",
        "_item",
        "_plane",
        "_result",
        "_space",
        "_storing",
        "_sums",
        "_trailer",
        "_view",
        "failure",
        "left",
    )

    def __init__(
        self, plane: Plane, space: Space, storing: bulk.Storing, *, is_trailed: bool = False
    ) -> None:
        self.failure: KvorumError | None = None
        self._plane = plane
        self._space = space
        self._storing = storing
        self._item = item = storing.items[0]
        self._view: memoryview | None = None
        self._result: bulk.PutResult | None = None
        self._grant_id = 0
        self._freed = 0
        self._at = 0
        self._sums = FrameSums(item.frame_sizes)
        self._trailer = bytearray(len(item.frame_crc32c) if is_trailed else 0)
        self.left = storing.size + len(self._trailer)

    def targets(self, size: int) -> list[memoryview]:
        """See `Incoming`."""
        view = self._view
        if view is None and self._result is None and self.failure is None:
            if not self._is_prepared():
                return []
            view = self._open()
        if view is None:
            return [self._plane.scratch[: min(size, self.left)]]
        start, end = self._at, self._at + size
        if end <= len(view) or not self._trailer:
            return [view[start:end]]
        trailer = memoryview(self._trailer)[max(start - len(view), 0) : end - len(view)]
        return [view[start:], trailer] if start < len(view) else [trailer]

    def arrived(self, count: int) -> None:
        """See `Incoming`."""
        self.left -= count
        view = self._view
        if view is None:
            return
        self._sums.update(view[self._at : self._at + count])
        self._at += count
        if self._trailer and self.left:
            return  # there is nothing to compare with yet
        wanted = self._trailer or self._item.frame_crc32c
        if not wanted.startswith(self._sums.packed):
            self._damaged(wanted)
        elif not self.left:
            self._commit()

    @property
    def is_over(self) -> bool:
        """Whether it is known what becomes of the item: it is stored, or refused."""
        return self._result is not None

    def abort(self) -> None:
        """See `Incoming`."""
        self._give_back(is_corrupt=False)

    def give_up(self, error: KvorumError) -> None:
        """Let the rest of the payload go; the memory is given back at once."""
        self.failure = error
        self._give_back(is_corrupt=False)

    def results(self) -> list[bulk.PutResult]:
        """Return what became of the item, once all bytes came."""
        return [LOST if self._result is None else self._result]

    def _is_prepared(self) -> bool:
        """Let a bounded number of blocks go; return whether it may be opened now: `Writing`."""
        plane, item = self._plane, self._item
        if item.size < PREPARED_BYTES_MIN or plane.role.draining:
            return True
        event = EvictAhead(self._space.namespace, ((item.key, item.size),), self._freed)
        freed = plane.driver.tell(event)
        self._freed = freed or 0
        return freed is None

    def _open(self) -> memoryview | None:
        """Ask for memory; return where the bytes go, None if nobody wants them."""
        plane, space, item, storing = self._plane, self._space, self._item, self._storing
        grant_id = 0
        answer: WriteSpan | WriteReply | KvorumError
        try:
            unwelcome(plane, 0, item)
            plane.granted.check_for(space.namespace.tenant, item.size)
            event = BeginWriteBatch(
                space.namespace,
                space.fingerprint_digest,
                storing.writer,
                CONDITIONS[storing.condition],
                (write_item(item),),
            )
            grant_id, (answer,) = plane.driver.tell(event)
        except KvorumError as error:
            answer = error
        if not isinstance(answer, WriteSpan):
            self._end(answer)
            return None
        self._grant_id = grant_id
        plane.granted.take(space.namespace.tenant, item.size)
        self._view = view = plane.arena.view(*answer)
        return view

    def _commit(self) -> None:
        plane = self._plane
        (answer,) = plane.driver.tell(
            CommitWriteBatch(self._grant_id, _FIRST, bytes(self._trailer))
        )
        self._view = None
        plane.granted.give(self._space.namespace.tenant, self._item.size)
        self._end(answer)

    def _damaged(self, wanted: bytes | bytearray) -> None:
        wrong = next(at for at, octet in enumerate(self._sums.packed) if octet != wanted[at])
        self._plane.counters.crc_failures += 1
        self._give_back(is_corrupt=True)
        self._end(damaged(0, wrong // 4, self._item))

    def _give_back(self, *, is_corrupt: bool) -> None:
        if self._view is not None:
            self._view = None
            self._plane.granted.give(self._space.namespace.tenant, self._item.size)
            self._plane.driver.tell(AbortWriteBatch(self._grant_id, None, is_corrupt))

    def _end(self, answer: WriteReply | KvorumError) -> None:
        self._result = result_of(self._plane, answer)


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
