"""Reads the counters that `site/sitecustomize.py` installs in a cluster and in its client."""

from __future__ import annotations

import json
import os
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple, TypeVar

from kvorum.cli import LocalCluster
from kvorum.tools.processes import family

T = TypeVar("T")

Counts = dict[str, dict[str, float]]
"""Bytecodes by role and by function."""

_IDLE_S: Final = 3.0


class Window(NamedTuple):
    """What ran during one action, and how long that took."""

    counts: Counts
    seconds: float


class Meter:
    """Counts in this process, which is the client, and in the nodes' two processes."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._roles: dict[int, str] = {}
        for member in cluster.members:
            control, *data = family(cluster.process(member.name).pid)
            self._roles |= {control: "control", **dict.fromkeys(data, "data")}
        self._roles[os.getpid()] = "client"  # last to start and first to stop

    def count(self, action: Callable[[], object], settle_s: float) -> Window:
        """Count during `action`, and for `settle_s` more, in which its deferred work runs."""
        counts: Counts = {role: Counter() for role in ("client", "data", "control")}
        with ExitStack() as stack:
            connections = {pid: stack.enter_context(_start(pid)) for pid in self._roles}
            started_s = time.monotonic()
            action()
            time.sleep(settle_s)
            for connection in reversed(connections.values()):
                connection.shutdown(socket.SHUT_WR)
            seconds = time.monotonic() - started_s
            for pid, connection in connections.items():
                with connection.makefile("rb") as report:
                    counts[self._roles[pid]].update(_without_meter(json.load(report)))
        return Window(counts, seconds)

    def least(
        self, operation: Callable[[T], object], inputs: Iterable[T], settle_s: float
    ) -> Counts:
        """Return each role's cheapest call, which is one without timers and partial reads.

        The control processes take no part in such calls, and their timers are too frequent.
        """
        windows = [self.count(partial(operation, one), settle_s) for one in inputs]
        counts = cheapest([window.counts for window in windows])
        del counts["control"]
        return counts

    def idle(self) -> Counts:
        """Return what runs per second without any call."""
        counts, seconds = self.count(lambda: None, _IDLE_S)
        return scaled(counts, 1 / seconds)


def _start(pid: int) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(f"{os.environ['KVORUM_BYTECODES']}/{pid}")
    connection.recv(1)
    return connection


def _without_meter(counts: dict[str, int]) -> dict[str, int]:
    return {name: count for name, count in counts.items() if not name.startswith(__file__)}


def cheapest(samples: list[Counts]) -> Counts:
    """Return the sample with the fewest bytecodes, separately for each role."""
    return {
        role: min((sample[role] for sample in samples), key=lambda one: sum(one.values()))
        for role in samples[0]
    }


def scaled(counts: Counts, factor: float) -> Counts:
    """Multiply every count."""
    return {
        role: {name: count * factor for name, count in functions.items()}
        for role, functions in counts.items()
    }


def without_idle(window: Window, idle: Counts) -> Counts:
    """Subtract the timers from a window that is too long to be free of them."""
    return {
        role: {
            name: count - min(idle[role].get(name, 0) * window.seconds, count)
            for name, count in functions.items()
        }
        for role, functions in window.counts.items()
    }
