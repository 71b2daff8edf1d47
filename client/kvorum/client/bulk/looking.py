"""Looking: takes bytes that are there or come in a moment, without sleeping until they do."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import Final

from kvorum.core.busy_poll import Polling

_AT_ONCE: Final = int(socket.MSG_DONTWAIT)
_now: Final = time.monotonic


def look(polling: Polling, take: Callable[[int], int], end: float) -> int | None:
    """Return how many bytes were taken, 0 at the end of the stream; None if nothing came.

    Args:
        polling: whether that pays.
        take: receives with the flags that it is given.
        end: when the caller's time is over, in seconds of the monotonic clock.

    Raises:
        OSError: the connection broke.
    """
    begun = _now()
    if begun >= end or not polling.begin(begun):
        return None
    missed = False
    while True:
        try:
            got = take(_AT_ONCE)
        except BlockingIOError:
            if not polling.goes_on(_now()):
                return None
            missed = True
        else:
            if missed:
                polling.came()
            return got
