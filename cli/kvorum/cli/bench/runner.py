"""Starts the systems and their clients, and measures them in interleaved rounds.

Each round measures every cell with every subject, in rotating order, so that a slow period of the
machine affects all subjects alike.
"""

from __future__ import annotations

import contextlib
import os
import platform
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from kvorum.cli.bench.results import (
    LOOKUPS,
    PROBE,
    SATURATION,
    SOURCE_BYTES,
    Cell,
    Load,
    Op,
    ResultRow,
    RowKey,
    Samples,
    sample_of,
)
from kvorum.cli.bench.servers.launch import PATHS, START, Server, SkippedError
from kvorum.cli.bench.worker_pool import (
    Subject,
    SubjectError,
    WorkerProcess,
    separate,
    start_workers,
)
from kvorum.cli.errors import CommandError
from kvorum.cli.local.scratch_directory import ScratchDirectory, sweep

_LOADED_LOOKUPS_SHARE = 4

Progress = Callable[[str], None]

_OWN: Final = "kvorum"


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchPlan:
    """What to measure.

    Attributes:
        cells: the put and get workloads.
        lookups: the client counts at which to measure lookups.
        rounds: measured rounds, after one warm-up round.
        quick: whether to make a quarter of the calls.
        load: the constant background load.
    """

    cells: Sequence[Cell]
    lookups: Sequence[int]
    rounds: int
    quick: bool = False
    load: Load = Load.NONE


def measure(
    subjects: list[Subject],
    plan: BenchPlan,
    progress: Callable[[str], None],
    failed: Callable[[Subject, SubjectError], None],
) -> Samples:
    """Run the plan. A subject that fails is passed to `failed` and removed from `subjects`."""
    samples = Samples()
    for number in range(plan.rounds + 1):
        for step in _steps(plan):
            turn = number % max(len(subjects), 1)
            for subject in [*subjects[turn:], *subjects[:turn]]:
                try:
                    step(subject, number, samples)
                except SubjectError as error:
                    failed(subject, error)
                    subjects.remove(subject)
                    samples.drop(subject.system, subject.path)
        if not number:
            samples.clear()
        progress(f"round {number} of {plan.rounds}")
    return samples


def _steps(plan: BenchPlan) -> list[Callable[[Subject, int, Samples], None]]:
    lookups = LOOKUPS // _LOADED_LOOKUPS_SHARE if plan.quick else LOOKUPS
    steps: list[Callable[[Subject, int, Samples], None]] = [
        lambda subject, number, samples, cell=cell: _transfer(  # type: ignore[misc]
            subject, cell, number, samples, plan.load
        )
        for cell in plan.cells
    ]
    for clients in plan.lookups:
        cell = replace(PROBE, clients=clients, quick=plan.quick)
        steps.append(
            lambda subject, number, samples, cell=cell: _lookup(  # type: ignore[misc]
                subject, cell, lookups, number, samples, plan.load
            )
        )
    if plan.lookups and plan.load is Load.NONE:
        steps.append(
            lambda subject, number, samples: _lookup_beside_bulk(
                subject, plan.quick, lookups // _LOADED_LOOKUPS_SHARE, number, samples
            )
        )
    return steps


def _key(subject: Subject, op: Op, cell: Cell, load: Load) -> RowKey:
    return RowKey(
        subject.system,
        subject.path,
        op,
        cell.size_bytes,
        cell.count,
        cell.clients,
        cell.crc,
        load,
    )


def _transfer(subject: Subject, cell: Cell, number: int, samples: Samples, load: Load) -> None:
    """Put every slot, get every slot, and compare some of them with what was put."""
    if not subject.supports(crc=cell.crc):
        return
    clients = cell.clients
    subject.call(clients, "open", cell=cell.to_json(), turn=number)
    if subject.puts:
        answers, cpu = subject.timed(clients, "put")
        samples.add(_key(subject, Op.PUT, cell, load), sample_of(answers, cell.call_bytes, cpu))
    else:
        subject.call(clients, "put")
    subject.call(clients, "locate")
    answers, cpu = subject.timed(clients, "get")
    samples.add(_key(subject, Op.GET, cell, load), sample_of(answers, cell.call_bytes, cpu))
    subject.call(clients, "check", slots=1 if number else cell.calls)


def _lookup(
    subject: Subject, cell: Cell, times: int, number: int, samples: Samples, load: Load
) -> None:
    subject.call(cell.clients, "open", cell=cell.to_json(), turn=number)
    subject.call(cell.clients, "put")
    answers, cpu = subject.timed(cell.clients, "lookup", times=times)
    samples.add(_key(subject, Op.LOOKUP, cell, load), sample_of(answers, 0, cpu))


