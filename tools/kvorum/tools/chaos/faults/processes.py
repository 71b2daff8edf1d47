"""Signals and memory corruption for node processes of this user on this machine."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvorum.tools.errors import UnsupportedError
from kvorum.tools.processes import family

_LISTEN: Final = "0A"
_ARENA_FILE: Final = "/memfd:kvorum-arena"
_SCAN_BYTES: Final = 16 << 20


def send(pid: int, number: signal.Signals) -> None:
    """Signal both processes of a node, ignoring those that have exited."""
    for one in list(family(pid)):  # a killed process no longer lists its children
        with contextlib.suppress(ProcessLookupError):
            os.kill(one, number)


def is_stopped(pid: int) -> bool:
    """Whether a process exists and is stopped."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state == "T"


def server_at(port: int) -> int:
    """Return the process that listens on a TCP port of this machine.

    Raises:
        UnsupportedError: none does, or it is another user's.
    """
    sockets = {f"socket:[{inode}]" for inode in _listening(port)}
    for process in Path("/proc").iterdir():
        if process.name.isdigit() and sockets & _open(process):
            return int(process.name)
    raise UnsupportedError(
        f"no process of this user listens on local port {port}",
        limit="local nodes that run as this user",
    )


def _listening(port: int) -> Iterator[str]:
    for name in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError):
            for line in Path("/proc/net", name).read_text().splitlines()[1:]:
                _, local, _, state, *rest = line.split()
                if state == _LISTEN and int(local.rpartition(":")[2], 16) == port:
                    yield rest[5]


def _open(process: Path) -> set[str]:
    found = set()
    with contextlib.suppress(OSError):  # exited, or another user's
        for descriptor in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                found.add(str(descriptor.readlink()))
    return found


def flip_in_arena(pid: int, marker: bytes) -> int:
    """Flip one bit of every `marker` in a running node's arena; return the count.

    Raises:
        UnsupportedError: its memory is not writable.
    """
    flipped = 0
    try:
        with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
            for start, end in _arena_ranges(pid):
                for address in _find(memory.fileno(), start, end, marker):
                    memory.seek(address)
                    first = memory.read(1)
                    memory.seek(address)
                    memory.write(bytes((first[0] ^ 1,)))
                    flipped += 1
    except PermissionError as error:
        raise UnsupportedError(f"cannot write the memory of process {pid}: {error}") from error
    return flipped


def _arena_ranges(pid: int) -> list[tuple[int, int]]:
    """Return the arena's mappings. Reading other shared memory would allocate its pages."""
    ranges = []
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        span, mode, *rest = line.split()
        if mode == "rw-s" and _ARENA_FILE in rest:
            start, end = span.split("-")
            ranges.append((int(start, 16), int(end, 16)))
    return ranges


def _find(memory: int, start: int, end: int, marker: bytes) -> list[int]:
    found = []
    overlap = len(marker) - 1
    for begin in range(start, end, _SCAN_BYTES):
        window = os.pread(memory, min(_SCAN_BYTES + overlap, end - begin), begin)
        at = window.find(marker)
        while at >= 0:
            found.append(begin + at)
            at = window.find(marker, at + 1)
    return found
