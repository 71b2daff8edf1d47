"""Plans the steps that install a bundle on this machine."""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import os
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

from kvorum.core.errors import DeadlineError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.system.local_peers import SOCKET_DIRECTORY
from kvorum.system.machine_paths import CONFIG, ENGINE_DIRECTORY
from kvorum.tools.errors import CommandError, FileError
from kvorum.tools.install import checks, drives, layout, systemd
from kvorum.tools.install.layout import TMPFILES, Layout
from kvorum.tools.install.node_settings import (
    CLUSTER_FILE,
    HOST,
    MEMBER,
    Resources,
)
from kvorum.tools.install.steps import (
    File,
    Step,
    command_step,
    directory_step,
    write_step,
)
from kvorum.tools.install.systemd import USER, unit_name

_POLL_S: Final = 0.25
_SAFE_POLL_S: Final = 1.0
_PROBE_S: Final = 10.0
_FIRST_START_S: Final = 10.0
"""Long enough to see a node fail. It cannot be ready before the other members are installed."""
_READY_S: Final = 900.0
_REASONS_BYTES_MAX: Final = 4_096


class Installation:
    """Compares a layout with the machine. Only the steps that it returns change anything."""

    def __init__(self, machine: Layout, wanted: Resources) -> None:
        for directory in wanted.directories:  # also a known one, since the command names it
            if problem := drives.defect(directory):
                raise problem
        settings = machine.settings
        settings.size(wanted, has_hosts=machine.has_hosts)
        checks.check_program()
        _check_system_files(settings.values)
        self._machine = machine
        self.configs = {role: settings.config(role) for role in settings.values}
        self._states = {role: systemd.unit_state(role) for role in self.configs}
        self._was_ready = {role: _is_ready(config) for role, config in self.configs.items()}
        for role, config in self.configs.items():
            if self._states[role] == "stopped":
                checks.check_ports(config, settings.path(role))
        has_secrets = MEMBER in self.configs and self.configs[MEMBER].tls
        if has_secrets and (owner := checks.program_owner()):
            settings.warnings.append(
                f"{owner} can change this installation of Kvorum, and so read the cluster's "
                "secrets; one in /opt/kvorum that belongs to root avoids that"
            )

    def steps(self) -> list[Step]:
        """Return what the machine lacks, in order."""
        settings = self._machine.settings
        units = {role: self._unit(role) for role in self.configs}
        files = [*self._machine.files, *units.values()]
        files += [File(path, text) for path, text in settings.changed_files().items()]
        if HOST in self.configs:
            files += [File(TMPFILES, layout.TMPFILES_TEXT), layout.ENGINE_TMPFILES]
        if layout.NEEDRESTART.path.parent.is_dir():
            files.append(layout.NEEDRESTART)
        files = [file for file in files if not file.is_current()]
        new_drives = self._new_drives()

        steps = []
        if checks.service_uid() is None:
            flags = ("--system", "--user-group", "--no-create-home", "--home-dir=/nonexistent")
            steps.append(command_step("useradd", *flags, "--shell=/usr/sbin/nologin", USER))
        parents = sorted({CONFIG, *(file.path.parent for file in files)})
        steps += [directory_step(path) for path in parents if not path.is_dir()]
        steps += [directory_step(path, USER) for path in new_drives]
        steps += map(write_step, files)
        sockets = {SOCKET_DIRECTORY: TMPFILES, ENGINE_DIRECTORY: layout.ENGINE_TMPFILES.path}
        for directory, rules in sockets.items():
            if HOST in self.configs and not _belongs_to_service(directory):
                steps.append(command_step("systemd-tmpfiles", "--create", str(rules)))

        starts = []
        for role, unit in units.items():
            started = File(layout.started_path(role), self._digest(role, unit))
            has_new_drive = bool(new_drives) and role == settings.cache_role
            if self._states[role] != "running" or has_new_drive or not started.is_current():
                starts += self._start_steps(role, started)
        if starts:
            steps.append(command_step("systemctl", "daemon-reload"))
        return [*steps, *starts]

    def wait(self, *, is_single: bool) -> dict[str, bool]:
        """Return whether each node is ready, after waiting for those that can be.

        Raises:
            CommandError: a node has exited.
            DeadlineError: a node that was ready before is not ready again.
        """
        first_deadline_s = time.monotonic() + _FIRST_START_S
        ready = {}
        for role in self.configs:
            if is_single or self._was_ready[role]:
                self._require_ready(role)
            ready[role] = self._wait_ready(role, first_deadline_s)
        return ready

    def _unit(self, role: str) -> File:
        arguments = [f"--settings={self._machine.settings.path(role)}"]
        if role == MEMBER and self._machine.has_cluster_file:
            arguments.append(f"--cluster={CONFIG / CLUSTER_FILE}")
        text = systemd.render_unit(role, self.configs[role], arguments)
        return File(systemd.unit_path(role), text)

    def _new_drives(self) -> list[Path]:
        settings = self._machine.settings
        state = self.configs[settings.cache_role].state_folder
        return [
            directory
            for directory in settings.cold_directories()
            if not directory.is_relative_to(state)
            and not drives.defect(directory)
            and checks.needs_creation(directory)
        ]

    def _digest(self, role: str, unit: File) -> str:
        """Identify what a node reads only at its start. It reloads certificates and tokens."""
        values = sorted(self._machine.settings.values[role].items())
        text = "\n".join([unit.text, repr(values), systemd.program_identity()])
        return hashlib.sha256(text.encode()).hexdigest() + "\n"

    def _start_steps(self, role: str, started: File) -> list[Step]:
        def restart() -> None:
            systemd.run("systemctl", "restart", unit_name(role))
            write_step(started).action()
            if role == MEMBER and self._was_ready[role]:
                self._require_ready(role)  # a host node cannot start without a member

        verb = "start" if self._states[role] == "stopped" else "restart"
        waits = []
        if role == MEMBER and self._was_ready[role]:
            name = self.configs[role].name
            waits.append(Step(f"wait until {name} is safe to stop", self._require_safe_to_stop))
        return [
            *waits,
            # Unlike `enable`, this replaces a link to a template that was written by hand.
            command_step("systemctl", "reenable", unit_name(role)),
            Step(f"{verb} {unit_name(role)}", restart),
        ]

    def _require_safe_to_stop(self) -> None:
        config, shown = self.configs[MEMBER], ""
        deadline_s = time.monotonic() + _READY_S
        while reasons := _failed_checks(config, "/safe-to-stop"):
            if systemd.unit_state(MEMBER) != "running":
                return
            if time.monotonic() >= deadline_s:
                raise DeadlineError(
                    f"{config.name} is not safe to stop: {reasons}",
                    limit=f"{_READY_S:g} s",
                    hint="correct that, and repeat the command; or stop it anyway with "
                    f"`systemctl stop {unit_name(MEMBER)}`",
                )
            if not shown:
                print(f"waiting: {reasons}", file=sys.stderr, flush=True)
                shown = reasons
            time.sleep(_SAFE_POLL_S)

    def _require_ready(self, role: str) -> None:
        if not self._wait_ready(role, time.monotonic() + _READY_S):
            raise DeadlineError(
                f"{self.configs[role].name} is running, but is not ready",
                limit=f"{_READY_S:g} s",
                hint=f"read `journalctl -u {unit_name(role)}` before changing other machines",
            )

    def _wait_ready(self, role: str, deadline_s: float) -> bool:
        config = self.configs[role]
        while not _is_ready(config) and config.http_listen not in ("", "off"):
            if systemd.unit_state(role) != "running":
                raise CommandError(
                    f"{config.name} has exited: {systemd.last_log_line(role)}",
                    hint=f"read `journalctl -u {unit_name(role)}`, and repeat the command",
                )
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(_POLL_S)
        return True


