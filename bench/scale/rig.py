"""Runs a real local cluster with worker processes and measures their CPU time."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import mean
from typing import Final

from bench.scale.work import FINGERPRINT, NAMESPACE
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client

WORKERS: Final = 3
"""One per zone, which is enough to keep the cluster busy."""
_SETTLE_S: Final = 120.0
_POLL_S: Final = 0.3
_IDLE_S: Final = 6.0
_START_S: Final = 300.0
_PAUSE_S: Final = 0.03
_PIECES: Final = 300
_STEPS: Final = 5_000
_COUNTS: Final[dict[int, int]] = {}
_BYTES: Final = bytes(1 << 20)
_COPY: Final = bytearray(1 << 20)
_TICKS: Final = os.sysconf("SC_CLK_TCK")
_PROC: Final = Path("/proc")


@dataclass(frozen=True, slots=True)
class Run:
    """The result of one timed workload, with CPU totals normalized to an idle machine.

    Attributes:
        operations: operations completed.
        client_s: CPU time of the workers.
        node_s: CPU time of the data processes, which serve clients.
        control_s: CPU time of the control processes, which replicate, minus idle usage.
        work_s: worker CPU time of each operation, sorted.
    """

    operations: int
    client_s: float
    node_s: float
    control_s: float
    work_s: tuple[float, ...]


class Rig:
    """A cluster and its workers.

    Attributes:
        idle_s: CPU seconds per second that all nodes together use when idle.

    Args:
        cluster: the nodes.
        workers: the worker processes.
        watcher: a client for polling replication lag.
    """

    def __init__(
        self, cluster: LocalCluster, workers: list[subprocess.Popen[str]], watcher: Client
    ) -> None:
        self.idle_s = 0.0
        self._workers = workers
        self._watcher = watcher
        controls = [cluster.process(member.name).pid or 0 for member in cluster.members]
        self._controls = controls
        self._data = [child for pid in controls for child in children(pid)]

    def run(self, kind: str, seconds: float) -> Run:
        """Run one kind of operation on all workers, then wait for replication."""
        before = self._used()
        start = time.monotonic()
        for worker in self._workers:
            print(kind, seconds, file=worker.stdin, flush=True)
        slowdown = self._slowdown(start + seconds)
        answers = [json.loads(_line(worker)) for worker in self._workers]
        self.settle()
        wall_s = time.monotonic() - start
        node_s, control_s = (now - then for now, then in zip(self._used(), before, strict=True))
        client_s = sum(answer["cpu_s"] for answer in answers)
        return Run(
            operations=sum(len(answer["work_s"]) for answer in answers),
            client_s=client_s / slowdown,
            node_s=node_s / slowdown,
            control_s=(control_s - self.idle_s * wall_s) / slowdown,
            work_s=tuple(sorted(t for answer in answers for t in answer["work_s"])),
        )

    def _slowdown(self, end: float) -> float:
        """Return the slowdown of a reference task until `end`, relative to an idle machine.

        CPU time grows when other processes share a core's caches or its sibling hyperthread.
        """
        times: list[float] = []
        while not times or time.monotonic() < end:
            times.append(_reference_task_s())
            time.sleep(_PAUSE_S)
        return mean(times) / idle_reference_task_s()

    def settle(self) -> None:
        """Wait until no node has replication lag."""
        end = time.monotonic() + _SETTLE_S
        while any(peer.lag_entries for node in self._watcher.status() for peer in node.peers):
            if time.monotonic() > end:
                raise RuntimeError(f"replication did not catch up within {_SETTLE_S:.0f} s")
            time.sleep(_POLL_S)

    def measure_idle(self) -> None:
        """Measure the nodes' idle CPU usage."""
        before, start = sum(self._used()), time.monotonic()
        time.sleep(_IDLE_S)
        self.idle_s = (sum(self._used()) - before) / (time.monotonic() - start)

    def _used(self) -> tuple[float, float]:
        return sum(map(cpu_s, self._data)), sum(map(cpu_s, self._controls))


@contextmanager
def rig(zones: int, shards: int) -> Iterator[Rig]:
    """Run a cluster and its workers for the duration of the context."""
    settings = LocalSettings(
        zones=zones,
        shards=shards,
        memory_bytes=256 << 20,
        start_s=_START_S,
        drain_s=0.0,
        node_flags={"poll-s": "0"},  # busy waiting would count as work
    )
    with LocalCluster(settings) as cluster, ExitStack() as stack:
        workers = []
        for owner in range(WORKERS):
            zone = cluster.members[owner % zones * shards].zone
            command = [sys.executable, "-m", "bench.scale.worker", str(owner), zone]
            worker = subprocess.Popen(
                [*command, *cluster.endpoints],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.callback(worker.wait)
            stack.callback(worker.kill)
            workers.append(worker)
        for worker in workers:
            _line(worker)
        watcher = stack.enter_context(
            Client(cluster.endpoints, namespace=NAMESPACE, fingerprint=FINGERPRINT)
        )
        made = Rig(cluster, workers, watcher)
        made.settle()
        made.measure_idle()
        yield made


def _reference_task_s() -> float:
    """Run the reference task, half Python and half memory copy; return its CPU time."""
    start = time.thread_time()
    for number in range(_STEPS):
        _COUNTS[number & 255] = number
    _COPY[:] = _BYTES
    return time.thread_time() - start


@cache
def idle_reference_task_s() -> float:
    """Estimate the reference task's CPU time on an idle machine as the minimum of many runs."""
    return min(_reference_task_s() for _ in range(_PIECES))


def _line(worker: subprocess.Popen[str]) -> str:
    line = "" if worker.stdout is None else worker.stdout.readline()
    if not line:
        raise RuntimeError("worker process exited unexpectedly")
    return line


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used."""
    fields = (_PROC / str(pid) / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


def children(pid: int) -> list[int]:
    """Return the ids of a process's children."""
    tasks = (_PROC / str(pid) / "task").iterdir()
    return [int(child) for task in tasks for child in (task / "children").read_text().split()]
