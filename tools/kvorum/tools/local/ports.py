"""Allocates loopback ports that no other Kvorum process allocates.

A port is free between its allocation and its server's start, and while the server restarts. So the
ports lie below the ephemeral range, where an outgoing connection cannot take them, and each process
allocates from ranges of its own. It reserves a range by keeping the first port bound.
"""

from __future__ import annotations

import os
import random
import socket
import threading
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.node.http.listener import PORT_OFFSET

LOOPBACK: Final = "127.0.0.1"
_LOWEST: Final = 10_240
_RANGE_FILE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
_RANGE_DEFAULT: Final = 32_768
_RANGE_PORTS: Final = 100
_RANGES_HELD_MAX: Final = 24
"""A process releases its oldest range beyond this number. There are about 105 in all."""


class _Allocator:
    """The ranges of one process, and the ports of the newest one that are still unused."""

    def __init__(self) -> None:
        self._held: deque[int] = deque()
        self.reset()

    def reset(self) -> None:
        """Release all ranges. A forked child must not use those of its parent."""
        self._lock = threading.Lock()
        self._unused = range(0)
        while self._held:
            os.close(self._held.pop())

    def allocate(self, count: int) -> list[int]:
        with self._lock:
            starts = _range_starts()
            while True:
                while len(self._unused) >= count:
                    ports, self._unused = self._unused[:count], self._unused[count:]
                    if not taken_ports([*ports, *(port + PORT_OFFSET for port in ports)]):
                        return list(ports)
                if not starts or count >= _RANGE_PORTS:
                    raise UnavailableError(
                        f"{count} consecutive free loopback ports were not found",
                        field="port",
                        limit=f"{_RANGE_PORTS - 1} ports at a time",
                    )
                self._reserve(starts.pop())

    def _reserve(self, start: int) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as reservation:
            try:
                reservation.bind((LOOPBACK, start))
            except OSError:
                return
            self._held.append(reservation.detach())
        self._unused = range(start + 1, start + _RANGE_PORTS)
        if len(self._held) > _RANGES_HELD_MAX:
            os.close(self._held.popleft())


_ALLOCATOR: Final = _Allocator()
os.register_at_fork(after_in_child=_ALLOCATOR.reset)


def free_ports(count: int) -> list[int]:
    """Return `count` consecutive unused loopback ports, whose default HTTP ports are free too.

    Raises:
        UnavailableError: too few were found.
    """
    return _ALLOCATOR.allocate(count)


def taken_ports(ports: Sequence[int]) -> list[int]:
    """Return those of `ports` that cannot be bound on loopback now."""
    return [port for port in ports if not _binds(port)]


def _binds(port: int) -> bool:
    try:  # like a server, this ignores connections in TIME_WAIT
        socket.create_server((LOOPBACK, port)).close()
    except OSError:
        return False
    return True


def _range_starts() -> list[int]:
    """Return the first port of each range in random order, leaving gaps for the HTTP ports."""
    starts = range(_LOWEST, _highest() - PORT_OFFSET - _RANGE_PORTS + 1, _RANGE_PORTS)
    usable = [start for start in starts if (start - _LOWEST) // PORT_OFFSET % 2 == 0]
    return random.SystemRandom().sample(usable, len(usable))


def _highest() -> int:
    """Return the start of the ephemeral port range."""
    try:
        first = int(_RANGE_FILE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return _RANGE_DEFAULT
    return first if first > _LOWEST + 2 * PORT_OFFSET else _RANGE_DEFAULT
