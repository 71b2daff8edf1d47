"""Writing: the items of one store, a window of them at a time, on their way into the arena.

Memory is asked for when the first bytes of a window are due, not when they are announced: an empty
promise costs nothing, and a writer that stalls holds one window.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvorum.core.errors import ChecksumError, KvorumError, TooLargeError
from kvorum.node.bulk.plane import Plane
from kvorum.node.bulk.space import Space
from kvorum.node.engine.events import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    MakeRoom,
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
        event = MakeRoom(self._space.namespace, parts, self._freed)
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
