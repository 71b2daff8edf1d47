"""Append-only files of fixed-size records, each followed by its little-endian CRC-32C.

An append is not buffered, so it survives a process crash. To survive a power loss the file must
also be synced. The caller decides when to sync and what a corrupt record means.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvorum.core.checksum import crc32c
from kvorum.system.ballast import Ballast
from kvorum.system.files import atomic_write

CRC_BYTES: Final = 4


class RecordLog:
    """A log file open for appending. It is created if it does not exist.

    On a full disk it takes its space from `ballast`; see `Ballast.with_room` for `can_wait`.
    """

    def __init__(
        self, path: Path, layout: struct.Struct, ballast: Ballast, *, can_wait: bool = False
    ) -> None:
        self._layout = layout
        self._with_room = partial(ballast.with_room, can_wait=can_wait)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        self._fd: int = self._with_room(partial(os.open, path, flags, 0o600))

    def append(self, *records: Sequence[object]) -> None:
        """Append records, each given as the fields of the layout.

        Raises:
            OSError: the write failed. `truncate` removes a partial record.
        """
        bodies = [self._layout.pack(*record) for record in records]
        rest = b"".join([body + _checksum(body) for body in bodies])
        while rest:
            written = self._with_room(partial(os.write, self._fd, rest), len(rest))
            rest = rest[written:]

    def commit(self, *records: Sequence[object]) -> None:
        """Append records and sync them. If that raises `OSError`, it can be repeated."""
        size_bytes = os.fstat(self._fd).st_size
        try:
            self.append(*records)
            os.fsync(self._fd)
        except OSError:
            # The kernel may have dropped the pages, which would leave a gap before later records.
            os.ftruncate(self._fd, size_bytes)
            raise

    def truncate(self, count: int) -> None:
        """Discard everything after the first `count` records."""
        os.ftruncate(self._fd, count * (self._layout.size + CRC_BYTES))

    def close(self) -> None:
        """Close the file without syncing it."""
        os.close(self._fd)


def read_log(path: Path, layout: struct.Struct) -> Iterator[tuple[Any, ...] | None]:
    """Yield the fields of each record, or None for a record that is corrupt or incomplete."""
    yield from parse_log(path.read_bytes(), layout)


def parse_log(data: bytes, layout: struct.Struct) -> Iterator[tuple[Any, ...] | None]:
    """Like `read_log`, for a part of a file that starts with a record."""
    for start in range(0, len(data), layout.size + CRC_BYTES):
        end = start + layout.size
        body = data[start:end]
        yield layout.unpack(body) if data[end : end + CRC_BYTES] == _checksum(body) else None


def replace_log(path: Path, layout: struct.Struct, records: Iterable[Sequence[object]]) -> None:
    """Atomically and durably replace a log with one that holds `records`."""
    with atomic_write(path, 0o600) as file:
        for record in records:
            body = layout.pack(*record)
            file.write(body + _checksum(body))


def _checksum(body: bytes) -> bytes:
    return crc32c(body).to_bytes(CRC_BYTES, "little")
