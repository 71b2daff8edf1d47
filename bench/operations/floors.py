"""The floors of the Python clients and of the command line, which no installation affects."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from bench.operations.workload import Call, Interface, Prompt
from kvorum.core import limits
from kvorum.tools.bench.clients import raw_socket
from kvorum.tools.bench.clients.base import Buffers
from kvorum.tools.bench.results import Cell


class RawSocket(Interface):
    """The floor of the Python clients: the same bytes to and from a server that only copies."""

    def __init__(self, target: Mapping[str, Any]) -> None:
        unused = memoryview(b"")
        self._client = raw_socket.connect("tcp", 0, target, Buffers(unused, unused))

    def _send(self, blocks: Sequence[memoryview]) -> Call:
        self._client.open(Cell(size_bytes=blocks[0].nbytes, count=len(blocks)), [blocks])
        return lambda: self._client.put(0)

    def _receive(self, blocks: Sequence[memoryview]) -> Call:
        self._send(blocks)()
        into = memoryview(bytearray(b"".join(blocks)))
        return lambda: self._client.get(0, into)

    def store(self, prompt: Prompt) -> Call:
        """Send the blocks."""
        return self._send(prompt.blocks)

    def fetch(self, prompt: Prompt) -> Call:
        """Receive the blocks."""
        return self._receive(prompt.blocks)

    def lookup(self, prompt: Prompt) -> Call:
        """Send the keys."""
        return self._send([memoryview(bytes(limits.KEY_BYTES * len(prompt.blocks)))])

    pin = delete = erase = lookup

    def put_named(self, prompt: Prompt) -> Call:
        """Send the payload."""
        return self._send([prompt.payload])

    def get_named(self, prompt: Prompt) -> Call:
        """Receive the payload."""
        return self._receive([prompt.payload])


def python_start_s() -> float:
    """Return the floor of a command: the time that Python takes to start and import gRPC."""
    started_s = time.perf_counter()
    subprocess.run([sys.executable, "-c", "import grpc.aio"], check=True)
    return time.perf_counter() - started_s
