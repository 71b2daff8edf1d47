"""A map in many small parts, of which a snapshot can be taken while it goes on changing.

A snapshot copies nothing when it is taken. Whoever changes a part that the snapshot has not read
yet copies that part first (references only: values never change in place), so that the longest
pause is the copy, or the encoding, of one part. The order of a part is that of its keys, so that
equal contents give equal bytes whatever happened before.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Generic, Protocol, TypeVar

from kvorum.core.errors import InternalError

V = TypeVar("V")


class PartitionedMap(Generic[V]):
    """A map from bytes to values that are never changed in place.

    Args:
        count: parts.
        place: the part that a key belongs to, from 0; the same at every replica for ever.
    """

    __slots__ = ("_copied", "_count", "_parts", "_place", "_unread", "_view")

    def __init__(self, count: int, place: Callable[[bytes], int]) -> None:
        self._parts: list[dict[bytes, V]] = [{} for _ in range(count)]
        self._place = place
        self._count = 0
        self._view: FrozenView[V] | None = None
        self._unread = bytearray(count)
        self._copied: dict[int, dict[bytes, V]] = {}

    def __len__(self) -> int:
        return self._count

    @property
    def parts(self) -> int:
        """How many parts there are."""
        return len(self._parts)

    def get(self, key: bytes) -> V | None:
        """Return a value, or None if there is none."""
        return self._parts[self._place(key)].get(key)

    def put(self, key: bytes, value: V) -> None:
        """Set a value."""
        number = self._place(key)
        part = self._parts[number]
        if self._unread[number]:
            self._keep(number, part)
        if key not in part:
            self._count += 1
        part[key] = value

    def remove(self, key: bytes) -> None:
        """Remove a value; nothing happens if there is none."""
        number = self._place(key)
        part = self._parts[number]
        if key not in part:
            return
        if self._unread[number]:
            self._keep(number, part)
        del part[key]
        self._count -= 1

    def part(self, number: int) -> list[tuple[bytes, V]]:
        """Return a part as it is now, in the order of its keys."""
        return sorted(self._parts[number].items(), key=_key)

    def unordered(self, number: int) -> Collection[tuple[bytes, V]]:
        """Return a part as it is, in no order; it must not change while it is read."""
        return self._parts[number].items()

    def items(self) -> Iterator[tuple[bytes, V]]:
        """Yield everything, part by part; a part must not change while it is read."""
        for number in range(len(self._parts)):
            yield from self.part(number)

    def discarded(self) -> list[object]:
        """Return the parts, for a map that is not used any more."""
        return list(self._parts)

    def live(self) -> LiveView[V]:
        """Return the map as it is while it is read: nobody may change it meanwhile."""
        return LiveView(self)

    def freeze(self) -> FrozenView[V]:
        """Return the map as it is now; an earlier view of it ends."""
        self._copied = {}
        self._unread = bytearray(b"\1") * len(self._parts)
        self._view = FrozenView(self)
        return self._view

    def read(self, view: FrozenView[V], number: int) -> list[tuple[bytes, V]]:
        """Return a part as it was when `view` was made, in the order of its keys, once.

        Raises:
            InternalError: a later view was made, or the part was read before.
        """
        if view is not self._view:
            raise InternalError("this snapshot ended when a later one began")
        copied = self._copied.pop(number, None)
        if copied is not None:
            return sorted(copied.items(), key=_key)
        if not self._unread[number]:
            raise InternalError(f"the part {number} of this snapshot was read before")
        self._unread[number] = 0
        return self.part(number)

    def thaw(self, view: FrozenView[V]) -> None:
        """End a view, if it has not ended; what was kept for it goes."""
        if view is self._view:
            self._view = None
            self._copied = {}
            self._unread = bytearray(len(self._parts))

    def _keep(self, number: int, part: dict[bytes, V]) -> None:
        self._copied[number] = part.copy()
        self._unread[number] = 0


class MapView(Protocol[V]):
    """A map, to be read once and closed."""

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """Yield each part, in the order of its keys."""
        ...

    def close(self) -> None:
        """End the view; closing it twice does nothing."""
        ...


class LiveView(Generic[V]):
    """A map as it is while it is read."""

    __slots__ = ("_source",)

    def __init__(self, source: PartitionedMap[V]) -> None:
        self._source = source

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """Yield each part, in the order of its keys."""
        for number in range(self._source.parts):
            yield self._source.part(number)

    def close(self) -> None:
        """Do nothing: it holds nothing."""


class FrozenView(Generic[V]):
    """A map as it was at one moment; it can be read once."""

    __slots__ = ("_source",)

    def __init__(self, source: PartitionedMap[V]) -> None:
        self._source = source

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """Yield each part, in the order of its keys.

        Raises:
            InternalError: a later view of the same map was made.
        """
        for number in range(self._source.parts):
            yield self._source.read(self, number)

    def close(self) -> None:
        """End the view; closing it twice does nothing."""
        self._source.thaw(self)


def _key(item: tuple[bytes, V]) -> bytes:
    return item[0]
