"""A partitioned map with copy-on-write snapshots.

Taking a snapshot copies nothing. A write to a partition that the snapshot has not read yet first
makes a shallow copy of it, so the longest pause is copying or encoding one partition. Partitions
are read in key order, so equal contents always encode to equal bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from operator import itemgetter
from typing import Generic, Protocol, TypeVar

from kvorum.core.errors import InternalError

V = TypeVar("V")


class PartitionedMap(Generic[V]):
    """A map from bytes to immutable values, in `count` partitions.

    `partition_of` maps a key to its partition. It is part of the snapshot format and cannot change.
    """

    __slots__ = ("_copied", "_count", "_partition_of", "_parts", "_unread", "_view")

    def __init__(self, count: int, partition_of: Callable[[bytes], int]) -> None:
        self._parts: list[dict[bytes, V]] = [{} for _ in range(count)]
        self._partition_of = partition_of
        self._count = 0
        self._view: FrozenView[V] | None = None
        self._unread = bytearray(count)
        self._copied: dict[int, dict[bytes, V]] = {}

    def __len__(self) -> int:
        return self._count

    @property
    def parts(self) -> int:
        """The number of partitions."""
        return len(self._parts)

    def get(self, key: bytes) -> V | None:
        """Return a value, or None."""
        return self._parts[self._partition_of(key)].get(key)

    def put(self, key: bytes, value: V) -> V | None:
        """Set a value, and return the previous one."""
        number = self._partition_of(key)
        part = self._parts[number]
        if self._unread[number]:
            self._copy(number, part)
        previous = part.get(key)
        if previous is None:
            self._count += 1
        part[key] = value
        return previous

    def remove(self, key: bytes) -> None:
        """Remove a value if it exists."""
        number = self._partition_of(key)
        part = self._parts[number]
        if key not in part:
            return
        if self._unread[number]:
            self._copy(number, part)
        del part[key]
        self._count -= 1

    def part(self, number: int) -> list[tuple[bytes, V]]:
        """Return a partition's current items in key order."""
        return sorted(self._parts[number].items(), key=itemgetter(0))

    def unordered(self, number: int) -> Collection[tuple[bytes, V]]:
        """Return an unordered view of a partition, which must not change while it is read."""
        return self._parts[number].items()

    def discarded(self) -> list[object]:
        """Return the partitions of a replaced map, to be freed incrementally."""
        return list(self._parts)

    def live(self) -> LiveView[V]:
        """Return a view without copy-on-write. The map must not change while it is read."""
        return LiveView(self)

    def freeze(self) -> FrozenView[V]:
        """Return a copy-on-write view of the current contents, invalidating any earlier one."""
        self._copied = {}
        self._unread = bytearray(b"\1") * len(self._parts)
        self._view = FrozenView(self)
        return self._view

    def read(self, view: FrozenView[V], number: int) -> list[tuple[bytes, V]]:
        """Return a partition as of `view`, in key order. Each can be read once."""
        if view is not self._view:
            raise InternalError("this snapshot was invalidated by a later one")
        copied = self._copied.pop(number, None)
        if copied is not None:
            return sorted(copied.items(), key=itemgetter(0))
        if not self._unread[number]:
            raise InternalError(f"partition {number} of this snapshot was already read")
        self._unread[number] = 0
        return self.part(number)

    def thaw(self, view: FrozenView[V]) -> None:
        """Close a view, if it is still open, and drop its copies."""
        if view is self._view:
            self._view = None
            self._copied = {}
            self._unread = bytearray(len(self._parts))

    def _copy(self, number: int, part: dict[bytes, V]) -> None:
        self._copied[number] = part.copy()
        self._unread[number] = 0


class MapView(Protocol[V]):
    """A view of a map that is read once and then closed."""

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """Yield each partition's items in key order."""

    def close(self) -> None:
        """Close the view. Idempotent."""


class LiveView(Generic[V]):
    """A `MapView` of the map's current contents."""

    __slots__ = ("_source",)

    def __init__(self, source: PartitionedMap[V]) -> None:
        self._source = source

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """See `MapView.parts`."""
        for number in range(self._source.parts):
            yield self._source.part(number)

    def close(self) -> None:
        """Do nothing."""


class FrozenView(Generic[V]):
    """A `MapView` of the map's contents when it was frozen."""

    __slots__ = ("_source",)

    def __init__(self, source: PartitionedMap[V]) -> None:
        self._source = source

    def parts(self) -> Iterator[list[tuple[bytes, V]]]:
        """See `MapView.parts`. Raises `InternalError` if a later view was created."""
        for number in range(self._source.parts):
            yield self._source.read(self, number)

    def close(self) -> None:
        """See `MapView.close`."""
        self._source.thaw(self)
