"""Counts the bytes between simulated machines, from the kernel's counters of TCP connections."""

from __future__ import annotations

import contextlib
import re
import subprocess
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_SAMPLE_S: Final = 2.0
"""A connection's counters disappear when it closes, so at most this much of its end is missed."""
_SOCKET: Final = re.compile(r":(\d+) +\S+:(\d+) +users:.*?pid=(\d+)(?:.* bytes_received:(\d+))?")


class NetworkMeter:
    """Adds up the TCP payload between processes of different machines. Thread-safe.

    Args:
        machines: the machine of each process, by its id. Other processes do not count.
    """

    def __init__(self, machines: Mapping[int, int]) -> None:
        self._machines = machines
        self._lock = threading.Lock()  # guards `_received_bytes`
        self._received_bytes: dict[tuple[str, str], int] = {}
        self.sample()
        self._initial_bytes = sum(self._received_bytes.values())

    @property
    def total_bytes(self) -> int:
        """The bytes in both directions, from the meter's creation to its last sample."""
        with self._lock:
            return sum(self._received_bytes.values()) - self._initial_bytes

    def sample(self) -> None:
        """Read the counters of the open connections."""
        command = ["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"]
        with self._lock:
            listing = subprocess.check_output(command, text=True)
            sockets = {
                (port, peer_port): (self._machines[int(pid)], int(received or 0))
                for port, peer_port, pid, received in _SOCKET.findall(listing)
                if int(pid) in self._machines
            }
            for (port, peer_port), (machine, received) in sockets.items():
                peer_machine, _ = sockets.get((peer_port, port), (machine, 0))
                if peer_machine != machine:
                    self._received_bytes[port, peer_port] = received

    @contextlib.contextmanager
    def sampling(self) -> Iterator[None]:
        """Sample periodically, and at the end."""
        ended = threading.Event()

        def repeat() -> None:
            while not ended.wait(_SAMPLE_S):
                self.sample()
            self.sample()

        with ThreadPoolExecutor(1) as thread:
            repeating = thread.submit(repeat)
            try:
                yield
            finally:
                ended.set()
            repeating.result()
