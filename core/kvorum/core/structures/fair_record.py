"""Bounded records that several namespaces share; see docs/design/deletes.md."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Final, Generic, TypeVar

from kvorum.core import limits

P = TypeVar("P", bound=Hashable)
K = TypeVar("K", bound=Hashable)
V = TypeVar("V")

_MARKS_MAX: Final = 2 * limits.NAMESPACES_MAX


class FairRecord(Generic[P, K, V]):
    """Entries by partition and key. When it is full, the largest partition loses its oldest.

    Invariant: no partition but `_largest` has more than `_others_max` entries.
    """

    def __init__(self, entries_max: int) -> None:
        self._entries_max = entries_max
        self._partitions: dict[P, OrderedDict[K, V]] = {}
        self._count = 0
        self._largest: P | None = None
        self._others_max = 0

    def __len__(self) -> int:
        return self._count

    @property
    def partitions(self) -> Mapping[P, OrderedDict[K, V]]:
        """The partitions that have entries, each oldest first. Only values may be changed."""
        return self._partitions

    def items(self) -> Iterator[tuple[P, K, V]]:
        """Yield all entries, partition by partition."""
        for partition, entries in self._partitions.items():
            for key, value in entries.items():
                yield partition, key, value

    def get(self, partition: P, key: K) -> V | None:
        """Return an entry's value."""
        entries = self._partitions.get(partition)
        return None if entries is None else entries.get(key)

    def put(self, partition: P, key: K, value: V) -> tuple[P, K, V] | None:
        """Make an entry the newest of its partition; return the one that this has displaced."""
        entries = self._partitions.get(partition)
        if entries is None:
            entries = self._partitions[partition] = OrderedDict()
        if key in entries:
            entries.move_to_end(key)
        else:
            self._count += 1
        entries[key] = value
        if partition != self._largest:
            self._others_max = max(self._others_max, len(entries))
        if self._count <= self._entries_max:
            return None
        largest = self._find_largest()
        return largest, *self.pop_oldest(largest)

    def get_all(self, partition: P, keys: Iterable[K]) -> list[V | None]:
        """`get` several entries."""
        entries: Mapping[K, V] = self._partitions.get(partition, {})
        return list(map(entries.get, keys))

    def put_all(self, partition: P, new: Mapping[K, V]) -> list[tuple[P, K, V]]:
        """`put` several entries, much faster than one by one; return those that they displace."""
        if not new:
            return []
        entries = self._partitions.setdefault(partition, OrderedDict())
        self._count -= len(entries)
        for key in filter(entries.__contains__, new):
            del entries[key]
        entries.update(new)
        self._count += len(entries)
        if partition != self._largest:
            self._others_max = max(self._others_max, len(entries))
        displaced = []
        while self._count > self._entries_max:
            largest = self._find_largest()
            displaced.append((largest, *self.pop_oldest(largest)))
        return displaced

    def pop(self, partition: P, key: K) -> V | None:
        """Remove an entry if it exists, and return its value."""
        entries = self._partitions.get(partition)
        if entries is None or key not in entries:
            return None
        value = entries.pop(key)
        self._count -= 1
        if not entries:
            del self._partitions[partition]
        return value

    def pop_oldest(self, partition: P) -> tuple[K, V]:
        """Remove and return the oldest entry of a partition that has any."""
        entries = self._partitions[partition]
        oldest = entries.popitem(last=False)
        self._count -= 1
        if not entries:
            del self._partitions[partition]
        return oldest

    def _find_largest(self) -> P:
        largest = self._largest
        if largest is not None and len(self._partitions.get(largest, ())) > self._others_max:
            return largest
        sizes = {partition: len(entries) for partition, entries in self._partitions.items()}
        self._largest = largest = max(sizes, key=sizes.__getitem__)
        del sizes[largest]
        self._others_max = max(sizes.values(), default=0)
        return largest


class HighWaterMarks(Generic[P]):
    """A number for each partition, which only grows, such as the time of its last lost entry.

    Partitions are never removed, so beyond a limit the lowest marks become `floor`.

    Attributes:
        floor: the least mark of any partition.
    """

    def __init__(self, floor: int = 0) -> None:
        self.floor = floor
        self._marks: dict[P, int] = {}

    def get(self, partition: P) -> int:
        """Return a partition's mark."""
        return max(self._marks.get(partition, 0), self.floor)

    def above(self, number: int) -> list[P]:
        """Return the partitions whose own mark exceeds a number. It ignores `floor`."""
        return [partition for partition, mark in self._marks.items() if mark > number]

    def raise_to(self, partition: P, number: int) -> None:
        """Raise a partition's mark, unless it is higher."""
        if number <= self.get(partition):
            return
        self._marks[partition] = number
        if len(self._marks) > _MARKS_MAX:
            lowest = min(self._marks, key=self._marks.__getitem__)
            self.floor = max(self.floor, self._marks.pop(lowest))


class FairShares(Generic[P]):
    """Counts the entries of a record that cannot drop any, and decides which ones it refuses.

    Beyond `entries_max`, only a partition below an equal share has room, up to twice that total.
    """

    def __init__(self, entries_max: int) -> None:
        self._entries_max = entries_max
        self._counts: dict[P, int] = {}
        self._total = 0

    def add(self, partition: P, count: int = 1) -> None:
        """Count entries."""
        self._counts[partition] = self._counts.get(partition, 0) + count
        self._total += count

    def has_room(self, partition: P) -> bool:
        """Return whether a partition may add an entry."""
        if self._total < self._entries_max:
            return True
        is_below_share = self._counts.get(partition, 0) * len(self._counts) < self._entries_max
        return is_below_share and self._total < 2 * self._entries_max
