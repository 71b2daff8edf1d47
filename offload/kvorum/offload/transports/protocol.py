"""The interface of a one-sided transport: a node registers memory, and clients read it.

A transport only moves bytes. Kvorum takes the leases, checks them, verifies every CRC-32C and falls
back to `GET`. It calls each `Registration` and `Reader` from the one thread that created it, and
treats any exception as a failure.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, Protocol

INTERFACE_VERSION: Final = 1
"""Incremented on changes that break existing transports."""
READ_BYTES_MAX: Final = 4 << 20
READ_RANGES_MAX: Final = 1_024
CONNECTION_DATA_BYTES_MAX: Final = 64 << 10


class Region(enum.IntEnum):
    """The memory that a node registers; the value is its index in `Transport.register`."""

    ARENA = 0
    LEASE_BOARD = 1


class Registration(Protocol):
    """A node's memory, open to remote reads."""

    @property
    def connection_data(self) -> bytes:
        """What `Transport.connect` needs; at most `CONNECTION_DATA_BYTES_MAX`."""

    def close(self) -> None:
        """End all remote access to the memory."""


class Reader(Protocol):
    """A client's connection to one node's registered memory."""

    def read(
        self, region: Region, ranges: Sequence[tuple[int, int]], timeout_s: float
    ) -> memoryview:
        """Read (offset, size) ranges and return their bytes, concatenated.

        The result is the reader's own buffer and must stay unchanged until the next call. A read
        must see every write that the node made before the call. The ranges are not empty, lie
        within the region, and are limited by `READ_RANGES_MAX` and `READ_BYTES_MAX`. After an
        exception, which must be raised within `timeout_s`, only `close` is called.
        """

    def close(self) -> None:
        """Disconnect. The buffer must stay allocated for as long as a read may write to it."""


class Transport(Protocol):
    """What an entry point's callable returns.

    If `loopback` is set, the node listens on loopback only, and so must the transport.
    """

    @property
    def interface_version(self) -> int:
        """The `INTERFACE_VERSION` that it implements."""

    def register(self, regions: Sequence[memoryview], *, loopback: bool) -> Registration:
        """On a node: open the regions to remote reads and, if possible, not to writes."""

    def connect(self, connection_data: bytes, *, loopback: bool) -> Reader:
        """On a client: connect to the node that published `connection_data`."""
