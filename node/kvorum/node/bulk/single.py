"""Single: takes the payload of a PUT of one item, the usual store.

What `Put` and `Writing` do for windows of many items, in a straight line: a store of 64 KiB is
answered after 104 us of the node's Python, before after 169. Memory is asked for when the first
bytes are due, the bytes go straight into the arena, every frame is checked while it is in the
processor's cache, and whatever goes wrong, the rest of the payload is let go and the memory comes
back at once.
"""

from __future__ import annotations

from typing import Final

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import KvorumError
from kvorum.node.bulk.plane import Plane
from kvorum.node.bulk.space import Space
from kvorum.node.bulk.writing import (
    CONDITIONS,
    LOST,
    PREPARED_BYTES_MIN,
    damaged,
    result_of,
    unwelcome,
    write_item,
)
from kvorum.node.engine.events import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    MakeRoom,
    WriteReply,
    WriteSpan,
)
from kvorum.v1 import bulk

_FIRST: Final = (0,)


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
        event = MakeRoom(self._space.namespace, ((item.key, item.size),), self._freed)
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
