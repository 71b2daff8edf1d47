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
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.installation import CURRENT, Installation
from kvorum.tools.bench.ratios import OWN
from kvorum.tools.bench.results import (
    LOOKUPS,
    MIB,
    PROBE,
    PROMPT_BYTES_MAX,
    SATURATION,
    SOURCE_BYTES,
    TARGET_BYTES,
    Cell,
    Load,
    Op,
    ResultRow,
    RowKey,
    Samples,
    sample_of,
)
from kvorum.tools.bench.servers.launch import PATHS, START, TLS, Server, Setup, SkippedError
from kvorum.tools.bench.worker_pool import (
    WORKERS_MIN,
    Subject,
    SubjectError,
    WorkerProcess,
    separate,
    start_workers,
)
from kvorum.tools.errors import CommandError
from kvorum.tools.local.scratch_directory import temporary_directory
from kvorum.tools.processes import interrupted_by

_LOADED_LOOKUPS_SHARE = 4
_MEMORY_BYTES: Final = 1_024 * MIB

Progress = Callable[[str], None]
_Step = Callable[[Subject, int, Samples], None]
"""Measures one subject in the round of that number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchPlan:
    """What to measure.

    Attributes:
        cells: the put and get workloads.
        lookups: the client counts at which to measure lookups.
        rounds: measured rounds, after one warm-up round.
        quick: whether to make a quarter of the calls.
        load: the constant background load.
        copies: a put ends when this many servers have its blocks.
        evicts: whether to measure the `full_cells` too.
    """

    cells: Sequence[Cell]
    lookups: Sequence[int]
    rounds: int
    quick: bool = False
    load: Load = Load.NONE
    copies: int = 1
    evicts: bool = False

    @property
    def full_cells(self) -> list[Cell]:
        """The cells whose puts are repeated in a full arena: one client, calls of 1 MiB or more."""
        cells = self.cells if self.evicts else ()
        return [cell for cell in cells if cell.clients == 1 and cell.crc and cell.call_bytes >= MIB]

    @property
    def lookup_calls(self) -> int:
        """The lookups of all clients together in one round."""
        return LOOKUPS // _LOADED_LOOKUPS_SHARE if self.quick else LOOKUPS

    @property
    def memory_bytes(self) -> int:
        """The size of each server. Leases keep the blocks of views after they are deleted."""
        return _MEMORY_BYTES * (2 if self.workers > WORKERS_MIN else 1)

    @property
    def workers(self) -> int:
        """The number of client processes that each subject needs."""
        return max(
            (
                WORKERS_MIN if self.lookups else 1,
                *self.lookups,
                *(cell.clients for cell in self.cells),
            )
        )


def measure(
    subjects: list[Subject],
    plan: BenchPlan,
    progress: Callable[[str], None],
    failed: Callable[[Subject, SubjectError], None],
) -> Samples:
    """Run the plan. A subject that fails is passed to `failed` and removed from `subjects`."""
    samples = Samples()

    def take_turns(step: _Step, number: int, among: Sequence[Subject]) -> None:
        turn = number % max(len(among), 1)
        for subject in [*among[turn:], *among[:turn]]:
            try:
                step(subject, number, samples if number else Samples())  # round 0 only warms up
            except SubjectError as error:
                failed(subject, error)
                subjects.remove(subject)
                samples.drop(subject.system, subject.path)

    for number in range(plan.rounds + 1):
        for step in _steps(plan):
            take_turns(step, number, subjects)
        progress(f"round {number} of {plan.rounds}")
    # Last, because the other cells need an arena that evicts nothing.
    for cell in plan.full_cells if any(one.evicts for one in subjects) else ():
        for number in range(plan.rounds + 1):
            step = partial(_put_full, plan, cell)
            take_turns(step, number, [one for one in subjects if one.evicts])
        progress(f"full arena: {cell.label}")
    return samples


def _steps(plan: BenchPlan) -> list[_Step]:
    steps: list[_Step] = [partial(_transfer, plan, cell) for cell in plan.cells]
    steps += [partial(_lookup, plan, clients) for clients in plan.lookups]
    if plan.lookups and plan.load is Load.NONE:
        steps.append(partial(_lookup_beside_bulk, plan))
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


def _transfer(plan: BenchPlan, cell: Cell, subject: Subject, number: int, samples: Samples) -> None:
    """Put every slot, get every slot, and compare some of them with what was put."""
    if not subject.supports(crc=cell.crc):
        return
    clients, load = cell.clients, plan.load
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
    subject.call(clients, "release")


def _put_full(plan: BenchPlan, cell: Cell, subject: Subject, number: int, samples: Samples) -> None:
    """Put new blocks, each of which evicts one of its size. Round 0 fills the arena with those."""
    if not number:
        subject.call(1, "open", cell=cell.to_json(), turn=0)
        for _ in range(plan.memory_bytes // (cell.calls * cell.call_bytes) + 1):
            subject.call(1, "put")
            subject.call(1, "renew")
    answers, cpu = subject.timed(1, "put")
    subject.call(1, "renew")
    sample = sample_of(answers, cell.call_bytes, cpu)
    samples.add(_key(subject, Op.PUT_FULL, cell, plan.load), sample)


def _lookup(plan: BenchPlan, clients: int, subject: Subject, number: int, samples: Samples) -> None:
    cell = replace(PROBE, clients=clients, quick=plan.quick)
    subject.call(clients, "open", cell=cell.to_json(), turn=number)
    subject.call(clients, "put")
    answers, cpu = subject.timed(clients, "lookup", times=plan.lookup_calls // clients)
    samples.add(_key(subject, Op.LOOKUP, cell, plan.load), sample_of(answers, 0, cpu))
    subject.call(clients, "release")


def _lookup_beside_bulk(plan: BenchPlan, subject: Subject, number: int, samples: Samples) -> None:
    """Look up while another client reads large blocks as fast as it can."""
    prober, loading = subject.workers[:2]
    quick, times = plan.quick, plan.lookup_calls // _LOADED_LOOKUPS_SHARE
    cell = replace(PROBE, quick=quick)
    prober.call("open", cell=replace(cell, clients=2).to_json(), turn=number)
    prober.call("put")
    loading.call("open", cell=replace(SATURATION, clients=2, quick=quick).to_json(), turn=number)
    loading.call("put")
    loading.call("locate")
    loading.call("load", kind="bulk")
    try:
        answer = prober.call("lookup", times=times)
    finally:  # always stop the load
        loading.send("stop_load")
        loading.receive()
        loading.receive()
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
        absent: servers that are not installed or did not start, such as "redis" or "redis-tls".
        failed: skipped Kvorum transports that failed during the run.
        machine: a description of the host.
        has_baseline: whether a baseline was requested.
    """

    rows: list[ResultRow] = field(default_factory=list)
    subjects: list[str] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    failed: list[Skipped] = field(default_factory=list)
    machine: dict[str, Any] = field(default_factory=dict)
    has_baseline: bool = False


