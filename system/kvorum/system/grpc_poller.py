"""Keeps the poller thread of `grpc.aio` from blocking on a busy event loop, or keeping closed ones.

That thread queues each completed operation of the process, and writes one byte to a socket to wake
the loop. The loop handles the whole queue, but reads only one byte per iteration, so a busy loop
lets the socket fill up. By Linux's defaults the thread then blocks at 278 bytes, and resumes after
208 more iterations. Until then no gRPC call of the process ends, not even at its deadline.
"""

from __future__ import annotations

import asyncio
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
    for attribute in _poller_attributes():
        if isinstance(attribute, socket.socket) and attribute.getblocking():
            attribute.settimeout(0)


def forget_closed_loops() -> None:
    """Make the poller drop the event loops that have ended. Call after opening a channel.

    It keeps each loop that ever had a channel until the process has no channel left. So beside one
    lasting client, every other would leave its loop behind. This too relies on gRPC's internals.
    """
    for attribute in _poller_attributes():
        if isinstance(attribute, dict):
            for loop in attribute.copy():  # other threads add theirs
                if isinstance(loop, asyncio.AbstractEventLoop) and loop.is_closed():
                    attribute.pop(loop, None)


def _poller_attributes() -> list[object]:
    targets = (getattr(thread, "_target", None) for thread in poller_threads())
    return gc.get_referents(*(getattr(target, "__self__", None) for target in targets))
