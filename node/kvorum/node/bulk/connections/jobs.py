"""What a request's handler gives to its connection.

A *job* is a generator that does bounded work per step. It yields a frame to send, buffers for its
payload, a future to wait for, or None to give up its turn. It ends with its last frame or by
returning. Closing it early releases what it holds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from kvorum.core.checksum import FrameSums
from kvorum.node.bulk.connections.reactor import Run


@dataclass(slots=True)
class OutgoingFrame:
    """A frame to send.

    Attributes:
        head: its header and body.
        runs: its payload, in the arena.
        grant_id: the read grant that protects `runs`, which ends once they are delivered.
        granted: the bytes of that grant.
        is_last: whether it ends its request.
        files: descriptors to attach and close.
        on_done: called once `head` is no longer needed, because it is sent or never will be.
        earlier: the head and runs of each frame that precedes it under the same grant.
    """

    head: bytes | memoryview
    runs: Iterable[Run] = ()
    grant_id: int = 0
    granted: int = 0
    is_last: bool = True
    files: tuple[int, ...] = ()
    on_done: Callable[[], None] | None = None
    earlier: Sequence[tuple[bytes, Iterable[Run]]] = ()


@dataclass(slots=True)
class Payload:
    """Where the next `size` bytes of a request's payload go; without `targets` they are dropped.

    The job continues when they have arrived, and `sums` then includes them.
    """

    size: int
    targets: Sequence[memoryview] = ()
    sums: FrameSums | None = None


Step: TypeAlias = "OutgoingFrame | Payload | asyncio.Future[Any] | None"
Job: TypeAlias = "Generator[Step, None, None]"
