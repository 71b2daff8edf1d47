"""Shim: injects sync failures and wall-clock skew into a running node."""

from __future__ import annotations

import mmap
import struct
import subprocess
from pathlib import Path
from typing import Final

_SOURCE: Final = Path(__file__).with_name("faults.c")
_FIELDS: Final = struct.Struct("=3q")
_COMPILE_S: Final = 60.0


def compile_shim(folder: Path) -> Path:
    """Compile the library that nodes are started with; return its path."""
    library = folder / "faults.so"
    command = ["cc", "-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o", str(library)]
    subprocess.run([*command, str(_SOURCE), "-ldl"], check=True, timeout=_COMPILE_S)
    return library


class Shim:
    """The faults of one node.

    Args:
        library: what `compile_shim` returned.
        path: the control file that the node reads; recreated.
    """

    def __init__(self, library: Path, path: Path) -> None:
        path.write_bytes(bytes(mmap.PAGESIZE))
        self._library = library
        self._path = path
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), mmap.PAGESIZE)

    @property
    def environment(self) -> list[str]:
        """What the node's environment must have, as NAME=VALUE."""
        return [f"LD_PRELOAD={self._library}", f"KVORUM_CHAOS_FAULTS={self._path}"]

    @property
    def refused(self) -> int:
        """How often a sync failed because of `fail_syncs`."""
        return int(self._fields()[2])

    def skew(self, by_s: float) -> None:
        """Add seconds to the node's wall clock."""
        self._write(round(by_s * 1e9), self._fields()[1])

    def fail_syncs(self, number: int) -> None:
        """Let every sync fail with an error number; 0 for none."""
        self._write(self._fields()[0], number)

    def _fields(self) -> tuple[int, ...]:
        return _FIELDS.unpack_from(self._map)

    def _write(self, skew_ns: int, number: int) -> None:
        struct.pack_into("=2q", self._map, 0, skew_ns, number)
