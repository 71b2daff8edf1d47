"""Runs a cluster on this machine, with one process per member.

`LocalCluster` writes a cluster file with new secrets, starts the nodes and can kill or pause them.
It leaves no process behind: nodes exit by themselves if their parent dies.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import logging
import os
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from kvorum.core import limits
from kvorum.core.config.setting_scopes import NODE_SCOPES
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.keys import SECRET_BYTES
from kvorum.core.validation import check_range
from kvorum.node.config import UNIX_PATH_BYTES_MAX
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.placement.slots import SlotMap
from kvorum.placement.tenancy import Tenant
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.files import atomic_write
from kvorum.tools.errors import file_errors
from kvorum.tools.install.node_settings import CLUSTER_FILE, HOST_TOKEN_FILE
from kvorum.tools.local import trial_files
from kvorum.tools.local.node_process import NodeProcess, never, wait_all_ready
from kvorum.tools.local.ports import LOOPBACK, free_ports, taken_ports
from kvorum.tools.local.scratch_directory import temporary_directory
from kvorum.tools.local.trial_files import STATE

PROCESSES_MAX: Final = 64
MEMORY_BYTES_DEFAULT: Final = 512 << 20
START_S_DEFAULT: Final = 60.0
DRAIN_S_DEFAULT: Final = 10.0

__all__ = ["LocalCluster", "LocalSettings"]

_LOG: Final = logging.getLogger(__name__)

LOG_BYTES_MAX: Final = 4 << 20
_PORT_DRAWS_MAX: Final = 3
_DISK_BYTES_MIN: Final = 4 << 20
_SMALL_ARENA_BYTES: Final = 512 << 20
_SOCKET_NAME_BYTES: Final = 56
"""Upper bound on the length of a node's socket file name; see `NodeConfig`."""

