"""An in-memory disk that loses unsynced data, tears partial writes, and fails.

Each file has visible contents (the page cache) and durable contents; the writes since the last sync
are the difference. A power loss keeps a prefix of these writes, with the last one torn, or any
subset of their sectors. Names become durable when the directory is synced; some unsynced changes
may survive, in order. Killing a process loses nothing, because the page cache stays.
"""

from __future__ import annotations

import errno
import random
from dataclasses import dataclass, field
from typing import Protocol

SECTOR_BYTES = 512


class DiskUser(Protocol):
    """A user of the disk, which can die between two operations."""

    def point(self, what: str) -> None:
        """Pass a point between two effects."""


@dataclass
class Inode:
    """A file: what is seen, what is durable, and the writes between them."""

    seen: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    # (offset, bytes), or (length, None) for a truncation.
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)

    def write(self, offset: int, data: bytes) -> None:
        put(self.seen, offset, data)
        self.pending.append((offset, data))

    def truncate(self, length: int) -> None:
        resize(self.seen, length)
        self.pending.append((length, None))

    def sync(self) -> None:
        replay(self.durable, self.pending)
        self.pending.clear()

    def is_sound(self) -> bool:
        """Whether a sync would make durable what is seen."""
        durable = bytearray(self.durable)
        replay(durable, self.pending)
        return durable == self.seen

    def lose_power(self, rnd: random.Random) -> None:
        """Keep a random part of the unsynced writes."""
        if self.pending:
            kept = rnd.choice((keep_nothing, keep_prefix, keep_prefix, keep_sectors))
            kept(self, rnd)
            self.pending.clear()
        self.seen = bytearray(self.durable)


def put(content: bytearray, offset: int, data: bytes) -> None:
    """Write into `content`, growing it; a gap reads as zeros."""
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def resize(content: bytearray, length: int) -> None:
    """Cut or extend with zeros."""
    if length < len(content):
        del content[length:]
    else:
        content.extend(bytes(length - len(content)))


def replay(content: bytearray, writes: list[tuple[int, bytes | None]]) -> None:
    """Bring `writes` into `content`, in their order."""
    for offset, data in writes:
        if data is None:
            resize(content, offset)
        else:
            put(content, offset, data)


def keep_nothing(inode: Inode, rnd: random.Random) -> None:
    """Keep no write, or only the new length, in which case the tail is arbitrary."""
    draw, tail = rnd.random(), max(0, len(inode.seen) - len(inode.durable))
    if draw < 0.4:
        inode.durable.extend(bytes(tail) if draw < 0.2 else rnd.randbytes(tail))


def keep_prefix(inode: Inode, rnd: random.Random) -> None:
    """Keep a prefix of the writes, and tear the next one."""
    whole = rnd.randint(0, len(inode.pending))
    replay(inode.durable, inode.pending[:whole])
    if whole < len(inode.pending):
        offset, data = inode.pending[whole]
        if data:
            put(inode.durable, offset, data[: rnd.randint(0, len(data))])


def keep_sectors(inode: Inode, rnd: random.Random) -> None:
    """Keep a random subset of the written sectors."""
    for offset, data in inode.pending:
        if data is None:
            if rnd.random() < 0.5:
                resize(inode.durable, offset)
            continue
        start = 0
        while start < len(data):
            end = min(
                len(data), (offset + start) // SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES - offset
            )
            if rnd.random() < 0.5:
                put(inode.durable, offset + start, data[start:end])
            start = end


