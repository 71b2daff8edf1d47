"""Starting each system that is measured."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from kvorum.cli.bench.cells import MIB
from kvorum.cli.bench.servers.server import (
    Server,
    SkippedError,
    process,
    wait_for_port,
    wait_for_text,
)
from kvorum.cli.local_cluster import LocalCluster
from kvorum.cli.local_settings import LocalSettings
from kvorum.cli.ports import LOOPBACK, free_ports
from kvorum.core.errors import install_hint

_MEMORY_BYTES: Final = 1_024 * MIB


def _program(name: str, package: str) -> str:
    found = shutil.which(name) or shutil.which(name, path=str(Path(sys.executable).parent))
    if found is None:
        raise SkippedError(f"{name} is not installed ({package})")
    return found


def _module(name: str, extra: str) -> None:
    if importlib.util.find_spec(name) is None:
        raise SkippedError(f"{name} is not installed ({install_hint(extra)})")


@contextlib.contextmanager
def memcpy(scratch: Path) -> Iterator[Server]:  # noqa: ARG001  # as the others
    """Start nothing."""
    yield Server(())


@contextlib.contextmanager
def raw_socket(scratch: Path) -> Iterator[Server]:
    """Start the server of the floor."""
    path = scratch / "socket"
    ready = scratch / "socket.ready"
    command = [sys.executable, "-m", "kvorum.cli.bench.servers.socket_program"]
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
    provider = [sys.executable, "-m", "kvorum.cli.bench.servers.mooncake_program"]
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

PATHS: Final[dict[str, tuple[str, ...]]] = {
    "kvorum": ("grpc", "tcp", "unix", "shm_copy", "shm_view"),
    "socket": ("tcp", "unix"),
    "redis": ("tcp",),
    "memcached": ("tcp",),
    "mooncake": ("tcp",),
    "memcpy": ("memory",),
}
"""The ways to each system."""
