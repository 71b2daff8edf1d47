"""Watch: whether the event loop calls when a socket can be read or written."""

from __future__ import annotations

import asyncio
import select
import time
from collections.abc import Callable
from typing import Final

_HUNG_UP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)  # Linux alone has the first
_LOOK_S: Final = 0.02
"""Seconds between two looks for a peer's end; far less than any client waits for a store."""


class Watch:
    """Watches one descriptor, and asks the loop only when something changes.

    Args:
        loop: calls.
        fd: the descriptor.
        on_readable: called while `reads`, and bytes wait.
        on_writable: called while `writes`, and the kernel takes bytes.

    Attributes:
        reads: whether it waits for bytes.
        writes: whether it waits for room.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        fd: int,
        on_readable: Callable[[], None],
        on_writable: Callable[[], None],
    ) -> None:
        self.reads = False
        self.writes = False
        self._ended = False
        self._loop = loop
        self._fd = fd
        self._on_readable = on_readable
        self._on_writable = on_writable
        self._look_at_s = 0.0

    def check_peer(self) -> None:
        """Check that the peer has not hung up behind what it sent.

        A node that stood still finds stores whose clients have long gone to another replica. Taken
        now, they would count as new, and undo a delete or an overwrite that came after them.

        Raises:
            ConnectionResetError: it has.
        """
        now_s = time.monotonic()  # the loop's time may be that from before the standstill
        if now_s < self._look_at_s:
            return
        self._look_at_s = now_s + _LOOK_S
        poll = select.poll()
        poll.register(self._fd, _HUNG_UP)
        if poll.poll(0):
            raise ConnectionResetError("the peer has hung up")

    def read(self, *, on: bool) -> None:
        """Wait for bytes, or do not any more."""
        if on is not self.reads and not self._ended:
            self.reads = on
            if on:
                self._loop.add_reader(self._fd, self._on_readable)
            else:
                self._loop.remove_reader(self._fd)

    def write(self, *, on: bool) -> None:
        """Wait for room, or do not any more."""
        if on is not self.writes and not self._ended:
            self.writes = on
            if on:
                self._loop.add_writer(self._fd, self._on_writable)
            else:
                self._loop.remove_writer(self._fd)

    def end(self) -> None:
        """Wait for nothing any more, whatever comes: the descriptor may be another's soon."""
        self.read(on=False)
        self.write(on=False)
        self._ended = True
