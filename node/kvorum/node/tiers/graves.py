"""Tombstones of cold records: what must not come back after a restart.

Each segment file has a file of tombstones beside it, which goes when the segment goes. A
tombstone is appended at the moment at which the engine lets the copy go, by a plain write of 16
bytes that a killed process leaves behind; `fsync` follows within milliseconds, against the loss
of power, and a delete is not answered before. A tombstone that cannot be written costs the whole
segment: a miss is better than a block that was deleted.
"""

from __future__ import annotations

import re
import struct
from collections import OrderedDict
from collections.abc import Collection
from pathlib import Path
from typing import Final

from kvorum.core.errors import ChecksumError
from kvorum.node.storage.record_log import CRC_BYTES, RecordLog, read_log

_TOMBSTONE: Final = struct.Struct("<QI")  # sequence number, low 32 bits of the segment number
TOMBSTONE_BYTES: Final = _TOMBSTONE.size + CRC_BYTES
_OPEN_MAX: Final = 32
_NUMBER: Final = re.compile(r"0{4}[0-7][0-9a-f]{7}")  # a sequence has room for no more


class Graves:
    """The tombstone files of a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._open: OrderedDict[int, RecordLog] = OrderedDict()
        self._dirty: set[int] = set()

    @property
    def dirty(self) -> bool:
        """Whether a tombstone is not durable yet."""
        return bool(self._dirty)

    def path(self, segment: int) -> Path:
        """Return where the tombstones of a segment lie."""
        return self._folder / f"{segment:012x}.dead"

    def bury(self, segment: int, sequence: int) -> None:
        """Write a tombstone for a record of a segment.

        Raises:
            OSError: the kernel refuses, or took a part of it only.
        """
        self._log(segment).append((sequence, segment & 0xFFFFFFFF))
        self._dirty.add(segment)

    def take_dirty(self) -> list[Path]:
        """Return the files that have to be made durable; they count as such from now on."""
        found = [self.path(segment) for segment in self._dirty]
        self._dirty.clear()
        return found

    def read(self, segment: int) -> set[int]:
        """Return the sequences of a segment's dead records.

        Raises:
            ChecksumError: a tombstone is damaged, so that any record may be dead.
            OSError: the kernel refuses.
        """
        try:
            records = list(read_log(self.path(segment), _TOMBSTONE))
        except FileNotFoundError:
            return set()
        found = set()
        for record in records:
            if record is None:
                raise ChecksumError("a tombstone is damaged", field="cold_dir")
            sequence, owner = record
            if owner != segment & 0xFFFFFFFF:
                raise ChecksumError("a tombstone is another segment's", field="cold_dir")
            found.add(sequence)
        return found

    def remove_orphans(self, segments: Collection[int]) -> None:
        """Remove the tombstones of segments that are gone: their number may be used again."""
        for number in numbered(self._folder, ".dead"):
            if number not in segments:
                self.path(number).unlink()

    def forget(self, segment: int) -> None:
        """Close the file of a segment that goes."""
        self._dirty.discard(segment)
        if segment in self._open:
            self._open.pop(segment).close()

    def close(self) -> None:
        """Close all files."""
        while self._open:
            self._open.popitem()[1].close()

    def _log(self, segment: int) -> RecordLog:
        if segment not in self._open:
            self._open[segment] = RecordLog(self.path(segment), _TOMBSTONE)
            if len(self._open) > _OPEN_MAX:
                self._open.popitem(last=False)[1].close()
        self._open.move_to_end(segment)
        return self._open[segment]


def numbered(folder: Path, suffix: str) -> list[int]:
    """Return the numbers of the files that a store made; whatever else lies there is let be."""
    return [
        int(path.stem, 16)
        for path in folder.glob(f"*{suffix}")
        if _NUMBER.fullmatch(path.stem) and path.is_file() and not path.is_symlink()
    ]