class SimDisk:
    """One host's disk. Operations pass the process' points, so that it can die between any two."""

    def __init__(self, rnd: random.Random, capacity_bytes: int = 1 << 30) -> None:
        self.random = rnd
        self.capacity_bytes = capacity_bytes
        self.full = False
        self.fail_syncs = 0
        self.slow_s = 0.0
        self.syncs = 0
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._pending_names: list[tuple[str, Inode | None]] = []

    # Faults.

    def lose_power(self) -> None:
        """Forget what no sync made durable, but for what happens to survive."""
        ordered = self.random.random() < 0.5
        survive = self.random.randint(0, len(self._pending_names))
        for position, (name, inode) in enumerate(self._pending_names):
            # A journaling file system keeps their order, but that is not guaranteed.
            if position < survive if ordered else self.random.random() < 0.5:
                _enter(self._durable_names, name, inode)
        self._pending_names.clear()
        self._names = dict(self._durable_names)
        for inode in self._names.values():
            inode.lose_power(self.random)

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self._names, self._durable_names = {}, {}
        self._pending_names.clear()

    def rot(self) -> str | None:
        """Flip one bit of one durable file, and return its name.

        The newest log segment is spared: corruption at its end is indistinguishable from a torn
        write.
        """
        names = sorted(name for name, inode in self._names.items() if len(inode.seen) > 64)
        newest = max((name for name in names if name.endswith(".wal")), default="")
        names = [name for name in names if name != newest]
        if not names:
            return None
        name = self.random.choice(names)
        inode = self._names[name]
        position = self.random.randrange(len(inode.seen))
        inode.seen[position] ^= 1 << self.random.randrange(8)
        inode.durable = bytearray(inode.seen)
        inode.pending.clear()
        return name

    def is_sound(self) -> bool:
        """Whether all that is seen is durable, or would be after a sync."""
        return self.fail_syncs == 0 and all(inode.is_sound() for inode in self._names.values())

    # Operations of a process.

    def sync_wait_s(self) -> float:
        """How long the next sync takes."""
        usual_s = 0.0002 + self.random.random() ** 3 * 0.004
        return usual_s + self.slow_s * self.random.random()

    def exists(self, name: str) -> bool:
        return name in self._names

    def names(self, prefix: str = "") -> list[str]:
        return sorted(name for name in self._names if name.startswith(prefix))

    def inode(self, name: str) -> Inode:
        if name not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return self._names[name]

    def create(self, process: DiskUser, name: str) -> Inode:
        """A new, empty file under `name`; another of that name loses it."""
        process.point(f"create {name}")
        self._room(1)
        inode = Inode()
        self._names[name] = inode
        self._pending_names.append((name, inode))
        return inode

    def write(self, process: DiskUser, inode: Inode, offset: int, data: bytes) -> int:
        """Write into the page cache; return the number of bytes.

        Raises:
            OSError: no space is left; a part may have been written before.
        """
        process.point(f"write {len(data)}")
        if self.full and data:
            written = self.random.randrange(len(data)) if self.random.random() < 0.3 else 0
            if written == 0:
                self._room(len(data))
            inode.write(offset, data[:written])
            return written
        inode.write(offset, data)
        return len(data)

    def truncate(self, process: DiskUser, inode: Inode, length: int) -> None:
        process.point(f"truncate {length}")
        if length > len(inode.seen):
            self._room(length)
        inode.truncate(length)

    def sync(self, process: DiskUser, inode: Inode) -> None:
        """Make what was written durable, or fail and report it only once.

        After a failure the kernel holds the pages to be clean: no later sync writes them. Some
        systems drop them; on others they can be read until the power goes, and only then are lost.

        Raises:
            OSError: the device failed.
        """
        process.point("sync")
        self.syncs += 1
        if self.fail_syncs > 0:
            self.fail_syncs -= 1
            if self.random.random() < 0.5:
                keep_prefix(inode, self.random)
            inode.pending.clear()
            if self.random.random() < 0.5:
                inode.seen = bytearray(inode.durable)
            raise OSError(errno.EIO, "input/output error")
        inode.sync()

    def rename(self, process: DiskUser, source: str, target: str) -> None:
        """Rename atomically; the new name is durable after the directory is synced."""
        process.point(f"rename {source}")
        inode = self.inode(source)
        del self._names[source]
        self._names[target] = inode
        self._pending_names += [(target, inode), (source, None)]

    def unlink(self, process: DiskUser, name: str) -> None:
        process.point(f"unlink {name}")
        self.inode(name)
        del self._names[name]
        self._pending_names.append((name, None))

    def sync_directory(self, process: DiskUser) -> None:
        """Make all names durable."""
        process.point("sync directory")
        if self.fail_syncs > 0:
            self.fail_syncs -= 1
            raise OSError(errno.EIO, "input/output error")
        self._durable_names = dict(self._names)
        self._pending_names.clear()

    def _room(self, size: int) -> None:
        if self.full and size:
            raise OSError(errno.ENOSPC, "no space left on device")


def _enter(names: dict[str, Inode], name: str, inode: Inode | None) -> None:
    if inode is None:
        names.pop(name, None)
    else:
        names[name] = inode
