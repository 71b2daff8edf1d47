"""The embedded engine's interfaces to time, randomness, disk and network.

The engine is single-threaded. Every callback runs on its event loop, never inside the call that
registered it, and never after `close`.

Crash model, which a simulated `Disk` must reproduce: synced bytes survive. Of unsynced bytes any
prefix survives, and the rest of the file's length may hold anything. A create, rename or unlink is
durable only after a later `SyncDirectory`; until then each name may be in either state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, TypeAlias

from kvorum.consensus.errors import DiskFailedError, DiskFullError

DiskError: TypeAlias = DiskFailedError | DiskFullError


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback unless it has run."""


class Clock(Protocol):
    """A monotonic clock and the engine's event loop."""

    def now_s(self) -> float:
        """Return seconds since an arbitrary origin."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run `callback` after the current one returns, in FIFO order."""

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Run `callback` after at least `delay_s` seconds."""


class RandomSource(Protocol):
    """The part of `random.Random` that the engine uses."""

    def random(self) -> float:
        """Return a number in [0, 1)."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer with `k` random bits."""


@dataclass(frozen=True, slots=True)
class Append:
    """Append `data` to file `name`, creating it if needed."""

    name: str
    data: bytes


@dataclass(frozen=True, slots=True)
class Sync:
    """Make the bytes and the length of file `name` durable (fdatasync)."""

    name: str


@dataclass(frozen=True, slots=True)
class Truncate:
    """Truncate file `name` to `size_bytes`."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Rename:
    """Rename `source` to `target`, replacing any existing file."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Unlink:
    """Remove file `name` if it exists."""

    name: str


@dataclass(frozen=True, slots=True)
class SyncDirectory:
    """Make the directory's entries durable."""


Operation: TypeAlias = Append | Sync | Truncate | Rename | Unlink | SyncDirectory


class Lane(Enum):
    """An I/O queue. Batches in one lane run in order; lanes run concurrently."""

    LOG = "log"
    SNAPSHOT = "snapshot"


Done: TypeAlias = Callable[[DiskError | None], None]
ReadDone: TypeAlias = Callable[["bytes | DiskError"], None]


class Disk(Protocol):
    """The flat directory of one replica.

    A failed operation ends its batch. After `DiskFailedError` the directory's state is unknown, so
    the engine halts and never retries a sync.
    """

    def names(self) -> list[str]:
        """Return the names of all files, sorted. Raises DiskFailedError."""

    def size(self, name: str) -> int:
        """Return the size of file `name`, or 0 if it is missing. Raises DiskFailedError."""

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        """Read up to `size_bytes` at `offset`. Blocking; for recovery only.

        Raises:
            DiskFailedError: the read failed.
        """

    def run(self, operations: Sequence[Operation]) -> None:
        """Run the operations in order. Blocking; for recovery only.

        Raises:
            DiskFullError, DiskFailedError: an operation failed; later ones were not started.
        """

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        """Queue the operations on `lane` and call `done` when they finish."""

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        """Queue a `read` on `lane` and pass the result to `done`."""

    def free_bytes(self) -> int:
        """Return an estimate of the free space. Raises DiskFailedError."""

    def close(self) -> None:
        """Release the directory. Pending operations may or may not complete."""


class LinkHandler(Protocol):
    """Receives connection events and frames from `Links`.

    For each peer the sequence is `connected`, any number of frames, then `disconnected`, repeated
    with a higher `epoch`. Within an epoch, frames arrive whole, in order and at most once; the last
    ones may be lost.
    """

    def connected(self, peer: str, epoch: int) -> None:
        """Handle a new connection to the authenticated `peer`."""

    def disconnected(self, peer: str, epoch: int) -> None:
        """Handle the end of a connection."""

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        """Handle a frame from `peer`."""


class Links(Protocol):
    """Automatically reconnecting connections to the group's other voters."""

    def start(self, handler: LinkHandler) -> None:
        """Start connecting, and report events to `handler`."""

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """Send a frame of at most `FRAME_BYTES_MAX` without blocking.

        The frame is lost if the connection of `epoch` ends. A connection whose send queue overflows
        is closed.
        """

    def disconnect(self, peer: str, epoch: int) -> None:
        """Close a connection; `disconnected` follows."""

    def close(self) -> None:
        """Close all connections and stop reconnecting."""


@dataclass(frozen=True, slots=True)
class Ports:
    """All external dependencies of one replica."""

    clock: Clock
    random: RandomSource
    disk: Disk
    links: Links