def _lookup_beside_bulk(
    subject: Subject, quick: bool, times: int, number: int, samples: Samples
) -> None:
    """Look up while another client reads large blocks as fast as it can."""
    prober, loading = subject.workers[:2]
    cell = replace(PROBE, quick=quick)
    prober.call("open", cell=cell.to_json(), turn=number)
    prober.call("put")
    loading.call("open", cell=replace(SATURATION, quick=quick).to_json(), turn=number)
    loading.call("put")
    loading.call("locate")
    loading.send("load", kind="bulk")
    try:
        answer = prober.call("lookup", times=times)
    finally:  # always stop the load
        loading.send("stop_load")
        done = loading.receive()
        loading.receive()
    if not done:
        raise SubjectError("the bulk load moved nothing")
    samples.add(_key(subject, Op.LOOKUP, cell, Load.BULK), sample_of([answer], 0))


@dataclass(frozen=True, slots=True)
class Skipped:
    """A system and transport that was not measured, and why."""

    system: str
    path: str
    reason: str


@dataclass(slots=True)
class BenchResult:
    """The result of a run.

    Attributes:
        rows: medians.
        subjects: names of the measured subjects, in table order.
        skipped: requested subjects that were not measured.
        absent: systems that are not installed or did not start.
        failed: skipped Kvorum transports that failed during the run.
        machine: a description of the host.
    """

    rows: list[ResultRow] = field(default_factory=list)
    subjects: list[str] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    failed: list[Skipped] = field(default_factory=list)
    machine: dict[str, Any] = field(default_factory=dict)


@contextlib.contextmanager
def _stoppable() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that no server is left running."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


class Benchmark:
    """Runs the given systems over the given transports (`paths`; empty for all).

    With `is_separated`, clients and servers are pinned to different cores.
    """

    def __init__(
        self,
        systems: Sequence[str],
        paths: Sequence[str],
        progress: Progress,
        *,
        is_separated: bool = True,
    ) -> None:
        self._systems = [name for name in START if name in systems]
        self._paths = paths
        self._is_separated = is_separated
        self._progress = progress
        self._run = BenchResult()

    def run(self, plan: BenchPlan) -> BenchResult:
        """Start everything, measure, and stop it.

        Raises:
            CommandError: a system returned wrong bytes.
        """
        sweep()
        scratch = ScratchDirectory()
        try:
            with _stoppable(), contextlib.ExitStack() as stack:
                subjects, servers = self._started(stack, scratch.path)
                clients = [worker.pid for subject in subjects for worker in subject.workers]
                with self._loaded(plan.load, servers, scratch.path) as loading:
                    self._place(clients, servers, loading)
                    samples = measure(subjects, plan, self._progress, self._failed)
                self._run.rows = samples.rows()
                self._run.subjects = [subject.name for subject in subjects]
        finally:
            scratch.remove()
        return self._run

    def _started(
        self, stack: contextlib.ExitStack, scratch: Path
    ) -> tuple[list[Subject], dict[str, Server]]:
        source = scratch / "source"
        source.write_bytes(np.random.default_rng(1).bytes(SOURCE_BYTES))
        subjects: list[Subject] = []
        servers: dict[str, Server] = {}
        for system in self._systems:
            paths = [path for path in PATHS[system] if not self._paths or path in self._paths]
            if not paths:
                continue
            self._progress(f"starting {system}")
            try:
                servers[system] = stack.enter_context(START[system](scratch))
            except SkippedError as error:
                self._run.absent.append(system)
                self._run.skipped += [Skipped(system, path, str(error)) for path in paths]
                continue
            for path in paths:
                try:
                    subjects.append(
                        stack.enter_context(
                            start_workers(system, path, servers[system], source, scratch)
                        )
                    )
                except SubjectError as error:
                    self._run.skipped.append(Skipped(system, path, str(error)))
        return subjects, servers

    @contextlib.contextmanager
    def _loaded(
        self, load: Load, servers: dict[str, Server], scratch: Path
    ) -> Iterator[WorkerProcess | None]:
        """Load Kvorum's control plane from a separate process, if requested."""
        if load is not Load.CONTROL or _OWN not in servers:
            yield None
            return
        with start_workers(_OWN, "grpc", servers[_OWN], scratch / "source", scratch) as subject:
            (worker, *_) = subject.workers
            worker.send("load", kind="control")
            yield worker
            worker.send("stop_load")
            self._run.machine["control_calls"] = 2 * worker.receive()
            worker.receive()

    def _place(
        self, clients: Sequence[int], servers: dict[str, Server], loading: WorkerProcess | None
    ) -> None:
        """Pin clients and servers to cores; the control load runs on the servers' cores."""
        pids = [pid for server in servers.values() for pid in server.pids]
        if loading is not None:
            pids.append(loading.pid)
        self._run.machine |= {
            "cores": os.cpu_count(),
            "clients_have_their_own": self._is_separated and separate(clients, pids),
            "platform": platform.platform(),
            "python": platform.python_version(),
        }

    def _failed(self, subject: Subject, error: SubjectError) -> None:
        """Skip a failed subject, unless it returned wrong bytes."""
        if error.is_wrong:
            raise CommandError(f"{subject.name}: {error}") from error
        self._run.skipped.append(Skipped(subject.system, subject.path, str(error)))
        if subject.system == _OWN:
            self._run.failed.append(self._run.skipped[-1])
