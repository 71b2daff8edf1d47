"""A benchmark worker process, which runs one system's client.

Separate processes keep one library's background threads from slowing another's client. Commands
arrive on a socket, whose descriptor is the only argument, as JSON lines. Each gets one response,
with `error` on failure. The process exits when the socket closes.
"""

from __future__ import annotations

import gc
import json
import mmap
import select
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from kvorum.tools.bench.clients.base import (
    BenchClient,
    Buffers,
    EvictingClient,
    WrongBytesError,
    create_client,
    cut,
)
from kvorum.tools.bench.results import SOURCE_BYTES, TARGET_BYTES, Cell

_PAUSE_S: Final = 0.01
"""Seconds between two steps of a control load."""


class Worker:
    """Executes commands with one client."""

    def __init__(self, commands: socket.socket) -> None:
        self._commands = commands
        self._client: BenchClient
        self._buffers: Buffers
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: list[list[memoryview]] = []

    def connect(
        self, system: str, path: str, client: int, target: Mapping[str, Any], source: str
    ) -> None:
        """Map the shared source file, pre-fault the target buffer, and connect."""
        with Path(source).open("rb") as file:
            shared = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        has_prompts = len(shared) > SOURCE_BYTES
        pages = np.ones(
            (len(shared) if has_prompts else TARGET_BYTES) + mmap.PAGESIZE, dtype=np.uint8
        )
        into = pages[-pages.ctypes.data % mmap.PAGESIZE :]  # aligned, as pinned memory is
        self._buffers = Buffers(memoryview(shared), into.data)
        self._client = create_client(system, path, client, target, self._buffers)

    def open(self, cell: Mapping[str, Any], turn: int) -> None:
        """Prepare a cell; `turn` rotates which bytes each slot holds."""
        self._cell = Cell(**cell)
        calls, size = self._cell.calls, self._cell.call_bytes
        slots = [
            cut(call, self._cell.size_bytes)
            for call in cut(self._buffers.source[: calls * size], size)
        ]
        turn %= calls
        self._slots = [*slots[turn:], *slots[:turn]]
        self._client.open(self._cell, self._slots)

    def put(self, start_ns: int = 0) -> dict[str, Any]:
        """Put every slot."""
        return timed(self._client.put, range(len(self._slots)), start_ns)

    def renew(self) -> None:
        """Make the next puts add blocks instead of repeating them."""
        cast("EvictingClient", self._client).renew()

    def locate(self) -> None:
        """Get ready to read what was put."""
        self._client.locate()

    def get(self, start_ns: int = 0) -> dict[str, Any]:
        """Get every slot."""
        into = self._into()
        return timed(lambda slot: self._client.get(slot, into), range(len(self._slots)), start_ns)

    def check(self, slots: int) -> None:
        """Get some slots and compare every byte with what was put.

        Raises:
            WrongBytesError: a byte differs.
        """
        into = self._into()
        for slot in range(len(self._slots))[-slots:]:
            np.frombuffer(into, dtype=np.uint8).fill(0)
            found = self._client.get(slot, into)
            for block, wanted in zip(found, self._slots[slot], strict=True):
                if not np.array_equal(
                    np.frombuffer(block, np.uint8), np.frombuffer(wanted, np.uint8)
                ):
                    raise WrongBytesError(f"wrong bytes in slot {slot}")

    def release(self) -> None:
        """Let the system reuse the memory of the cell."""
        self._client.open(self._cell, ())

    def lookup(self, times: int, start_ns: int = 0) -> dict[str, Any]:
        """Look slots up, one after the other."""
        slots = len(self._slots)
        return timed(self._client.lookup, (turn % slots for turn in range(times)), start_ns)

    def load(self, kind: str) -> int:
        """Generate load until the next command arrives; return the number of requests.

        An additional response comes first, so that the caller can wait for the load to start.
        """
        into, done = self._into(), 0
        self._commands.sendall(b'{"value": null}\n')
        pause_s = 0 if kind == "bulk" else _PAUSE_S
        while not done or not select.select([self._commands], [], [], pause_s)[0]:
            if kind == "bulk":
                self._client.get(done % len(self._slots), into)
            else:
                self._client.load()
            done += 1
        return done

    def stop_load(self) -> None:
        """Do nothing; this command ends `load`."""

    def close(self) -> None:
        """Disconnect."""
        self._client.close()

    def _into(self) -> memoryview:
        return self._buffers.target[: self._cell.call_bytes]


def timed(call: Callable[[int], object], turns: Iterable[int], start_ns: int) -> dict[str, Any]:
    """Return each call's duration, the CPU time, and the start and end times, in nanoseconds.

    The first call waits for the monotonic time `start_ns`, so that workers start together.
    """
    taken: list[int] = []
    gc.disable()
    if start_ns:
        time.sleep(max(start_ns - time.monotonic_ns(), 0) / 1e9)
    cpu = time.process_time_ns()
    begin = time.monotonic_ns()
    before = begin
    for turn in turns:
        call(turn)
        after = time.monotonic_ns()
        taken.append(after - before)
        before = after
    cpu = time.process_time_ns() - cpu
    gc.enable()
    return {"taken_ns": taken, "begin_ns": begin, "end_ns": before, "cpu_ns": cpu}


def serve(create: Callable[[socket.socket], object]) -> None:
    """Execute commands until the socket closes."""
    commands = socket.socket(fileno=int(sys.argv[1]))
    worker = create(commands)
    # Unbuffered, so that `load` sees the next command with `select`.
    for line in commands.makefile("rb", buffering=0):
        order = json.loads(line)
        answer: dict[str, Any] = {}
        try:
            answer["value"] = getattr(worker, order["do"])(**order["with"])
        except Exception as error:  # noqa: BLE001  # reported to the parent
            answer["error"] = f"{type(error).__name__}: {error}"[:500]
            answer["is_wrong"] = isinstance(error, WrongBytesError)
        commands.sendall(json.dumps(answer).encode() + b"\n")


if __name__ == "__main__":
    serve(Worker)
