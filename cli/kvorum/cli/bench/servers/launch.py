"""Starts and stops each benchmarked system."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvorum.cli.bench.results import MIB
from kvorum.cli.local.cluster import LocalCluster, LocalSettings
from kvorum.cli.local.ports import LOOPBACK, free_ports
from kvorum.core.errors import install_hint

START_S: Final = 30.0
_POLL_S: Final = 0.05
_END_S: Final = 10.0
_TAIL_BYTES: Final = 400

_MEMORY_BYTES: Final = 1_024 * MIB

PATHS: Final[dict[str, tuple[str, ...]]] = {
    "kvorum": ("grpc", "tcp", "unix", "shm_copy", "shm_view"),
    "socket": ("tcp", "unix"),
    "redis": ("tcp",),
    "memcached": ("tcp",),
    "mooncake": ("tcp",),
    "memcpy": ("memory",),
}
"""The transports of each system."""


class SkippedError(Exception):
    """A system cannot be measured here; the message says why."""


@dataclass(frozen=True, slots=True)
class Server:
    """A running system: its processes, and the connection details for clients."""

    pids: tuple[int, ...]
    target: Mapping[str, Any] = field(default_factory=dict)


@contextlib.contextmanager
def process(name: str, command: Sequence[str], scratch: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program with its output in a log; end it by its pid.

    Raises:
        SkippedError: it cannot be started.
    """
    with (scratch / f"{name}.log").open("wb") as log:
        try:
            running = subprocess.Popen(  # noqa: S603  # found on PATH, with our own arguments
                command, stdout=log, stderr=log, cwd=scratch
            )
        except OSError as error:
            raise SkippedError(f"cannot start {command[0]}: {error}") from error
    try:
        yield running
    finally:
        running.terminate()
        try:
            running.wait(_END_S)
        except subprocess.TimeoutExpired:
            running.kill()
            running.wait()


def wait_for_port(name: str, running: subprocess.Popen[bytes], port: int, scratch: Path) -> None:
    """Wait until a program listens.

    Raises:
        SkippedError: it exited or timed out; includes the end of its log.
    """
    deadline = time.monotonic() + START_S
    while True:
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port), 1.0):
            return
        if running.poll() is not None or time.monotonic() > deadline:
            raise SkippedError(f"{name} is not listening: {tail(scratch / f'{name}.log')}")
        time.sleep(_POLL_S)


def wait_for_text(name: str, running: subprocess.Popen[bytes], path: Path, text: str) -> None:
    """Wait until a program has written `text` to a file.

    Raises:
        SkippedError: it exited or timed out; includes the end of the file.
    """
    deadline = time.monotonic() + START_S
    while not path.exists() or text not in path.read_text(errors="replace"):
        if running.poll() is not None or time.monotonic() > deadline:
            raise SkippedError(f"{name} is not ready: {tail(path)}")
        time.sleep(_POLL_S)


def tail(path: Path) -> str:
    """Return the end of a file as one line."""
    if not path.exists():
        return "no output"
    text = path.read_bytes()[-_TAIL_BYTES:].decode(errors="replace")
    return " | ".join(line for line in text.splitlines() if line.strip()) or "no output"


def _program(name: str, package: str) -> str:
    found = shutil.which(name) or shutil.which(name, path=str(Path(sys.executable).parent))
    if found is None:
        raise SkippedError(f"{name} is not installed ({package})")
    return found


def _module(name: str, extra: str) -> None:
    if importlib.util.find_spec(name) is None:
        raise SkippedError(f"{name} is not installed ({install_hint(extra)})")


@contextlib.contextmanager
def memcpy(scratch: Path) -> Iterator[Server]:  # noqa: ARG001  # common signature
    """Start nothing."""
    yield Server(())


@contextlib.contextmanager
def raw_socket(scratch: Path) -> Iterator[Server]:
    """Start the raw socket server."""
    path = scratch / "socket"
    ready = scratch / "socket.ready"
    command = [sys.executable, "-m", "kvorum.cli.bench.servers.raw_socket"]
    with process("socket", [*command, str(path), str(ready)], scratch) as running:
        wait_for_text("socket", running, ready, "\n")
        yield Server((running.pid,), {"port": int(ready.read_text()), "unix": str(path)})


@contextlib.contextmanager
def kvorum(scratch: Path) -> Iterator[Server]:
    """Start a cluster of one node."""
    directory = scratch / "kvorum"
    settings = LocalSettings(zones=1, memory_bytes=_MEMORY_BYTES, drain_s=1.0, directory=directory)
    with LocalCluster(settings) as cluster:
        pids = [cluster.process(member.name).pid for member in cluster.members]
        yield Server(
            tuple(pid for pid in pids if pid is not None), {"endpoints": list(cluster.endpoints)}
        )


@contextlib.contextmanager
def redis(scratch: Path) -> Iterator[Server]:
    """Start Redis without persistence."""
    program = _program("redis-server", "package redis-server")
    _module("redis", "bench")
    _module("hiredis", "bench")
    (port,) = free_ports(1)
    flags = {"bind": LOOPBACK, "port": port, "dir": scratch, "save": "", "appendonly": "no"}
    command = [program, *(str(part) for name in flags for part in (f"--{name}", flags[name]))]
    with process("redis", command, scratch) as running:
        wait_for_port("redis", running, port, scratch)
        yield Server((running.pid,), {"port": port})


@contextlib.contextmanager
def memcached(scratch: Path) -> Iterator[Server]:
    """Start memcached with room for values of 16 MiB."""
    program = _program("memcached", "package memcached")
    (port,) = free_ports(1)
    command = [program, "-l", LOOPBACK, "-p", str(port), "-U", "0", "-I", "32m"]
    command += ["-m", str(_MEMORY_BYTES // MIB), *(["-u", "root"] if os.geteuid() == 0 else [])]
    with process("memcached", command, scratch) as running:
        wait_for_port("memcached", running, port, scratch)
        yield Server((running.pid,), {"port": port})


@contextlib.contextmanager
def mooncake(scratch: Path) -> Iterator[Server]:
    """Start a Mooncake master, and a process that provides memory over TCP."""
    _module("mooncake", "mooncake")
    master = _program("mooncake_master", install_hint("mooncake"))
    port, metrics_port = free_ports(2)
    command = [master, f"--rpc_address={LOOPBACK}", f"--rpc_port={port}"]
    command += [f"--metrics_host={LOOPBACK}", f"--metrics_port={metrics_port}"]
    address = f"{LOOPBACK}:{port}"
    ready = scratch / "mooncake.ready"
    provider = [sys.executable, "-m", "kvorum.cli.bench.servers.mooncake"]
    with process("mooncake_master", command, scratch) as first:
        wait_for_port("mooncake_master", first, port, scratch)
        provider += [address, str(_MEMORY_BYTES), str(ready)]
        with process("mooncake", provider, scratch) as second:
            wait_for_text("mooncake", second, ready, "0\n")
            yield Server((first.pid, second.pid), {"master": address})


START: Final[dict[str, Callable[[Path], contextlib.AbstractContextManager[Server]]]] = {
    "kvorum": kvorum,
    "socket": raw_socket,
    "redis": redis,
    "memcached": memcached,
    "mooncake": mooncake,
    "memcpy": memcpy,
}
"""How each system is started; in the order of the table."""
