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

from kvorum.core.errors import KvorumError, install_hint
from kvorum.tools.bench.installation import CURRENT, Installation
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import LOOPBACK, free_ports
from kvorum.tools.processes import wait_or_kill

START_S: Final = 30.0
_POLL_S: Final = 0.05
_END_S: Final = 10.0
_TAIL_BYTES: Final = 400

_MEMCACHED_MIB: Final = 4_096
"""Allocated on demand. memcached keeps separate memory for each block size."""

TLS: Final = "tls"
_KVORUM_PATHS: Final = ("grpc", "tcp", TLS, "unix", "shm_copy", "shm_view")
PATHS: Final[dict[str, tuple[str, ...]]] = {
    "kvorum": _KVORUM_PATHS,
    "kvorum_tensor": tuple(path for path in _KVORUM_PATHS if path != "shm_view"),
    "baseline": _KVORUM_PATHS,
    "socket": ("tcp", TLS, "unix"),
    "redis": ("tcp", TLS),
    "memcached": ("tcp", TLS),
    "mooncake": ("tcp",),
    "memcpy": ("memory",),
}
"""The transports of each system."""
REPLICATED: Final = ("kvorum", "kvorum_tensor", "baseline", "redis", "mooncake")
"""The systems that can keep several copies."""


class SkippedError(Exception):
    """A system cannot be measured here; the message says why."""


@dataclass(frozen=True, slots=True)
class Server:
    """A running system: its processes, and the connection details for clients."""

    pids: tuple[int, ...]
    target: Mapping[str, Any] = field(default_factory=dict)
    installation: Installation = CURRENT


@dataclass(frozen=True, slots=True)
class Setup:
    """How to start a system.

    Attributes:
        scratch: an empty directory.
        memory_bytes: the size of a preallocated store.
        tls: the files `ca`, `cert` and `key` for mutual TLS; empty for none.
        baseline: the installation of the system "baseline".
        copies: the number of servers that hold each block; see `REPLICATED`.
    """

    scratch: Path
    memory_bytes: int
    tls: Mapping[str, str] = field(default_factory=dict)
    baseline: Installation = CURRENT
    copies: int = 1

    def target(self, **address: object) -> dict[str, Any]:
        """Return a `Server.target`."""
        address["copies"] = self.copies
        return {**address, "tls": dict(self.tls)} if self.tls else address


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
        wait_or_kill(running, _END_S)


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
def memcpy(setup: Setup) -> Iterator[Server]:  # noqa: ARG001  # common signature
    """Start nothing."""
    yield Server(())


@contextlib.contextmanager
def raw_socket(setup: Setup) -> Iterator[Server]:
    """Start the raw socket server."""
    path, ready = setup.scratch / "socket", setup.scratch / "socket.ready"
    command = [sys.executable, "-m", "kvorum.tools.bench.servers.raw_socket", str(path), str(ready)]
    command += [setup.tls[name] for name in ("ca", "cert", "key") if setup.tls]
    with process("socket", command, setup.scratch) as running:
        wait_for_text("socket", running, ready, "\n")
        yield Server((running.pid,), setup.target(port=int(ready.read_text()), unix=str(path)))


@contextlib.contextmanager
def kvorum(setup: Setup, installation: Installation = CURRENT) -> Iterator[Server]:
    """Start a cluster of one node per zone."""
    settings = LocalSettings(
        zones=setup.copies,
        memory_bytes=setup.memory_bytes,
        drain_s=0.0,
        directory=setup.scratch,
        node_flags={f"tls-{name}": path for name, path in setup.tls.items()},
        wrap=installation.node,
    )
    with LocalCluster(settings) as cluster:
        pids = [cluster.process(member.name).pid for member in cluster.members]
        target = setup.target(endpoints=list(cluster.endpoints))
        yield Server(tuple(pid for pid in pids if pid is not None), target, installation)


