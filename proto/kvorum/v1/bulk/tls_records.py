"""Records: many of TLS in one go, on a socket that does not block.

Python's TLS moves one record of 16 KiB a call, where a plain socket moves megabytes. Whatever the
bulk plane does once for each call of a socket would cost more than encrypting those bytes does.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable
from typing import Final

RECORD_BYTES: Final = 16 << 10
BURST_BYTES: Final = 1 << 20
"""Bytes after which a burst ends, about a millisecond: its caller has deadlines to look at."""


def burst(move: Callable[[memoryview], int], pieces: Iterable[bytes | memoryview]) -> int:
    """Send or fill pieces of memory in turn, as far as it goes without waiting.

    Args:
        move: `send` or `recv_into` of the socket. Who sends must go on with the very next bytes:
            some of them may be in a record already.
        pieces: the memory, one-dimensional bytes.

    Returns:
        The bytes moved; 0 at the end of the stream.

    Raises:
        BlockingIOError: not a byte can be moved now.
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
                # A short first record is a small request: nothing follows, and looking costs time.
                if not count or done >= BURST_BYTES or (rest and done < RECORD_BYTES):
                    return done
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
        if not done:
            raise BlockingIOError from error
    return done
