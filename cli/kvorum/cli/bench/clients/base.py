"""Lane: what a worker does with a system; `put`, `get` and `look` are timed, the rest is not."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from kvorum.cli.bench.results import Cell
from kvorum.core.checksum import crc32c

Blocks = Sequence[memoryview]


class WrongBytesError(Exception):
    """What came back is not what was put."""


class BenchClient(Protocol):
    """One connection of one client. A slot is one call's worth of blocks."""

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Get ready for puts of these blocks under keys that hold nothing, or nothing wanted."""

    def put(self, slot: int) -> None:
        """Store the blocks of a slot."""

    def locate(self) -> None:
        """Do what has to be done once before stored blocks can be read."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Read the blocks of a slot, checked if the cell says so; return where they lie.

        Raises:
            WrongBytesError: a CRC-32C differs.
        """

    def look(self, slot: int) -> None:
        """Ask whether the first block of a slot is there; it is."""

    def load(self) -> None:
        """Do once what a control load is made of."""

    def close(self) -> None:
        """Disconnect."""


class Checksums:
    """CRC-32C of blocks, kept by the client, for systems that keep none."""

    def __init__(self) -> None:
        self._wanted: dict[int, list[int]] = {}

    def note(self, slot: int, blocks: Blocks) -> None:
        """Compute those of a slot that is put."""
        self._wanted[slot] = [crc32c(block) for block in blocks]

    def check(self, slot: int, blocks: Blocks) -> None:
        """Compute those of a slot that was read, and compare.

        Raises:
            WrongBytesError: one differs.
        """
        if [crc32c(block) for block in blocks] != self._wanted[slot]:
            raise WrongBytesError(f"a CRC-32C differs in slot {slot}")


def cut(data: memoryview, size: int) -> list[memoryview]:
    """Cut a buffer into blocks."""
    return [data[start : start + size] for start in range(0, data.nbytes, size)]


def create_client(
    system: str, path: str, client: int, target: Mapping[str, Any], buffers: Buffers
) -> BenchClient:
    """Load a system's lane and connect it.

    Args:
        system: name of the system.
        path: way to it.
        client: number of this client, from 0.
        target: where it serves, as its server told.
        buffers: what will be sent from and received into.
    """
    name = "raw_socket" if system == "socket" else system
    module = importlib.import_module(f"kvorum.cli.bench.clients.{name}")
    lane: BenchClient = module.connect(path, client, target, buffers)
    return lane


class Buffers:
    """The caller's memory: what is sent comes from one buffer, what is received goes to another.

    Attributes:
        source: what is put; never written.
        target: what a get fills; touched before it is used.
    """

    def __init__(self, source: memoryview, target: memoryview) -> None:
        self.source = source
        self.target = target
