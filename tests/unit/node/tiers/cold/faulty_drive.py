"""Intercepts every file operation below one directory, to stall it or make it fail."""

import errno
import fcntl
import io
import os
import threading
from pathlib import Path

from kvorum.node.tiers.cold import drives, health
from kvorum.node.tiers.cold.segments import erasure
from kvorum.node.tiers.cold.segments import io as cold_io

_OS_CALLS = (
    "open close stat lstat fstat statvfs mkdir unlink replace write pwritev preadv fsync fdatasync "
    "ftruncate utime"
)
OPERATIONS = {
    **{name: [(os, name)] for name in _OS_CALLS.split()},
    "list": [(os, "listdir"), (os, "scandir")],
    "open_file": [(io, "open")],
    "flock": [(fcntl, "flock")],
    "punch_hole": [(cold_io, "punch_hole")],
}


class FaultyDrive:
    """Also shortens the tier's periods.

    Attributes:
        speed: how much faster time passes for this drive while an operation is stalled.
        on_loop: the operations that ran on the event loop's thread.
        faults: how many operations were stalled or failed.
    """

    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.speed = 1_000
        self.on_loop = set()
        self.faults = 0
        self._operations = ()
        self._code = None
        self._stalled = []
        self._released = threading.Event()
        for operation, functions in OPERATIONS.items():
            for module, name in functions:
                monkeypatch.setattr(module, name, self._wrap(operation, getattr(module, name)))
        advance = health.DriveHealth.advance

        def advance_faster(of, passed_s, fail_s):
            is_stalled = self._stalled and of._directory == directory
            advance(of, passed_s * (self.speed if is_stalled else 1), fail_s)

        monkeypatch.setattr(health.DriveHealth, "advance", advance_faster)
        monkeypatch.setattr(drives, "_WATCH_S", 0.005)
        monkeypatch.setattr(health, "CHECK_S", 0.02)
        monkeypatch.setattr(health, "_PROBE_BYTES", 2 << 20)
        monkeypatch.setattr(erasure, "PERIOD_S", 0.01)

    def stall(self, *operations):
        self._released.clear()
        self._code = None
        self._operations = operations or tuple(OPERATIONS)

    def fail(self, *operations, code=errno.EIO):
        self._code = code
        self._operations = operations or tuple(OPERATIONS)

    def repair(self):
        self._operations = ()
        self._released.set()

    def _is_own(self, target):
        if isinstance(target, int):
            try:
                target = Path(f"/proc/self/fd/{target}").readlink()
            except OSError:
                return False
        return f"{os.fsdecode(target)}/".startswith(f"{self.directory}/")

    def _wrap(self, operation, real):
        def intercept(target=".", *args, **options):
            if not self._is_own(target):
                return real(target, *args, **options)
            if threading.current_thread() is threading.main_thread():
                self.on_loop.add(operation)
            elif operation in self._operations:
                self.faults += 1
                if self._code is not None:
                    if operation == "close":  # which closes the file even if it fails
                        real(target)
                    raise OSError(self._code, os.strerror(self._code))
                self._stalled.append(operation)
                self._released.wait()
                self._stalled.pop()
            return real(target, *args, **options)

        return intercept
