"""Controls the benchmark's worker processes and pins them to cores.

Without pinning, the scheduler often runs a client and its server on one core, which randomly halves
a subject's throughput. All clients therefore get one core and all servers the others.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvorum.tools.bench.servers.launch import Server
from kvorum.tools.processes import family, wait_or_kill

ANSWER_S: Final = 180.0
WORKERS_MIN: Final = 2
"""One looks up while the other generates load."""
_END_S: Final = 10.0
_START_NS: Final = 1_000_000
"""The time that each worker has to receive a command before all of them start."""
_CPUCLOCK_SCHED: Final = 2
_SCRIPT: Final = Path(__file__).with_name("worker.py")


def separate(client_pids: Iterable[int], server_pids: Iterable[int]) -> bool:
    """Pin clients to the first core and servers to the others; False if that is impossible."""
    if not hasattr(os, "sched_getaffinity"):
        return False
    first, *others = sorted(os.sched_getaffinity(0))
    if not others:
        return False
    for pid in client_pids:
        _place(pid, {first})
    for pid in server_pids:
        for member in family(pid):
            _place(member, set(others))
    return True


def cpu_ns(pids: Iterable[int]) -> int:
    """Return the CPU time of processes and their descendants, including threads that ended."""
    total = 0
    for pid in pids:
        for member in family(pid):
            with contextlib.suppress(OSError):  # it has just ended
                total += time.clock_gettime_ns(_cpu_clock(member))
    return total


def _cpu_clock(pid: int) -> int:
    """Return the result of Linux's `clock_getcpuclockid`, which Python does not expose."""
    return ~pid << 3 | _CPUCLOCK_SCHED


def _place(pid: int, cores: set[int]) -> None:
    """Pin every thread of a process; later threads inherit the affinity."""
    with contextlib.suppress(OSError):  # it, or a thread of it, has just ended
        for task in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setaffinity(int(task.name), cores)


class SubjectError(Exception):
    """A worker's command failed; `is_wrong` means that it read wrong bytes."""

    def __init__(self, message: str, *, is_wrong: bool = False) -> None:
        super().__init__(message)
        self.is_wrong = is_wrong


class WorkerProcess:
    """One worker process."""

    def __init__(self, name: str, scratch: Path, program: Sequence[str]) -> None:
        ours, theirs = socket.socketpair()
        ours.settimeout(ANSWER_S)
        self._commands = ours
        self._answers = ours.makefile("rb")
        command = [*program, str(theirs.fileno())]
        self._log = scratch / f"{name}.log"
        with theirs, self._log.open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603  # ourselves, with our own arguments
                command, pass_fds=[theirs.fileno()], stdout=log, stderr=log, cwd=scratch
            )

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def send(self, do: str, **arguments: Any) -> None:  # noqa: ANN401  # JSON
        """Send a command; `receive` must follow.

        Raises:
            SubjectError: the worker has exited.
        """
        try:
            self._commands.sendall(json.dumps({"do": do, "with": arguments}).encode() + b"\n")
        except OSError as error:
            raise SubjectError(
                f"lost the connection to a worker: {error}; see {self._log}"
            ) from error

    def receive(self) -> Any:  # noqa: ANN401  # JSON
        """Wait for the result of the last command.

        Raises:
            SubjectError: it failed or timed out, or the worker has exited.
        """
        try:
            line = self._answers.readline()
        except TimeoutError as error:
            raise SubjectError(f"a worker did not respond within {ANSWER_S:g} s") from error
        except OSError as error:
            raise SubjectError(
                f"lost the connection to a worker: {error}; see {self._log}"
            ) from error
        if not line:
            raise SubjectError(f"a worker ended with status {self._process.wait(_END_S)}")
        answer = json.loads(line)
        if "error" in answer:
            raise SubjectError(answer["error"], is_wrong=answer["is_wrong"])
        return answer["value"]

    def call(self, do: str, **arguments: Any) -> Any:  # noqa: ANN401  # JSON
        """Send a command and return its result."""
        self.send(do, **arguments)
        return self.receive()

    def close(self) -> None:
        """Close the socket, which makes the process exit."""
        self._answers.close()
        self._commands.close()

    def end(self) -> None:
        """Close the socket and wait for the process, killing it after a timeout."""
        self.close()
        wait_or_kill(self._process, _END_S)


@dataclass(slots=True)
class Subject:
    """One system and transport under test, with its server processes and workers."""

    system: str
    path: str
    server_pids: tuple[int, ...] = ()
    workers: list[WorkerProcess] = field(default_factory=list)

    @property
    def name(self) -> str:
        """Name in the table."""
        return f"{self.system} {self.path}"

    @property
    def puts(self) -> bool:
        """Whether puts are measured; views only read."""
        return self.path != "shm_view"

    @property
    def evicts(self) -> bool:
        """Whether puts are also measured in a full arena."""
        is_kvorum = self.system in ("kvorum", "kvorum_tensor", "baseline")
        return is_kvorum and self.path in (
            "tcp",
            "tls",
        )

    def supports(self, *, crc: bool) -> bool:
        """Return whether this mode exists; Kvorum always verifies reads, except for views."""
        return crc or self.system not in ("kvorum", "baseline") or self.path == "shm_view"

    def timed(self, clients: int, do: str, **arguments: Any) -> tuple[list[Any], int]:  # noqa: ANN401  # JSON
        """Like `call`, and also return the servers' CPU time in nanoseconds."""
        before = cpu_ns(self.server_pids)
        start_ns = time.monotonic_ns() + clients * _START_NS if clients > 1 else 0
        answers = self.call(clients, do, start_ns=start_ns, **arguments)
        return answers, cpu_ns(self.server_pids) - before

    def call(self, clients: int, do: str, **arguments: Any) -> list[Any]:  # noqa: ANN401  # JSON
        """Run a command on the first `clients` workers concurrently and return their results."""
        workers = self.workers[:clients]
        for worker in workers:
            worker.send(do, **arguments)
        return [worker.receive() for worker in workers]


@contextlib.contextmanager
def running_workers(
    subject: Subject, count: int, scratch: Path, program: Sequence[str]
) -> Iterator[Subject]:
    """Give a subject `count` worker processes, and end them afterwards."""
    try:
        for client in range(count):
            name = f"worker-{subject.system}-{subject.path}-{client}"
            subject.workers.append(WorkerProcess(name, scratch, program))
        yield subject
    finally:
        for worker in subject.workers:
            worker.close()
        for worker in subject.workers:
            worker.end()


@contextlib.contextmanager
def start_workers(
    system: str, path: str, server: Server, source: Path, scratch: Path, count: int = WORKERS_MIN
) -> Iterator[Subject]:
    """Start and connect the clients of one subject.

    Raises:
        SubjectError: one does not connect.
    """
    program = server.installation.script(_SCRIPT)
    with running_workers(Subject(system, path, server.pids), count, scratch, program) as subject:
        for client, worker in enumerate(subject.workers):
            worker.send(
                "connect",
                system=system,
                path=path,
                client=client,
                target=dict(server.target),
                source=str(source),
            )
        for worker in subject.workers:
            worker.receive()
        yield subject
