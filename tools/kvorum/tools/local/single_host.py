"""Runs the member and the host node of one GPU host, for `kvorum up --state-dir`.

The directory has the cluster file, and for each node its settings, state and log:

    cluster.toml  host.token  node.toml  node/  node.log  host.toml  host/  host.log
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvorum.client.admin.api import AsyncAdmin
from kvorum.client.config.environment import LOCAL_PORT
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.core.status.disk_status import FLUSH_PROGRESS
from kvorum.core.validation import check_range
from kvorum.node.config import environment_of
from kvorum.node.http.listener import PORT_OFFSET
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.node.tiers.cold.drive_list import DriveList, read_id
from kvorum.node.tiers.cold.ownership import Claim, KnownDrives, foreign_drive, read_owner
from kvorum.node.tiers.cold.segments.recovery import has_segments
from kvorum.placement.credentials import initial_host_token
from kvorum.system.files import atomic_write, reserve
from kvorum.system.local_peers import SOCKET_DIRECTORY
from kvorum.system.memory import memfd
from kvorum.tools.errors import FileError
from kvorum.tools.inputs import read_cluster_file
from kvorum.tools.install import drives
from kvorum.tools.install.inventory import HOST_PORT
from kvorum.tools.install.node_settings import (
    CLUSTER_FILE,
    HOST,
    HOST_TOKEN_FILE,
    MEMBER,
    VLLM_FLAG,
    MachineSettings,
    Resources,
    add_single_host,
)
from kvorum.tools.local import watchdog
from kvorum.tools.local.cluster import LOG_BYTES_MAX
from kvorum.tools.local.node_process import CancelledError, NodeProcess
from kvorum.tools.local.ports import LOOPBACK, free_ports, taken_ports

_PORT_MAX: Final = 65_535
_POLL_S: Final = 0.2
_START_S: Final = 1_800.0
"""A node may wait ten minutes for memory, and then reads the index of its drives."""
_LISTED_S: Final = 30.0
_PROGRESS: Final = re.compile(rf"{FLUSH_PROGRESS}(\d+)")
_LOG_RESERVE_BYTES: Final = 128 << 10
"""Room for what a node logs up to its ready line, which a full disk must not swallow."""
_OWN_FILES: Final = re.compile(r"lost\+found|(node|host)\.toml|\.(cluster|node|host)\.toml\.\w{12}")
"""What a first start may have left if it was killed before it had written the cluster file."""
_RESTART_S_MIN: Final = 1.0
_RESTART_S_MAX: Final = 30.0


class SingleHost:
    """The two nodes of one GPU host. A `port` of None or 0 keeps the stored one, if any.

    So does `allow_users` of None.
    """

    def __init__(
        self,
        directory: Path,
        wanted: Resources,
        *,
        port: int | None,
        drain_s: float | None,
        discard_drives: bool = False,
        allow_users: str | None = None,
    ) -> None:
        if port:
            check_range(port, 1024, _PORT_MAX - (HOST_PORT - LOCAL_PORT), "port")
        self._directory = directory.absolute()
        self._wanted = wanted
        self._port = port
        self._drain_s = drain_s
        self._discard_drives = discard_drives
        self._allow_users = allow_users
        self._memory_logs: dict[str, int] = {}
        self._settings = MachineSettings(self._directory, {})
        self._processes: dict[str, NodeProcess] = {}
        self._http_listen = ""
        self._lock: int | None = None

    def start(self, cancelled: Callable[[], bool]) -> None:
        """Check everything, write the files, and wait until both nodes serve.

        Raises:
            CommandError, KvorumError: the directory, a drive, a port or a size cannot be used.
            CancelledError: `cancelled` returned True.
        """
        try:
            self._prepare(cancelled)
        except OSError as error:
            unusable = unusable_state(error.filename or self._directory, error)
            raise FileError(unusable.message, field="--state-dir", hint=unusable.hint) from error
        for warning in self._settings.warnings:
            _report(f"warning: {warning}")
        for role in (MEMBER, HOST):
            name = self._settings.config(role).name
            process = NodeProcess(name, self._command(role), self._log_path(role))
            self._processes[role] = process
            self._start(role)
            process.wait_ready(time.monotonic() + _START_S, cancelled)
            if role == MEMBER:
                self._wait_listed(cancelled)

    def supervise(self, stopped: Callable[[], bool]) -> None:
        """Restart each node that exits, until a stop is requested."""
        started_s = dict.fromkeys(self._processes, time.monotonic())
        delay_s = dict.fromkeys(self._processes, 0.0)
        due_s: dict[str, float] = {}
        while not stopped():
            now_s = time.monotonic()
            for role, process in self._processes.items():
                if process.running:
                    continue
                if role not in due_s:
                    if now_s - started_s[role] > _RESTART_S_MAX:
                        delay_s[role] = 0.0
                    delay_s[role] = min(max(2 * delay_s[role], _RESTART_S_MIN), _RESTART_S_MAX)
                    due_s[role] = now_s + delay_s[role]
                    _report(
                        f"{process.name} exited with status {process.returncode}, restarting it "
                        f"in {delay_s[role]:g} s{process.tail_text()}"
                    )
                elif now_s >= due_s[role]:
                    del due_s[role]
                    started_s[role] = now_s
                    try:
                        self._start(role)
                    except (OSError, UnavailableError) as error:
                        _report(f"cannot restart {process.name}: {error}")
            time.sleep(_POLL_S)

    def stop(self, hurried: Callable[[], bool]) -> list[str]:
        """Stop the host node, which writes its drives while it has a member, and then that.

        Returns:
            For each node that may have left something unwritten, the reason.
        """
        failures = [self._stop_node(role, hurried) for role in reversed(self._processes)]
        while self._memory_logs:
            os.close(self._memory_logs.popitem()[1])
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
        return list(filter(None, failures))

    def _log_path(self, role: str) -> Path:
        return self._directory / f"{role}.log"

    def _start(self, role: str) -> None:
        """Start a node with a new log, which is in memory if the disk does not take it."""
        process = self._processes[role]
        if role in self._memory_logs:
            os.close(self._memory_logs.pop(role))
        process.log = self._log_path(role)
        try:
            _rotate(process.log)
        except OSError as error:
            descriptor = self._memory_logs[role] = memfd.create("kvorum-log")
            path = Path(f"/proc/{os.getpid()}/fd/{descriptor}")
            _report(f"warning: cannot write {process.log}: {error.strerror}; the log is {path}")
            process.log = path
        process.start(is_supervised=True)

    def _stop_node(self, role: str, hurried: Callable[[], bool]) -> str:
        process, config = self._processes[role], self._settings.config(role)
        if not process.running:
            return ""
        process.terminate()
        deadline_s = time.monotonic() + watchdog.exit_time_s(config)
        progress = _FlushProgress(process)
        while process.running and time.monotonic() < deadline_s and not hurried():
            progress.report()
            process.wait(time.monotonic() + _POLL_S, hurried)
        if process.returncode is None:
            process.kill()
            if hurried() and not config.cold_dirs:
                return ""
            return f"{process.name} was killed before it had confirmed its last writes"
        # A node that is still starting has no handler for the signal.
        if process.returncode in (0, -signal.SIGTERM):
            return ""
        last_line = process.tail().rpartition("\n")[2]
        if last_line.startswith("kvorum: "):
            return last_line.split(": ", 2)[-1]
        return f"{process.name} exited with status {process.returncode}{process.tail_text()}"

    def announcement(self) -> tuple[dict[str, Any], str]:
        """Describe the running nodes and how to use them, as JSON and as text."""
        member, host = (self._settings.config(role) for role in (MEMBER, HOST))
        member_pid, host_pid = (self._processes[role].pid for role in (MEMBER, HOST))
        port = split_address(member.address)[1]
        url = None if self._http_listen == "off" else f"http://{self._http_listen}"
        cluster_file = str(self._directory / CLUSTER_FILE)
        seat = {"name": member.name, "zone": "a", "shard": 0, "address": member.address}
        value = {
            "ready": True,
            "endpoints": [member.address],
            "cluster_file": cluster_file,
            "hosts": [{"name": host.name, "address": host.address, "pid": host_pid}],
            "members": [seat | {"http_url": url, "pid": member_pid}],
        }
        lines = [
            f"ready: one host with {self._settings.describe()}",
            f"  {member.name}  member  {member.address}  pid {member_pid}",
            f"  {host.name}  host node  {host.address}  pid {host_pid}",
            f"settings and logs: {self._directory}",
        ]
        if host.allow_users:
            lines.append(f"also serves: {host.allow_users}")
        if url:
            lines.append(f"status page: {url}")
        if not host.cold_dirs:
            lines.append("only pinned KV survives a restart: add --drive or --disk")
        if port != LOCAL_PORT:
            lines += ["engines and commands need:", f"  export KVORUM_ENDPOINTS={member.address}"]
        lines += [
            "admin commands need:",
            f"  export KVORUM_CLUSTER={shlex.quote(cluster_file)}",
            "start vLLM with:",
            f"  {VLLM_FLAG}",
        ]
        return value, "\n".join(lines)

    def _prepare(self, cancelled: Callable[[], bool]) -> None:
        directory = self._directory
        cluster_path = directory / CLUSTER_FILE
        if directory.exists():
            self._take_lock()
            self._check_directory()
        is_new = not cluster_path.exists()
        settings = self._settings = MachineSettings.read(directory)
        ports = self._ports()
        self._check_host_settings()
        cluster = add_single_host(settings, directory, *ports)
        self._follow_move()
        if not is_new:
            cluster = read_cluster_file(cluster_path)
        if self._drain_s is not None:
            settings.values[HOST]["drain_s"] = self._drain_s
        settings.admit(self._allow_users)
        settings.size(self._wanted, has_hosts=True)
        self._check_drives()
        self._check_owners(cluster.digest())
        self._wait_for_ports(ports, 0.0 if is_new else watchdog.LAST_S + 5, cancelled)
        self._http_listen = self._choose_http_listen(ports[0])
        if self._lock is None:
            directory.mkdir(mode=0o700, parents=True)
            self._take_lock()
        # The settings come first, so that a start after a kill finds the cluster file's port.
        files = settings.changed_files()
        if is_new:
            files[cluster_path] = cluster.render()
        if _is_blank(directory / HOST_TOKEN_FILE):
            files[directory / HOST_TOKEN_FILE] = f"{initial_host_token(cluster)}\n"
        for path, text in files.items():
            with atomic_write(path, 0o600, is_shared=True) as file:
                file.write(text.encode())

    def _check_host_settings(self) -> None:
        """Refuse to start without drives because their setting is lost: that would outdate them."""
        if self._settings.stored.get(HOST) or self._wanted.directories or self._wanted.disk_bytes:
            return
        record = DriveList(self._directory / HOST)
        if record.read():
            raise FileError(
                f"{self._settings.path(HOST)} is missing or empty, but the host node had drives",
                field="--drive",
                hint="restore that file, or repeat the flags of the first start",
            )

    def _follow_move(self) -> None:
        """Update the paths into the directory if that has been moved or copied."""
        for role, stored in self._settings.stored.items():
            earlier = Path(stored.get("state_dir", ""))
            if earlier.name != role or earlier.parent == self._directory:
                continue
            for name, value in stored.items():
                moved = _rebased(value, earlier.parent, self._directory)
                if self._settings.values[role][name] == value:
                    self._settings.values[role][name] = moved

    def _check_owners(self, cluster: bytes) -> None:
        """Refuse a drive as the host node would, but before any file is written."""
        if self._discard_drives:
            return
        state_dir = self._directory / HOST
        known = KnownDrives.read(state_dir, Claim(cluster, has_history=state_dir.exists()))
        stored = self._settings.stored.get(HOST, {}).get("cold_dir", ())
        for directory in self._wanted.directories:
            if str(directory) in stored or not has_segments(directory):
                continue
            owner = read_owner(directory)
            if not known.owns(directory, read_id(directory), owner):
                raise foreign_drive(directory, owner, "--discard-drives")

    def _wait_for_ports(
        self, ports: list[int], wait_s: float, cancelled: Callable[[], bool]
    ) -> None:
        """Wait for the nodes of a `kvorum up` that was killed, which stop by themselves.

        `wait_s` does not include the time in which the host node writes its drives.
        """
        name = self._settings.config(HOST).name
        progress = _FlushProgress(NodeProcess(name, (), self._log_path(HOST)))
        deadline_s = time.monotonic() + wait_s
        while taken := taken_ports(ports):
            if cancelled():
                raise CancelledError
            if progress.report():
                deadline_s = time.monotonic() + wait_s
            if time.monotonic() >= deadline_s:
                raise UnavailableError(
                    "already in use: " + ", ".join(f"{LOOPBACK}:{port}" for port in taken),
                    field="port",
                    hint="stop the other cluster, or choose another --port",
                )
            time.sleep(_POLL_S)

    def _wait_listed(self, cancelled: Callable[[], bool]) -> None:
        """Wait until the cluster map has the member's address, which the host node reads."""
        address = self._settings.config(MEMBER).address
        token = read_cluster_file(self._directory / CLUSTER_FILE).admin_token

        async def is_listed() -> bool:
            try:
                async with AsyncAdmin(address, token=token) as admin:
                    return (await admin.cluster_map()).members[0].address == address
            except KvorumError as error:
                return not error.retryable  # the host node does not depend on this token

        deadline_s = time.monotonic() + _LISTED_S
        while time.monotonic() < deadline_s and not cancelled() and not asyncio.run(is_listed()):
            time.sleep(_POLL_S)

    def _take_lock(self) -> None:
        self._lock = os.open(self._directory, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            message = f"another `kvorum up` is using {self._directory}"
            raise UnavailableError(message, field="--state-dir") from None

    def _check_directory(self) -> None:
        """Refuse to create secrets beside other files, or to run another cluster's member."""
        names = {path.name for path in self._directory.iterdir()}
        if CLUSTER_FILE in names and _is_blank(self._directory / CLUSTER_FILE):
            raise FileError(
                f"{self._directory / CLUSTER_FILE} is empty, and had the cluster's secrets",
                field="--state-dir",
                hint="restore it from a copy, or choose a new directory",
            )
        if CLUSTER_FILE in names:
            cluster = read_cluster_file(self._directory / CLUSTER_FILE)
            if cluster.map.cluster != "local" or len(cluster.map.members) > 1:
                raise FileError(
                    f"{self._directory} has the file of another cluster",
                    field="--state-dir",
                    hint="choose a new directory",
                )
        elif others := {name for name in names if not _OWN_FILES.fullmatch(name)}:
            raise FileError(
                f"{self._directory} has other files, such as {min(others)}, but no {CLUSTER_FILE}",
                field="--state-dir",
                hint=f"choose a new directory, or restore its {CLUSTER_FILE}",
            )

    def _check_drives(self) -> None:
        for directory in self._wanted.directories:
            nearest = directory if directory.exists() else directory.parent
            if not drives.defect(directory) and not os.access(nearest, os.W_OK | os.X_OK):
                raise FileError(
                    f"this user cannot write to {nearest}",
                    field="--drive",
                    hint=f"run `sudo install -d -o $USER {shlex.quote(str(directory))}`",
                )

    def _ports(self) -> list[int]:
        """Return the ports of the member and of the host node."""
        stored = [self._settings.stored.get(role, {}).get("address") for role in (MEMBER, HOST)]
        if not self._port and all(stored):
            return [split_address(address, "address")[1] for address in stored]
        if self._port == 0:
            return free_ports(2)
        port = self._port or LOCAL_PORT
        return [port, port + HOST_PORT - LOCAL_PORT]

    def _choose_http_listen(self, member_port: int) -> str:
        """Choose the member's HTTP address here, because `announcement` must know it."""
        from_environment = os.environ.get(environment_of("http_listen"))
        if chosen := from_environment or self._settings.config(MEMBER).http_listen:
            return chosen
        port = member_port + PORT_OFFSET
        if port > _PORT_MAX or taken_ports([port]):
            (port,) = free_ports(1)
        return f"{LOOPBACK}:{port}"

    def _command(self, role: str) -> list[str]:
        command = [sys.executable, "-m", "kvorum.cli.main", role]
        command += [f"--settings={self._settings.path(role)}", f"--parent-pid={os.getpid()}"]
        command.append(f"--log-bytes-max={LOG_BYTES_MAX}")
        if role == MEMBER:
            command.append(f"--http-listen={self._http_listen}")
            return [*command, f"--cluster={self._directory / CLUSTER_FILE}"]
        if self._discard_drives:
            command.append("--discard-drives=true")
        is_chosen = self._settings.config(HOST).unix_dir or environment_of("unix_dir") in os.environ
        # Engines of other users and in containers find the socket only there.
        nearest = SOCKET_DIRECTORY if SOCKET_DIRECTORY.exists() else SOCKET_DIRECTORY.parent
        if not is_chosen and os.access(nearest, os.W_OK):
            command.append(f"--unix-dir={SOCKET_DIRECTORY}")
        return command


class _FlushProgress:
    """Repeats the progress that a stopping node logs from now on."""

    def __init__(self, process: NodeProcess) -> None:
        self._process = process
        self._line = self._last_line()

    def report(self) -> bool:
        """Print the progress if it is new, and return whether it is."""
        line = self._last_line()
        if line == self._line or (found := _PROGRESS.search(line)) is None:
            return False
        self._line = line
        _report(f"{self._process.name} is writing to disk: {found[1]} blocks are left")
        return True

    def _last_line(self) -> str:
        return next(filter(_PROGRESS.search, reversed(self._process.tail().splitlines())), "")


def _rotate(log: Path) -> None:
    """Create a new log with some room, and keep the last one."""
    if not _is_blank(log):
        log.replace(log.with_suffix(".previous.log"))
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        reserve(descriptor, _LOG_RESERVE_BYTES)
    finally:
        os.close(descriptor)


def _is_blank(path: Path) -> bool:
    """Return whether a file is missing or empty."""
    return not path.exists() or not path.stat().st_size


def _rebased(value: object, earlier: Path, current: Path) -> object:
    """Return a setting with its paths below `earlier` below `current` instead."""
    if isinstance(value, list):
        return [_rebased(one, earlier, current) for one in value]
    if isinstance(value, str) and Path(value).is_relative_to(earlier):
        return str(current / Path(value).relative_to(earlier))
    return value


def _report(text: str) -> None:
    with contextlib.suppress(OSError):  # the terminal may be gone
        print(f"kvorum: {text}", file=sys.stderr, flush=True)
