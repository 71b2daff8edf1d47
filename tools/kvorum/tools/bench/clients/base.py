"""The interface of benchmark clients; `put`, `get` and `lookup` are timed."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from kvorum.core.checksum import crc32c
from kvorum.tools.bench.results import Cell

Blocks = Sequence[memoryview]


class WrongBytesError(Exception):
    """The bytes that were read differ from those that were written."""


class BenchClient(Protocol):
    """One connection to a system. A slot holds the blocks of one call."""

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Prepare keys for putting these slots; the previous ones are no longer needed."""

    def put(self, slot: int) -> None:
        """Store the blocks of a slot."""

    def locate(self) -> None:
        """Prepare to read the stored blocks, outside the timed section."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Read a slot's blocks, verifying them if the cell requires it.

        Raises:
            WrongBytesError: a CRC-32C differs.
        """

    def lookup(self, slot: int) -> None:
        """Check that a slot's first block exists."""

    def load(self) -> None:
        """Send one round of control-plane requests."""

    def close(self) -> None:
        """Disconnect."""


class EvictingClient(BenchClient, Protocol):
    """A connection to a system that is also measured while it is full."""

    def renew(self) -> None:
        """Prepare new keys for the same slots, without deleting the previous ones."""


class Checksums:
    """Client-side CRC-32Cs for systems that store none."""

    def __init__(self) -> None:
        self._wanted: dict[int, list[int]] = {}

    def record(self, slot: int, blocks: Blocks) -> None:
        """Compute the checksums of a slot that is being put."""
        self._wanted[slot] = [crc32c(block) for block in blocks]

    def check(self, slot: int, blocks: Blocks) -> None:
        """Verify a slot that was read.

        Raises:
            WrongBytesError: a checksum differs.
        """
        if [crc32c(block) for block in blocks] != self._wanted[slot]:
            raise WrongBytesError(f"CRC-32C mismatch in slot {slot}")


def cut(data: memoryview, size: int) -> list[memoryview]:
    """Split a buffer into blocks."""
    return [data[start : start + size] for start in range(0, data.nbytes, size)]


def create_client(
    system: str, path: str, client: int, target: Mapping[str, Any], buffers: Buffers
) -> BenchClient:
    """Import a system's client and connect it to `target` over the transport `path`."""
    name = {"socket": "raw_socket", "baseline": "kvorum"}.get(system, system)
    module = importlib.import_module(f"kvorum.tools.bench.clients.{name}")
    connected: BenchClient = module.connect(path, client, target, buffers)
    return connected


class Buffers:
    """A worker's read-only `source` buffer for puts and pre-faulted `target` buffer for gets."""

    def __init__(self, source: memoryview, target: memoryview) -> None:
        self.source = source
        self.target = target
