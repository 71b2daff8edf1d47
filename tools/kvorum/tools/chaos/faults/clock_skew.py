"""Runs a Python module with a wall clock offset that another process controls.

`python -m kvorum.tools.chaos.faults.clock_skew FILE python -m MODULE ARGUMENT...` runs the module
in this process. `ClockOffset` writes the current offset to the file. C libraries read the true
time, and so does gRPC, whose Python layer compares its deadlines with those of its C core.
"""

from __future__ import annotations

import importlib
import mmap
import runpy
import struct
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Final

_FIELDS: Final = struct.Struct("=2q")
"""The offset in nanoseconds, and the number of skewed reads."""


class ClockOffset:
    """A clock offset shared through the memory-mapped file `path`."""

    def __init__(self, path: Path, *, create: bool = False) -> None:
        self.path = path
        if create:
            path.write_bytes(bytes(mmap.PAGESIZE))
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), mmap.PAGESIZE)

    @property
    def misread(self) -> int:
        """The number of skewed clock reads."""
        return int(_FIELDS.unpack_from(self._map)[1])

    def set_offset(self, by_s: float) -> None:
        """Set the offset in seconds."""
        struct.pack_into("=q", self._map, 0, round(by_s * 1e9))

    def skew_ns(self) -> int:
        """Return the offset, counting the read if it is not zero."""
        skew_ns, misread = _FIELDS.unpack_from(self._map)
        if skew_ns:
            struct.pack_into("=q", self._map, 8, misread + 1)
        return int(skew_ns)


def _keep_true_time_in_grpc() -> None:
    """A real skew moves both of gRPC's layers. With one moved, every incoming call has expired."""
    importlib.import_module("grpc.aio")
    true_time = SimpleNamespace(**vars(time))
    for name, module in sys.modules.items():
        if name.startswith("grpc.") and vars(module).get("time") is time:
            vars(module)["time"] = true_time


def main() -> None:
    """Run a module with a skewed clock."""
    _, file, _python, _flag, module, *arguments = sys.argv
    clock, true_ns = ClockOffset(Path(file)), time.time_ns

    def time_ns() -> int:
        return true_ns() + clock.skew_ns()

    _keep_true_time_in_grpc()
    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
