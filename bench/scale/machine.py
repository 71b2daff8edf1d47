"""CPU scheduling for simulated machines and processes.

A process runs one job at a time, and a machine runs one process per core. A submitted job runs even
if its caller is cancelled.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TypeAlias

Job: TypeAlias = "tuple[float, asyncio.Future[None]]"


class Machine:
    """Schedules processes round-robin on a fixed number of cores.

    Args:
        cores: number of cores.
        speed: core speed relative to the calibrated machine.
    """

    def __init__(self, cores: int, speed: float = 1.0) -> None:
        self._free = cores
        self._speed = speed
        self._ready: deque[Process] = deque()

    def enter(self, process: Process) -> None:
        """Queue a runnable process."""
        self._ready.append(process)
        self._dispatch()

    def _dispatch(self) -> None:
        loop = asyncio.get_running_loop()
        while self._free and self._ready:
            self._free -= 1
            process = self._ready.popleft()
            seconds, done = process.jobs[0]
            loop.call_later(seconds / self._speed, self._end, process, done)

    def _end(self, process: Process, done: asyncio.Future[None]) -> None:
        self._free += 1
        process.jobs.popleft()
        if process.jobs:
            self._ready.append(process)
        self._dispatch()
        if not done.done():
            done.set_result(None)


class Process:
    """Runs jobs in order on a machine.

    Attributes:
        jobs: pending jobs; the first is running or waiting for a core.
        busy_s: total CPU time submitted.
    """

    def __init__(self, machine: Machine) -> None:
        self.jobs: deque[Job] = deque()
        self.busy_s = 0.0
        self._machine = machine

    def work(self, seconds: float) -> asyncio.Future[None]:
        """Submit a job of `seconds` CPU time; return a future for its completion."""
        done = asyncio.get_running_loop().create_future()
        self.busy_s += seconds
        self.jobs.append((seconds, done))
        if len(self.jobs) == 1:
            self._machine.enter(self)
        return done
