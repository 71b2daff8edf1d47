"""Sends this node's pins and unpins to a peer, and finds the pinned blocks that the peer lacks.

Pins go ahead of their blocks, so that a full peer pins a copy as it arrives instead of evicting it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Replicate
from kvorum.node.engine.events.cluster import ListPins, ListPrefixes, MergePins, PinMark, PinResults
from kvorum.node.runtime.driver import EngineClient

NEW_PAGES_MAX: Final = 32
"""Pages of changed marks per namespace in one periodic round."""
OLD_PAGES_MAX: Final = 2
"""Pages that a periodic round repeats, for a peer that has lost a block or could not pin it."""

Merge: TypeAlias = "Callable[[NamespaceRecord, Sequence[PinMark]], Awaitable[PinResults]]"


class _Cursor(NamedTuple):
    """The serials after which the changed and the repeated marks continue, and if more changed."""

    new: int = 0
    old: int = 0
    more: bool = False


_START: Final = _Cursor()


class PinSender:
    """Sends marks to one peer through `merge`, which raises `KvorumError` if it fails."""

    def __init__(self, driver: EngineClient, merge: Merge) -> None:
        self._driver = driver
        self._merge = merge
        self._cursors: dict[NamespaceId, _Cursor] = {}

    async def send(
        self, namespace: NamespaceId, slots: Collection[int], *, periodic: bool
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Send the marks in `slots`; yield the pinned blocks that the peer lacks, parents first.

        A periodic round sends what changed since the last one, and a few of the older marks in
        rotation. Otherwise all marks are sent.
        """
        record, wanted = self._driver.namespace(namespace), tuple(slots)
        new, old, _ = self._cursors.get(namespace, _START) if periodic else _START
        for _ in range(OLD_PAGES_MAX if new else 0):
            page = await self._driver.apply(ListPins(namespace, wanted, old))
            yield await self._send(record, page.marks)
            if not (old := page.last if page.more else 0):
                break
        pages, more = 0, True
        while more and not (periodic and pages == NEW_PAGES_MAX):
            marks, new, more = await self._driver.apply(ListPins(namespace, wanted, new))
            yield await self._send(record, marks)
            pages += 1
        if periodic and new:
            self._cursors[namespace] = _Cursor(new, old, more)

    def is_midway(self, namespace: NamespaceId) -> bool:
        """Return whether the next periodic round continues a pass over a namespace's marks."""
        cursor = self._cursors.get(namespace, _START)
        return cursor.more or cursor.old > 0

    def retain(self, namespaces: Collection[NamespaceId]) -> None:
        """Drop the cursors of all other namespaces."""
        self._cursors = {name: self._cursors[name] for name in namespaces if name in self._cursors}

    async def _send(
        self, record: NamespaceRecord, marks: Sequence[PinMark]
    ) -> tuple[Replicate, ...]:
        if not marks:
            return ()
        found = await self._merge(record, marks)
        if unpins := tuple(
            marks[at]._replace(clock=hlc, pinned=False) for at, hlc in found.unpinned.items()
        ):
            await self._driver.apply(MergePins(record.id, record.created, unpins))
        if not found.lacking:
            return ()
        keys = tuple(marks[at].key for at in found.lacking)
        return await self._driver.apply(ListPrefixes(record.id, keys))
