"""All that the embedded engine touches outside itself: time, chance, one disk folder, its peers.

The engine is single-threaded. Every callback named here is called on the engine's own thread,
from the loop and never from inside the call that asked for it; none is called after `close`.

What a crash leaves on a `Disk`, which a simulated one has to show
    Bytes appended and synced stay. Of bytes appended and not synced, any prefix stays, and what
    follows it up to the file's length may be anything. A name created, renamed or unlinked is
    certain only once a `SyncDirectory` after it is done; until then either outcome stays, per name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, TypeAlias

from kvorum.consensus.errors import DiskFailedError, DiskFullError

DiskError: TypeAlias = DiskFailedError | DiskFullError


class Timer(Protocol):
    """A call that lies ahead."""

    def cancel(self) -> None:
        """Forget it; does nothing if it was made already."""
        ...


class Clock(Protocol):
    """Time that never goes back, and the loop that the engine lives on."""

    def now_s(self) -> float:
        """Return seconds since some fixed moment; differences are all that counts."""
        ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call back once what runs now has returned, in the order of these calls."""
        ...

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Call back after `delay_s` seconds, or somewhat later."""
        ...


class RandomSource(Protocol):
    """Randomness; a `random.Random` is one."""

    def random(self) -> float:
        """Return a number from 0 up to 1, 1 left out."""
        ...

    def getrandbits(self, k: int, /) -> int:
        """Return a whole number of `k` random bits."""
        ...


@dataclass(frozen=True, slots=True)
class Append:
    """Write `data` at the end of file `name`, which is created if it isn't there."""

    name: str
    data: bytes


@dataclass(frozen=True, slots=True)
class Sync:
    """Make the bytes and the length of file `name` durable (fdatasync)."""

    name: str


@dataclass(frozen=True, slots=True)
class Truncate:
    """Cut file `name` to `size_bytes`."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Rename:
    """Give file `source` the name `target`, which is replaced if it is there."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Unlink:
    """Remove file `name`; nothing happens if it isn't there."""

    name: str


@dataclass(frozen=True, slots=True)
class SyncDirectory:
    """Make durable which names there are."""


Operation: TypeAlias = Append | Sync | Truncate | Rename | Unlink | SyncDirectory


class Lane(Enum):
    """Batches of one lane run in order, and each after the one before; lanes don't wait."""

    LOG = "log"
    SNAPSHOT = "snapshot"


Done: TypeAlias = Callable[[DiskError | None], None]
ReadDone: TypeAlias = Callable[["bytes | DiskError"], None]


class Disk(Protocol):
    """One flat folder of files that belongs to one replica.

    An operation that fails ends its batch. `DiskFullError` means that there was no room; any
    other failure is `DiskFailedError`, and what the folder then holds isn't known: the engine
    halts, and never tries a sync again.
    """

    def names(self) -> list[str]:
        """Return the names of all files, sorted. Raises DiskFailedError."""
        ...

    def size(self, name: str) -> int:
        """Return the bytes of file `name`; 0 if it isn't there. Raises DiskFailedError."""
        ...

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        """Return up to `size_bytes` from `offset`, fewer at the end of the file.

        Blocks; only for use before the replica takes part. Raises DiskFailedError.
        """
        ...

    def run(self, operations: Sequence[Operation]) -> None:
        """Do them now, in order. Blocks; only for use before the replica takes part.

        Raises:
            DiskFullError, DiskFailedError: and those after the one that failed were not begun.
        """
        ...

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        """Do them in order, elsewhere, after what the lane was given before; then call `done`."""
        ...

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        """Read as `read` does, elsewhere, in the order of the lane; then call `done`."""
        ...

    def free_bytes(self) -> int:
        """Return how many bytes may still be written, to the best of the disk's knowledge.

        Raises:
            DiskFailedError: it doesn't say.
        """
        ...

    def close(self) -> None:
        """Let go of the folder; what was submitted and isn't done may or may not happen."""
        ...


class LinkHandler(Protocol):
    """The engine, as its links see it.

    For each peer: `connected`, then any number of frames, then `disconnected`, then all over
    again with a higher `epoch`. Frames of one epoch come whole, in order, and none twice; some
    at the end of an epoch may be missing.
    """

    def connected(self, peer: str, epoch: int) -> None:
        """A connection stands, with whoever proved to be `peer`."""
        ...

    def disconnected(self, peer: str, epoch: int) -> None:
        """It is gone."""
        ...

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        """`peer` sent `frame`."""
        ...


class Links(Protocol):
    """Connections to the other voters of the group, made and remade without being asked to."""

    def start(self, handler: LinkHandler) -> None:
        """Begin to connect, and tell `handler` what happens."""
        ...

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """Send a frame of at most `FRAME_BYTES_MAX`; never blocks.

        Lost if the connection of that epoch is gone or breaks. A connection over which more
        than its bound waits to be sent is broken.
        """
        ...

    def disconnect(self, peer: str, epoch: int) -> None:
        """Break the connection, because of what came over it; `disconnected` follows."""
        ...

    def close(self) -> None:
        """Break all connections and make no more."""
        ...


@dataclass(frozen=True, slots=True)
class Ports:
    """The world of one replica."""

    clock: Clock
    chance: RandomSource
    disk: Disk
    links: Links