def _check_system_files(roles: Collection[str]) -> None:
    """Refuse to replace a file in systemd's directories that was written by hand."""
    for role in roles:
        if os.path.lexists(systemd.unit_path(role)) and systemd.installed_unit(role) is None:
            raise FileError(
                f"{systemd.unit_path(role)} exists, and `kvorum install` did not write it",
                hint="move it away, and put your changes into a drop-in afterwards",
            )
    if HOST in roles and os.path.lexists(TMPFILES) and not layout.has_own_tmpfiles():
        raise FileError(
            f"{TMPFILES} exists, and `kvorum install` did not write it", hint="rename it"
        )


def _belongs_to_service(path: Path) -> bool:
    return path.is_dir() and path.stat().st_uid == checks.service_uid()


def _is_ready(config: NodeConfig) -> bool:
    return config.http_listen not in ("", "off") and not _failed_checks(config, "/readyz")


def _failed_checks(config: NodeConfig, probe: str) -> str:
    """Return why a node fails an HTTP probe; empty if it passes."""
    host, port = split_address(config.http_listen)
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104  # not bound here
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=_PROBE_S)) as connection:
        try:
            connection.request("GET", probe)
            response = connection.getresponse()
            reasons = response.read(_REASONS_BYTES_MAX).decode(errors="replace").splitlines()
        except (OSError, http.client.HTTPException):
            return "it does not respond"
    return "" if response.status == http.HTTPStatus.OK else "; ".join(reasons) or response.reason