class Benchmark:
    """Runs the given systems over the given transports (`paths`; empty for all).

    With `is_separated`, clients and servers are pinned to different cores. A `baseline` is
    measured as one more system.
    """

    def __init__(
        self,
        systems: Sequence[str],
        paths: Sequence[str],
        progress: Progress,
        *,
        is_separated: bool = True,
        baseline: Installation | None = None,
    ) -> None:
        wanted = (*systems, "baseline") if baseline else systems
        self._systems = [name for name in START if name in wanted]
        self._baseline = baseline or CURRENT
        self._paths = paths
        self._is_separated = is_separated
        self._progress = progress
        self._run = BenchResult(has_baseline=baseline is not None)

    def run(self, plan: BenchPlan) -> BenchResult:
        """Start everything, measure, and stop it.

        Raises:
            CommandError: a system returned wrong bytes.
        """
        with (
            temporary_directory() as scratch,
            interrupted_by(signal.SIGTERM),
            contextlib.ExitStack() as stack,
        ):
            subjects, servers = self._started(stack, scratch, plan)
            clients = [worker.pid for subject in subjects for worker in subject.workers]
            with self._loaded(plan.load, servers, scratch) as loading:
                self._place(clients, servers, loading)
                samples = measure(subjects, plan, self._progress, self._failed)
            self._run.rows = samples.rows()
            self._run.subjects = [subject.name for subject in subjects]
        return self._run

    def _started(
        self, stack: contextlib.ExitStack, scratch: Path, plan: BenchPlan
    ) -> tuple[list[Subject], dict[str, Server]]:
        source, workers = scratch / "source", plan.workers
        has_prompts = any(cell.call_bytes > TARGET_BYTES for cell in plan.cells)
        source.write_bytes(
            np.random.default_rng(1).bytes(PROMPT_BYTES_MAX if has_prompts else SOURCE_BYTES)
        )
        certificates = Certificates(scratch)
        subjects: list[Subject] = []
        servers: dict[str, Server] = {}
        for name, system, paths in self._instances():
            self._progress(f"starting {name}")
            (scratch / name).mkdir()
            tls = certificates.paths if TLS in paths else {}
            setup = Setup(scratch / name, plan.memory_bytes, tls, self._baseline, plan.copies)
            try:
                server = servers[name] = stack.enter_context(START[system](setup))
            except SkippedError as error:
                self._run.absent.append(name)
                self._run.skipped += [Skipped(system, path, str(error)) for path in paths]
                continue
            for path in paths:
                try:
                    started = start_workers(system, path, server, source, scratch, workers)
                    subjects.append(stack.enter_context(started))
                except SubjectError as error:
                    self._run.skipped.append(Skipped(system, path, str(error)))
        return subjects, servers

    def _instances(self) -> Iterator[tuple[str, str, list[str]]]:
        """Yield the name, system and paths of each server; TLS needs a server of its own."""
        for system in self._systems:
            paths = [path for path in PATHS[system] if not self._paths or path in self._paths]
            if plain := [path for path in paths if path != TLS]:
                yield system, system, plain
            if TLS in paths:
                yield f"{system}-{TLS}", system, [TLS]

    @contextlib.contextmanager
    def _loaded(
        self, load: Load, servers: dict[str, Server], scratch: Path
    ) -> Iterator[list[WorkerProcess]]:
        """Load the control plane of each Kvorum node from a separate process, if requested."""
        names = [name for name in servers if name.partition("-")[0] in (OWN, "baseline")]
        with contextlib.ExitStack() as stack:
            loading: list[WorkerProcess] = []
            for name in names if load is Load.CONTROL else ():
                started = start_workers(
                    OWN, "grpc", servers[name], scratch / "source", scratch / name, 1
                )
                loading += stack.enter_context(started).workers
                loading[-1].call("load", kind="control")
            yield loading
            for worker in loading:
                worker.send("stop_load")
                calls = self._run.machine.get("control_calls", 0)
                self._run.machine["control_calls"] = calls + 2 * worker.receive()
                worker.receive()

    def _place(
        self, clients: Sequence[int], servers: dict[str, Server], loading: list[WorkerProcess]
    ) -> None:
        """Pin clients and servers to cores; the control load runs on the servers' cores."""
        pids = [pid for server in servers.values() for pid in server.pids]
        pids += [worker.pid for worker in loading]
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
        if subject.system == OWN:
            self._run.failed.append(self._run.skipped[-1])
