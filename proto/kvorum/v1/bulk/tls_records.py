"""Transfers many TLS records per call on a non-blocking socket.

Python's `ssl` moves one 16 KiB record per call. The bulk plane's per-call bookkeeping would cost
more than encrypting that record.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable
from typing import Final

RECORD_BYTES: Final = 16 << 10
BURST_BYTES: Final = 1 << 20
"""A burst ends after about a millisecond, so that the caller can check its deadlines."""


def burst(move: Callable[[memoryview], int], pieces: Iterable[bytes | memoryview]) -> int:
    """Send or fill `pieces` in order until the socket would block; return the byte count.

    `move` is the socket's `send` or `recv_into`. A sender must continue with exactly the next
    bytes, because some may already be in a record. Returns 0 at the end of the stream.

    Raises:
        BlockingIOError: no byte can be transferred now.
        OSError: the connection broke.
    """
    done = 0
    try:
        for piece in pieces:
            rest = memoryview(piece)
            while rest:
                count = move(rest)
                done += count
                rest = rest[count:]
                # A short first record is a small request; skip the extra read.
                if not count or done >= BURST_BYTES or (rest and done < RECORD_BYTES):
                    return done
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
        if not done:
            raise BlockingIOError from error
    return done
