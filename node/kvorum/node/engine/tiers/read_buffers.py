"""Memory for cold and compressed blocks on their way to a reader.

A cold block is read into the arena if eviction can make room for it, and otherwise into a *read
buffer*. The buffers follow the arena in the same memory file, so every transport sends from them as
it does from the arena. A buffered block stays cold: it counts against no quota and evicts nothing.
A block that is compressed in the arena is decoded into a buffer in the same way.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, repeat
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.structures.columns import present, records
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.memory.allocator import Allocator, granule_bytes

UNREAD_MS: Final = 5_000
"""How long a block that was read from disk stays in memory for its first reader."""
_BUFFERS_MAX: Final = 4_096

BufferName: TypeAlias = "int | tuple[int, bytes, int, int]"
"""The handle of a cold copy, or the namespace number, key, group and clock of a recoded block."""


@dataclass(slots=True, eq=False)
class Buffer:
    """The payload of one block.

    Attributes:
        handle: names the payload. A dropped or overwritten block loses that name, so its buffer
            is never found again.
        offsets: where each part starts, from the beginning of the arena.
        users: the disk read that fills it, its entry in `UnreadBlocks`, and open read grants.
    """

    handle: BufferName
    run: int
    size_bytes: int
    offsets: tuple[int, ...]
    users: int = 1


class ReadBuffers:
    """Allocates buffers in `size_bytes` of memory at `offset`; idle ones are reused in LRU order.

    Attributes:
        used_bytes: size of the buffers that have users.
    """

    def __init__(self, offset: int, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.used_bytes = 0
        self._offset = offset
        self._allocator = Allocator(size_bytes) if size_bytes else None
        self._count = 0
        self._filled: dict[BufferName, Buffer] = {}
        self._idle: OrderedDict[Buffer, None] = OrderedDict()

    def find(self, handle: BufferName) -> Buffer | None:
        """Return the buffer that holds a payload."""
        return self._filled.get(handle)

    def reserve(self, handle: BufferName, part_bytes: Sequence[int]) -> Buffer | None:
        """Return an empty buffer with one user; None if the memory is in use."""
        *starts, size = accumulate(map(granule_bytes, part_bytes), initial=0)
        allocator = self._allocator
        if allocator is None or self.used_bytes + size > self.size_bytes:
            return None
        while self._count >= _BUFFERS_MAX or (run := allocator.allocate(size)) is None:
            if not self._idle:
                return None
            self.forget(next(iter(self._idle)))
        self._count += 1
        self.used_bytes += size
        first = self._offset + allocator.offset(run)
        return Buffer(handle, run, size, tuple(first + start for start in starts))

    def publish(self, buffer: Buffer) -> None:
        """Make a filled buffer available to readers."""
        self._filled[buffer.handle] = buffer

    def acquire(self, buffer: Buffer) -> None:
        """Keep a buffer's bytes until `release`."""
        if not buffer.users:
            del self._idle[buffer]
            self.used_bytes += buffer.size_bytes
        buffer.users += 1

    def release(self, buffer: Buffer) -> None:
        """End one use of a buffer."""
        buffer.users -= 1
        if buffer.users:
            return
        self.used_bytes -= buffer.size_bytes
        if self.find(buffer.handle) is buffer:
            self._idle[buffer] = None
        else:
            self._free(buffer)

    def forget(self, buffer: Buffer) -> None:
        """Hide a buffer from readers, and free it once it has no user."""
        if self.find(buffer.handle) is not buffer:
            return
        del self._filled[buffer.handle]
        if not buffer.users:
            del self._idle[buffer]
            self._free(buffer)

    def forget_idle(self) -> None:
        """Free all buffers that have no user."""
        for buffer in list(self._idle):
            self.forget(buffer)

    def used_ranges(self) -> list[tuple[int, int]]:
        """Return the (offset, bytes) of all buffers, from the beginning of the arena."""
        ranges = [] if self._allocator is None else self._allocator.used_ranges()
        return [(self._offset + offset, size) for offset, size in ranges]

    def _free(self, buffer: Buffer) -> None:
        if self._allocator is not None:
            self._allocator.free(buffer.run)
        self._count -= 1


class _Unread(NamedTuple):
    until_ms: int
    arena_bytes: int
    buffer: Buffer | None


class UnreadBlocks:
    """Holds promoted blocks in memory until their first read, or `UNREAD_MS`.

    Attributes:
        rows: the blocks, oldest first.
        arena_bytes: size of those that are in the arena.
    """

    def __init__(self, retention: Retention, buffers: ReadBuffers, clock: Clock) -> None:
        self.rows: OrderedDict[int, _Unread] = OrderedDict()
        self.arena_bytes = 0
        self._retention = retention
        self._buffers = buffers
        self._clock = clock

    def add(self, rows: list[int], arena_bytes: Sequence[int], buffers: Sequence[Buffer]) -> None:
        """Hold blocks that take `arena_bytes`, or else `buffers`."""
        self.remove(rows)
        self._retention.hold_many(rows)
        for buffer in buffers:
            self._buffers.acquire(buffer)
        until_ms = repeat(self._clock.now_ms + UNREAD_MS)
        entries = zip(
            until_ms, arena_bytes or repeat(0), buffers or repeat(None), rows, strict=False
        )
        self.rows.update(zip(rows, records(_Unread, entries), strict=True))
        self.arena_bytes += sum(arena_bytes)

    def remove(self, rows: Iterable[int]) -> None:
        """Release those of `rows` that are held."""
        released = []
        for row in present(self.rows, rows):
            _, arena_bytes, buffer = self.rows.pop(row)
            self.arena_bytes -= arena_bytes
            if buffer is not None:
                self._buffers.release(buffer)
            released.append(row)
        self._retention.release_many(released)

    def expire(self, count_max: int) -> int:
        """Release up to `count_max` blocks whose reader did not come; return how many."""
        over: list[int] = []
        for row, entry in self.rows.items():
            if len(over) == count_max or entry.until_ms > self._clock.now_ms:
                break
            over.append(row)
        self.remove(over)
        return len(over)
