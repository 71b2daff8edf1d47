"""Keeps the poller thread of `grpc.aio` from blocking while an event loop is busy.

That thread queues each completed operation of the process, and writes one byte to a socket to wake
the loop. The loop handles the whole queue, but reads only one byte per iteration, so a busy loop
lets the socket fill up. By Linux's defaults the thread then blocks at 278 bytes, and resumes after
208 more iterations. Until then no gRPC call of the process ends, not even at its deadline.
"""

from __future__ import annotations

import gc
import socket
import threading


def poller_threads() -> list[threading.Thread]:
    """Return gRPC's poller threads. One runs while any asyncio channel or server exists."""
    return [thread for thread in threading.enumerate() if "_poll_wrapper" in thread.name]


def make_poller_nonblocking() -> None:
    """Make the poller skip its write if the socket is full. Call after opening a channel or server.

    No wake-up is lost, because a full socket is readable. gRPC has no API for the socket, so this
    does nothing if its internals have changed.
    """
    for thread in poller_threads():
        queue = getattr(getattr(thread, "_target", None), "__self__", None)
        for attribute in gc.get_referents(queue):
            if isinstance(attribute, socket.socket) and attribute.getblocking():
                attribute.settimeout(0)
