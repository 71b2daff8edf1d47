"""Leaves out the work on payload, so that a host of real size fits on a small machine.

All Python code still runs, but KV is not copied, checksummed, written or read. So the pages of the
arena and of the staging areas are never touched, and take no memory. Nothing here can be undone.
"""

from __future__ import annotations

import ctypes
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final
from unittest import mock

from kvorum.core.checksum import FrameSums

_PAYLOAD_BYTES_MIN: Final = 256 << 10
"""Anything smaller is metadata, which is still copied and checksummed."""
_DRIVE_BYTES_PER_S: Final = 5e9
_MACHINE_BYTES: Final = 1 << 45
"""The memory and the disk space that a node finds."""


def patch_client() -> None:
    """Leave out the payload work of this process's connectors."""
    _patch_checksums()
    _replace("kvorum.wire.connections.shared_memory.StagingArea.use_huge_pages", lambda _: None)


def patch_node() -> None:
    """Leave out the payload work of a node's process, and let it exceed the machine's size."""
    _patch_checksums()
    _patch_machine_size()
    _patch_drives()
    _replace("kvorum.node.runtime.arena.Arena.prefault", lambda _: None)


def _replace(target: str, value: object) -> None:
    """Unlike an assignment, this fails once the target has been renamed."""
    mock.patch(target, value).start()


def _patch_checksums() -> None:
    """Every frame of a payload gets the checksum 0."""
    native: Any = FrameSums.__base__

    def create(cls: type[FrameSums], frame_sizes: Iterable[int]) -> FrameSums:
        sizes = tuple(frame_sizes)
        sums = native.__new__(cls, sizes)
        sums.zeros = bytes(4 * len(sizes)) if sum(sizes) >= _PAYLOAD_BYTES_MIN else None
        sums.is_skipped = False
        return sums

    def unless_payload(method: Callable[..., None]) -> Callable[..., None]:
        def call(sums: FrameSums, *runs: object) -> None:
            if sums.zeros is None:
                method(sums, *runs)
            else:
                sums.is_skipped = True

        return call

    def packed(sums: FrameSums) -> bytes:
        return sums.zeros if sums.is_skipped else native.packed.__get__(sums)

    FrameSums.__new__ = create
    FrameSums.copy = unless_payload(native.copy)
    FrameSums.update = unless_payload(native.update)
    FrameSums.packed = property(packed)


def _patch_machine_size() -> None:
    sysconf, statvfs = os.sysconf, os.statvfs
    page_bytes = sysconf("SC_PAGE_SIZE")
    pages = _MACHINE_BYTES // page_bytes

    def large_disk(path: str) -> os.statvfs_result:
        return os.statvfs_result((page_bytes, page_bytes, pages, pages, pages, *statvfs(path)[5:]))

    _replace("os.statvfs", large_disk)
    _replace("os.sysconf", lambda name: pages if name == "SC_PHYS_PAGES" else sysconf(name))
    _replace("kvorum.system.cgroups.memory_limits", lambda *_: iter(()))


def _patch_drives() -> None:
    # A client does not import the node.
    from kvorum.node.tiers.cold.segments import io, reader  # noqa: PLC0415

    drives, copy = _Drives(io.GRANULE_BYTES), io.copy

    def copy_metadata(target: memoryview, source: memoryview) -> None:
        if not (_is_in_arena(target) or _is_in_arena(source)):
            copy(target, source)

    for module in (io, reader):
        _replace(f"{module.__name__}.copy", copy_metadata)
    _replace(f"{io.__name__}.write_all", drives.write)
    _replace(f"{io.__name__}.read_all", drives.read)
    _replace(f"{io.__name__}.SegmentDirectory.sync", lambda *_: None)


class _Drives:
    """Segment files that keep their headers in memory, and take the time of a fast drive."""

    def __init__(self, granule_bytes: int) -> None:
        self._granule_bytes = granule_bytes
        self._granules: dict[tuple[int, int], bytes] = {}
        """By inode and offset."""

    def write(self, fd: int, views: Sequence[memoryview], offset: int) -> None:
        """Keep what is not in the arena."""
        for place, granule in self._transfer(fd, views, offset):
            self._granules[place] = bytes(granule)

    def read(self, fd: int, views: Sequence[memoryview], offset: int) -> None:
        """Fill what is not in the arena."""
        for place, granule in self._transfer(fd, views, offset):
            granule[:] = self._granules.get(place) or bytes(granule.nbytes)

    def _transfer(
        self, fd: int, views: Sequence[memoryview], offset: int
    ) -> list[tuple[tuple[int, int], memoryview]]:
        """Wait for the drive, and return the granules outside the arena with their places."""
        time.sleep(sum(view.nbytes for view in views) / _DRIVE_BYTES_PER_S)
        inode, size = os.fstat(fd).st_ino, self._granule_bytes
        granules = []
        for view in views:
            if not _is_in_arena(view):
                starts = range(0, view.nbytes, size)
                granules += [((inode, offset + at), view[at : at + size]) for at in starts]
            offset += view.nbytes
        return granules


def _is_in_arena(view: memoryview) -> bool:
    """The arena is mapped through ctypes, and the drives' own buffers are not."""
    return isinstance(view.obj, ctypes.Array)