@contextlib.contextmanager
def baseline(setup: Setup) -> Iterator[Server]:
    """Start a node of the other installation."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(kvorum(setup, setup.baseline))
        except KvorumError as error:
            raise SkippedError(str(error)) from error
        yield server


def redis_flags(port: int, tls: Mapping[str, str]) -> list[str]:
    """Return the flags with which Redis listens on loopback, and takes no snapshots."""
    flags = {"bind": LOOPBACK, "port": str(port), "save": ""}
    if tls:  # it requires client certificates by default
        flags |= {"port": "0", "tls-port": str(port), "tls-replication": "yes"}
        flags |= {"tls-ca-cert-file": tls["ca"], "tls-cert-file": tls["cert"]}
        flags |= {"tls-key-file": tls["key"]}
    return [part for name, value in flags.items() for part in (f"--{name}", value)]


@contextlib.contextmanager
def redis(setup: Setup) -> Iterator[Server]:
    """Start Redis without persistence."""
    program = _program("redis-server", "package redis-server")
    ports, pids = free_ports(setup.copies), list[int]()
    with contextlib.ExitStack() as stack:
        for port in ports:
            name, flags = f"redis-{port}", redis_flags(port, setup.tls)
            # By default, Redis disconnects a replica that is 256 MiB behind.
            flags += ["--client-output-buffer-limit", "replica", "0", "0", "0"]
            flags += ["--repl-diskless-sync-delay", "0"]
            flags += ["--replicaof", LOOPBACK, str(ports[0])] if pids else []
            running = stack.enter_context(process(name, [program, *flags], setup.scratch))
            wait_for_port(name, running, port, setup.scratch)
            pids.append(running.pid)
        yield Server(tuple(pids), setup.target(port=ports[0]))


@contextlib.contextmanager
def memcached(setup: Setup) -> Iterator[Server]:
    """Start memcached with room for values of 16 MiB."""
    program = _program("memcached", "package memcached")
    (port,) = free_ports(1)
    command = [program, "-l", LOOPBACK, "-p", str(port), "-U", "0", "-I", "32m"]
    command += ["-m", str(_MEMCACHED_MIB), *(["-u", "root"] if os.geteuid() == 0 else [])]
    if setup.tls:
        options = "ssl_ca_cert={ca},ssl_chain_cert={cert},ssl_key={key},ssl_verify_mode=2"
        command += ["-Z", "-o", options.format_map(setup.tls)]
    with process("memcached", command, setup.scratch) as running:
        wait_for_port("memcached", running, port, setup.scratch)
        yield Server((running.pid,), setup.target(port=port))


@contextlib.contextmanager
def mooncake(setup: Setup) -> Iterator[Server]:
    """Start a Mooncake master, and for each copy a process that provides memory over TCP."""
    scratch = setup.scratch
    _module("mooncake", "mooncake")
    master = _program("mooncake_master", install_hint("mooncake"))
    port, metrics_port = free_ports(2)
    command = [master, f"--rpc_address={LOOPBACK}", f"--rpc_port={port}"]
    command += [f"--metrics_host={LOOPBACK}", f"--metrics_port={metrics_port}"]
    address = f"{LOOPBACK}:{port}"
    provider = [sys.executable, "-m", "kvorum.tools.bench.servers.mooncake"]
    with process("mooncake_master", command, scratch) as first, contextlib.ExitStack() as stack:
        wait_for_port("mooncake_master", first, port, scratch)
        pids = [first.pid]
        for copy in range(setup.copies):
            ready = scratch / f"mooncake-{copy}.ready"
            command = [*provider, address, str(setup.memory_bytes), str(ready)]
            running = stack.enter_context(process(ready.stem, command, scratch))
            wait_for_text(ready.stem, running, ready, "0\n")
            pids.append(running.pid)
        yield Server(tuple(pids), setup.target(master=address))


START: Final[dict[str, Callable[[Setup], contextlib.AbstractContextManager[Server]]]] = {
    "kvorum": kvorum,
    "kvorum_tensor": kvorum,
    "baseline": baseline,
    "socket": raw_socket,
    "redis": redis,
    "memcached": memcached,
    "mooncake": mooncake,
    "memcpy": memcpy,
}
"""How each system is started; in the order of the table."""