_END_S: Final = 5.0
"""Time for a node to exit, in addition to its drain."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalSettings:
    """Settings of a local cluster.

    Attributes:
        zones: the number of zones, named a, b, c and so on; 1 to 16.
        shards: members per zone; zones times shards is at most 64.
        spare_shards: how many of the last shards start without slots.
        memory_bytes: each node's arena size.
        port: the first node's port; the others are consecutive. 0 picks free ports.
        directory: holds the cluster file, logs and state; None for a temporary one. A start
            replaces those of an earlier local cluster, and refuses to replace anything else.
        cluster_file: its path; None for `cluster.toml` in the directory.
        start_s: time for all nodes to become ready.
        drain_s: time for nodes to flush their replication queues at shutdown; 5 s later they are
            killed.
        tenants: each tenant's bearer token by name; empty for the open tenant "default".
        node_flags: more flags for `kvorum node`, by name without the leading dashes.
        wrap: maps a member's name and command to the command that is run instead.
        resp: whether every member serves Redis clients; see `LocalCluster.resp_endpoints`.
        resp_port: the first member's RESP port; the others are consecutive. 0 picks free ports, as
            do members that are added later.
        disk_bytes: size of each member's cold tier, which lies beside its state; 0 for none.
        hosts: the number of host nodes. With any, only they have `memory_bytes` and `disk_bytes`,
            and each member has an arena of at most 512 MiB, half of it for pins.

    Raises:
        InvalidArgumentError: a number is out of range.
    """

    zones: int = 3
    shards: int = 1
    spare_shards: int = 0
    memory_bytes: int = MEMORY_BYTES_DEFAULT
    port: int = 0
    directory: Path | None = None
    cluster_file: Path | None = None
    start_s: float = START_S_DEFAULT
    drain_s: float = DRAIN_S_DEFAULT
    tenants: Mapping[str, str] = field(default_factory=dict, repr=False)
    node_flags: Mapping[str, str] = field(default_factory=dict)
    wrap: Callable[[str, list[str]], list[str]] | None = None
    resp: bool = False
    resp_port: int = 0
    disk_bytes: int = 0
    hosts: int = 0

    def __post_init__(self) -> None:
        check_range(self.zones, 1, limits.ZONES_MAX, "zones")
        check_range(self.shards, 1, PROCESSES_MAX // self.zones, "shards")
        check_range(self.spare_shards, 0, self.shards - 1, "spare_shards")
        check_range(self.hosts, 0, PROCESSES_MAX - self.zones * self.shards, "hosts")
        if self.disk_bytes:
            check_range(self.disk_bytes, _DISK_BYTES_MIN, 1 << 60, "disk", "bytes")
        for name in ("port", "resp_port"):
            if port := getattr(self, name):
                check_range(port, 1024, 65_536 - self.zones * self.shards, name)


def write_private(path: Path, text: str) -> None:
    """Replace `path` atomically with a file that only its owner can read.

    Raises:
        FileError: it cannot be written.
    """
    with file_errors("write", "FILE", path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path, 0o600, is_shared=True) as file:
            file.write(text.encode())


class LocalCluster:
    """A cluster of local processes, as a context manager.

    Args:
        settings: its shape.

    Example:
        >>> with LocalCluster(LocalSettings(zones=3)) as cluster:  # doctest: +SKIP
        ...     client = Client(cluster.endpoints, namespace="n", fingerprint=fingerprint)
    """

    def __init__(self, settings: LocalSettings | None = None) -> None:
        self.settings = settings or LocalSettings()
        self._map: ClusterMap | None = None
        self._processes: dict[str, NodeProcess] = {}
        self._edges: list[str] = []
        self._hosts: dict[str, Member] = {}
        self._resp_ports: dict[str, int] = {}
        self._cluster_file: Path | None = None
        self._directory: Path | None = None
        self._held = contextlib.ExitStack()  # the locks, and the temporary directory

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.stop()

    @property
    def members(self) -> tuple[Member, ...]:
        """All members, zone by zone and then those added later; none before the start."""
        return () if self._map is None else self._map.members

    @property
    def edges(self) -> tuple[str, ...]:
        """The names of the edge nodes that were added and not removed."""
        return tuple(self._edges)

    @property
    def hosts(self) -> tuple[Member, ...]:
        """The host nodes. A client selects one by its name, with the setting `host`."""
        return tuple(self._hosts.values())

    @property
    def endpoints(self) -> tuple[str, ...]:
        """host:port of every member."""
        return tuple(member.address for member in self.members)

    @property
    def resp_endpoints(self) -> tuple[str, ...]:
        """host:port of every member's RESP port; none unless the setting `resp` is on."""
        members = self.members if self.settings.resp else ()
        return tuple(f"{LOOPBACK}:{self._resp_ports[member.name]}" for member in members)

    @property
    def cluster_file(self) -> Path:
        """The cluster file that all members loaded.

        Raises:
            UnavailableError: the cluster was not started.
        """
        if self._cluster_file is None:
            raise UnavailableError("the cluster is not running")
        return self._cluster_file

    @property
    def directory(self) -> Path:
        """The directory of the logs and the state.

        Raises:
            UnavailableError: the cluster was not started.
        """
        if self._directory is None:
            raise UnavailableError("the cluster is not running")
        return self._directory

    def process(self, name: str) -> NodeProcess:
        """Return the process of the member, edge or host node `name`.

        Raises:
            InvalidArgumentError: there is no such member.
        """
        try:
            return self._processes[name]
        except KeyError:
            raise InvalidArgumentError(
                f"unknown member {name!r}", field="name", limit=", ".join(self._processes)
            ) from None

    def start(self, cancelled: Callable[[], bool] = never) -> None:
        """Start every member and wait until both tiers work; on failure, stop them all.

        Raises:
            InvalidArgumentError: a node rejected its settings.
            FileError: it would replace a file that no stopped local cluster has left.
            UnavailableError: already started, a port is in use, or a node exited.
            DeadlineError: a node was not ready in time.
            CancelledError: `cancelled` returned True.
        """
        if self._processes:
            raise UnavailableError("the cluster is already running")
        try:
            self._start(cancelled)
        except BaseException:
            self.stop()
            raise

    def _start(self, cancelled: Callable[[], bool]) -> None:
        settings = self.settings
        directory = settings.directory or self._held.enter_context(temporary_directory())
        self._directory = directory
        cluster_file = settings.cluster_file or directory / CLUSTER_FILE
        with file_errors("use"):
            trial_files.check_cluster_file(cluster_file)
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._held.enter_context(trial_files.locked(directory, "directory"))
            trial_files.check_directory(directory)
        self._cluster_file = cluster_file.absolute()
        deadline = time.monotonic() + settings.start_s
        for draw in range(1, _PORT_DRAWS_MAX + 1):
            ports = self._ports(settings.port, "port")
            with file_errors("use"):
                self._write_files(directory, ports)
            if settings.resp:
                resp_ports = self._ports(settings.resp_port, "resp_port")
                names = [member.name for member in self.members]
                self._resp_ports = dict(zip(names, resp_ports, strict=True))
                ports += resp_ports
            try:
                self._launch(deadline, cancelled)
            except UnavailableError:
                # Another program may have taken a port since it was probed.
                self._end_processes()
                if settings.port or draw == _PORT_DRAWS_MAX or not taken_ports(ports):
                    raise
                _LOG.info("ports are in use, retrying with others: attempt=%d", draw)
            else:
                return

    def _ports(self, first: int, setting: str) -> list[int]:
        count = self.settings.zones * self.settings.shards
        if not first:
            return free_ports(count)
        ports = [first + index for index in range(count)]
        taken = taken_ports(ports)
        if taken:
            raise UnavailableError(
                "already in use: " + ", ".join(f"{LOOPBACK}:{port}" for port in taken),
                field=setting,
                limit=f"{count} consecutive free ports, or 0 to pick free ones",
            )
        return ports

    def _write_files(self, directory: Path, ports: Sequence[int]) -> None:
        """Replace an earlier cluster's state and secrets by those of a new one on `ports`."""
        file = ClusterFile.local(
            self.settings.zones,
            self.settings.shards,
            ports,
            key_secret=secrets.token_bytes(SECRET_BYTES),
            peer_token=secrets.token_urlsafe(32),
            admin_token=secrets.token_urlsafe(32),
        )
        tenants = tuple(
            Tenant(name, hashlib.sha256(token.encode()).hexdigest())
            for name, token in self.settings.tenants.items()
        )
        slots = SlotMap.even(self.settings.shards - self.settings.spare_shards)
        file = replace(file, tenants=tenants, map=replace(file.map, slots=slots))
        self._map = file.map
        trial_files.remove_state(directory)
        write_private(self.cluster_file, trial_files.marked(file.render()))
        self._held.enter_context(trial_files.locked(self.cluster_file, "cluster_file"))
        (directory / STATE).mkdir(mode=0o700, exist_ok=True)
        for name in (trial_files.MARKER, HOST_TOKEN_FILE):
            write_private(directory / name, f"{initial_host_token(file)}\n")

    def _launch(self, deadline: float, cancelled: Callable[[], bool]) -> None:
        for member in self.members:
            self._spawn(member, announce=False, await_readiness=True)
        self._wait_ready(self.members, deadline, cancelled)
        for port in free_ports(self.settings.hosts):
            self._spawn(self._new_host(port), announce=True, await_readiness=False)
        self._wait_ready(self.hosts, time.monotonic() + self.settings.start_s, cancelled)

    def _new_host(self, port: int, zone: str = "") -> Member:
        number = next(n for n in itertools.count() if f"host-{n}" not in self._hosts)
        host = Member(f"host-{number}", zone or self.members[0].zone, 0, f"{LOOPBACK}:{port}")
        self._hosts[host.name] = host
        return host

    def _wait_ready(
        self, members: Sequence[Member], deadline: float, cancelled: Callable[[], bool] = never
    ) -> None:
        wait_all_ready([self._processes[member.name] for member in members], deadline, cancelled)

    def _start_one(self, member: Member) -> None:
        """Start a node that the cluster file need not list, and wait until it serves."""
        self._spawn(member, announce=True, await_readiness=False)
        self._wait_ready([member], time.monotonic() + self.settings.start_s)

    def _spawn(self, member: Member, *, announce: bool, await_readiness: bool) -> None:
        """Start a member's process. With `announce`, the cluster file need not list it."""
        seat = {"zone": member.zone, "shard": str(member.shard), "address": member.address}
        command = self._command(member, self.directory, seat if announce else {})
        process = NodeProcess(member.name, command, self.directory / f"{member.name}.log")
        self._processes[member.name] = process
        process.start(await_readiness=await_readiness)

    def _command(self, member: Member, directory: Path, seat: Mapping[str, str]) -> list[str]:
        state = directory / STATE / member.name
        disk = {"cold-dir": str(state / "cold"), "cold-max": str(self.settings.disk_bytes)}
        kind = "host" if member.name in self._hosts else "node"
        memory_bytes = self.settings.memory_bytes
        if self.settings.hosts and kind != "host":
            memory_bytes = min(memory_bytes, _SMALL_ARENA_BYTES)
            disk.clear()
        access = {"cluster": str(self._cluster_file)}
        if kind == "host" or member.name in self._edges:
            seeds = ",".join(one.address for one in self.members if not one.shard)
            access = {"join": seeds, "host-token-file": str(directory.absolute() / HOST_TOKEN_FILE)}
        flags = {
            **access,
            "name": member.name,
            "memory": str(memory_bytes),
            "drain-s": str(self.settings.drain_s),
            "parent-pid": str(os.getpid()),
            "log-bytes-max": str(LOG_BYTES_MAX),
            "state-dir": str(state),
            **(disk if self.settings.disk_bytes else {}),
            **seat,
            **_socket_flags(directory),
            **self.settings.node_flags,
        }
        if member.name in self._edges:
            kind = "edge"
        elif self.settings.resp and kind == "node":
            if member.name not in self._resp_ports:
                (self._resp_ports[member.name],) = free_ports(1)
            flags["resp-port"] = str(self._resp_ports[member.name])
        if kind != "node":
            flags = {name: value for name, value in flags.items() if _applies(name, kind)}
        command = [sys.executable, "-m", "kvorum.cli.main", kind]
        command += [f"--{name}={value}" for name, value in flags.items()]
        wrap = self.settings.wrap
        return command if wrap is None else wrap(member.name, command)

    def add_shard(self) -> int:
        """Start a new shard without slots, wait until it is ready, and return its number.

        Raises:
            UnavailableError: the cluster is not running, or a node exited.
            DeadlineError: a node was not ready in time.
        """
        shard = 1 + max(self._running()[1].shards)
        self._wait_ready(self.start_shard(shard), time.monotonic() + self.settings.start_s)
        return shard

    def start_shard(self, shard: int) -> list[Member]:
        """Start the members of a new shard with empty state, without waiting for them.

        Raises:
            InvalidArgumentError: there would be too many processes.
            UnavailableError: the cluster is not running, or a process cannot be started.
        """
        directory, cluster_map = self._running()
        zones = cluster_map.zones
        check_range(len(cluster_map.shards) + 1, 1, PROCESSES_MAX // len(zones), "shards")
        added = [
            Member(f"kvorum-{zone}-{shard}", zone, shard, f"{LOOPBACK}:{port}")
            for zone, port in zip(zones, free_ports(len(zones)), strict=True)
        ]
        self._map = replace(cluster_map, members=(*cluster_map.members, *added))
        for member in added:
            shutil.rmtree(directory / STATE / member.name, ignore_errors=True)
            self._spawn(member, announce=True, await_readiness=True)
        return added

    def forget_shard(self, shard: int) -> None:
        """Stop the members of a shard that has been retired, and drop them from `members`."""
        _, cluster_map = self._running()
        gone = cluster_map.shard_members(shard)
        kept = tuple(member for member in self.members if member not in gone)
        # The slots are those of the cluster file, which may have given some to this shard.
        self._map = replace(cluster_map, members=kept, slots=SlotMap.even(1))
        _end([self._processes.pop(member.name) for member in gone], self.settings.drain_s)

    def add_edge(self) -> str:
        """Start an edge node, wait until it is ready, and return its name.

        Raises:
            InvalidArgumentError: there would be too many processes.
            UnavailableError: the cluster is not running, or the edge exited.
            DeadlineError: it was not ready in time.
        """
        zones = self._running()[1].zones
        check_range(len(self._edges) + 1, 1, PROCESSES_MAX - len(self.members), "edges")
        number = next(n for n in itertools.count() if f"kvorum-edge-{n}" not in self._edges)
        name, address = f"kvorum-edge-{number}", f"{LOOPBACK}:{free_ports(1)[0]}"
        self._edges.append(name)
        try:
            self._start_one(Member(name, zones[number % len(zones)], 0, address))
        except BaseException:
            self.remove_edge(name)
            raise
        return name

    def remove_edge(self, name: str) -> None:
        """Stop an edge node, which deregisters itself.

        Raises:
            InvalidArgumentError: there is no such edge.
        """
        if name not in self._edges:
            raise InvalidArgumentError(
                f"unknown edge {name!r}", field="name", limit=", ".join(self._edges)
            )
        self._edges.remove(name)
        if (process := self._processes.pop(name, None)) is not None:
            _end([process], self.settings.drain_s)

    def add_host(self, zone: str = "") -> str:
        """Start a host node, wait until it is ready, and return its name; raises as `add_edge`."""
        self._running()
        check_range(len(self._hosts) + 1, 1, PROCESSES_MAX - len(self.members), "hosts")
        host = self._new_host(free_ports(1)[0], zone)
        try:
            self._start_one(host)
        except BaseException:
            self.remove_host(host.name)
            raise
        return host.name

    def remove_host(self, name: str) -> None:
        """Stop a host node and delete its disk.

        Raises:
            InvalidArgumentError: there is no such host.
        """
        if self._hosts.pop(name, None) is None:
            raise InvalidArgumentError(
                f"unknown host {name!r}", field="name", limit=", ".join(self._hosts)
            )
        if (process := self._processes.pop(name, None)) is not None:
            _end([process], self.settings.drain_s)
        shutil.rmtree(self.directory / STATE / name, ignore_errors=True)

    def move(self, name: str, address: str | None = None) -> None:
        """Stop a member and start it at `address`, by default on another free port.

        Raises:
            UnavailableError: it exited.
            DeadlineError: it was not ready in time.
        """
        _, cluster_map = self._running()
        _end([self.process(name)], self.settings.drain_s)
        address = address or f"{LOOPBACK}:{free_ports(1)[0]}"
        moved = replace(cluster_map.member(name), address=address)
        members = tuple(moved if one.name == name else one for one in self.members)
        self._map = replace(cluster_map, members=members)
        self._start_one(moved)

    def _running(self) -> tuple[Path, ClusterMap]:
        if self._directory is None or self._map is None or not self._processes:
            raise UnavailableError("the cluster is not running")
        return self._directory, self._map

    def kill(self, name: str) -> None:
        """Kill a member with SIGKILL."""
        self.process(name).kill()

    def pause(self, name: str) -> None:
        """Pause a member with SIGSTOP, leaving its connections open."""
        self.process(name).pause()

    def resume(self, name: str) -> None:
        """Resume a paused member."""
        self.process(name).resume()

    def kill_zone(self, zone: str) -> tuple[str, ...]:
        """Kill every member of `zone` and return their names.

        Raises:
            InvalidArgumentError: the zone is unknown.
        """
        names = tuple(member.name for member in self.members if member.zone == zone)
        if not names:
            zones = sorted({member.zone for member in self.members})
            raise InvalidArgumentError(
                f"unknown zone {zone!r}", field="zone", limit=", ".join(zones)
            )
        for name in names:
            self.kill(name)
        return names

    def shut_down(self, names: Iterable[str]) -> None:
        """Stop members with SIGTERM, all at once; `restart` starts one again."""
        _end([self.process(name) for name in names], self.settings.drain_s)

    def restart(self, name: str) -> None:
        """Stop a member if it runs, start it again, and wait until it serves.

        It does not wait for readiness, which a member cannot reach while its peers are down.

        Raises:
            UnavailableError: it exited.
            DeadlineError: it was not ready in time.
        """
        process = self.process(name)
        _end([process], self.settings.drain_s)
        process.start()
        process.wait_ready(time.monotonic() + self.settings.start_s)

    def stop(self, hurried: Callable[[], bool] = never) -> None:
        """Stop every member and remove the temporary directory. Idempotent.

        Nodes that are still draining are killed once `hurried` returns True.
        """
        self._end_processes(hurried)
        self._held.close()

    def _end_processes(self, hurried: Callable[[], bool] = never) -> None:
        _end(list(self._processes.values()), self.settings.drain_s, hurried)
        self._processes.clear()
        self._edges.clear()
        self._hosts.clear()


def _applies(flag: str, role: str) -> bool:
    scope = NODE_SCOPES.get(flag.replace("-", "_"))
    return scope is None or role in scope.roles


def _socket_flags(directory: Path) -> dict[str, str]:
    """Put the nodes' sockets in `directory`, because a killed node cannot remove its own.

    If the path would be too long for a socket, the node chooses the location.
    """
    folder = str(directory.absolute())
    if len(os.fsencode(folder)) > UNIX_PATH_BYTES_MAX - _SOCKET_NAME_BYTES:
        return {}
    return {"unix-dir": folder}


def _end(
    processes: Sequence[NodeProcess], drain_s: float, hurried: Callable[[], bool] = never
) -> None:
    """Send SIGTERM to all, wait `drain_s` seconds, and kill the rest."""
    try:
        for process in processes:
            process.terminate()
        deadline = time.monotonic() + drain_s + _END_S
        for process in processes:
            process.wait(deadline, hurried)
    finally:
        for process in processes:
            process.kill()
