"""`kvorum install`: makes a machine's nodes systemd services.

It checks everything first, and then takes only the steps that the machine still lacks. So a refusal
changes nothing, and the same command upgrades, renews and completes an interrupted run.
"""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import os
import pwd
import time
from pathlib import Path
from typing import Final

import click

from kvorum.cli.errors import CommandError, ExitCode, FileError, UsageError
from kvorum.cli.machine import checks, drives, layout, systemd
from kvorum.cli.machine.layout import CONFIG, ENGINE_BUNDLE, TMPFILES, Layout
from kvorum.cli.machine.node_settings import (
    CLUSTER_FILE,
    HOST,
    MEMBER,
    SOCKET_DIRECTORY,
    VLLM_FLAG,
    Resources,
    drives_option,
)
from kvorum.cli.machine.steps import (
    File,
    Step,
    changing_machine,
    command_step,
    directory_step,
    dry_run_option,
    perform,
    write_step,
)
from kvorum.cli.machine.systemd import USER, unit_name
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import SIZE, read_file
from kvorum.core import limits
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import DeadlineError, shown
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.http.listener import PORT_OFFSET

_POLL_S: Final = 0.25
_PROBE_S: Final = 2.0
_FIRST_START_S: Final = 10.0
"""Long enough to see a node fail. It cannot be ready before the other members are installed."""
_READY_S: Final = 900.0


@click.command("install")
@click.argument("bundle_path", metavar="[BUNDLE]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--single",
    is_flag=True,
    help="Instead of a bundle, install a member and a host node that serve only this machine.",
)
@click.option(
    "--memory",
    type=SIZE,
    help="Arena size of the host node, or else of the member. By default, a host node gets half of "
    "the machine's memory.",
)
@drives_option
@click.option(
    "--disk",
    type=SIZE,
    help="Size of the KV on all drives together; by default 90 % of them. Without a drive, it is "
    "kept with the node's state.",
)
@click.option(
    "--engine-user",
    metavar="USER",
    help=f"The user who can read {ENGINE_BUNDLE}; by default the one who ran sudo.",
)
@click.option(
    "--skip-address-check",
    is_flag=True,
    help="Accept a bundle for an address that this machine does not have, as behind NAT, or whose "
    "members' addresses another cluster still uses.",
)
@dry_run_option
@common_options
def command(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    bundle_path: Path | None,
    single: bool,
    memory: int | None,
    drives: tuple[str, ...],
    disk: int | None,
    engine_user: str | None,
    skip_address_check: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Install this machine's BUNDLE as systemd services, and start them. Needs root.

    Repeat it after upgrading Kvorum, with a renewed bundle, or after editing the settings in
    /etc/kvorum. It keeps what no flag changes, and restarts a node only if that is needed.
    """
    if single == (bundle_path is not None):
        raise UsageError("pass either a BUNDLE or --single", field="BUNDLE")
    bundle = None
    if bundle_path is not None:
        text = read_file(bundle_path, "BUNDLE", limits.PEM_FILE_BYTES_MAX)
        bundle = Bundle.parse(text.encode(), "BUNDLE")
    if engine_user and not (bundle and bundle.client):
        raise UsageError("there is no engine's bundle to install", field="--engine-user")
    with changing_machine(dry_run=dry_run):
        if bundle is None:
            machine = layout.of_single_host()
        else:
            owner = _engine_user(engine_user)
            machine = layout.of_bundle(bundle, owner, checks_address=not skip_address_check)
        installation = _Installation(machine, Resources.parse(memory, drives, disk))
        steps = installation.steps()
        for warning in machine.settings.warnings:
            click.echo(f"warning: {warning}", err=True)
        perform(steps, dry_run=dry_run, is_quiet=as_json)
        ready = {} if dry_run else installation.wait(is_single=single)
    value = {
        "dry_run": dry_run,
        "steps": [step.description for step in steps],
        "warnings": machine.settings.warnings,
        "nodes": [
            {"name": config.name, "unit": unit_name(role), "ready": ready.get(role)}
            for role, config in installation.configs.items()
        ],
    }
    print_result(as_json, value, _summary(machine, ready, bundle, has_steps=bool(steps)))
    return ExitCode.OK


class _Installation:
    """Compares a layout with the machine. Only the steps that it returns change anything."""

    def __init__(self, machine: Layout, wanted: Resources) -> None:
        for directory in wanted.directories:  # also a known one, since the command names it
            if problem := drives.defect(directory):
                raise problem
        settings = machine.settings
        settings.size(wanted, has_hosts=machine.has_hosts)
        checks.check_program()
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
            files.append(File(TMPFILES, f"d {SOCKET_DIRECTORY} 0755 {USER} {USER}\n"))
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
        if HOST in self.configs and not _belongs_to_service(SOCKET_DIRECTORY):
            steps.append(command_step("systemd-tmpfiles", "--create", str(TMPFILES)))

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
        return [
            # Unlike `enable`, this replaces a link to a template that was written by hand.
            command_step("systemctl", "reenable", unit_name(role)),
            Step(f"{verb} {unit_name(role)}", restart),
        ]

    def _require_ready(self, role: str) -> None:
        if not self._wait_ready(role, time.monotonic() + _READY_S):
            raise DeadlineError(
                f"{self.configs[role].name} is running, but is not ready",
                limit=f"{_READY_S:g} s",
                hint=f"read `journalctl -u {unit_name(role)}` before changing other machines",
            )

    def _wait_ready(self, role: str, deadline_s: float) -> bool:
        config = self.configs[role]
        while not _is_ready(config) and config.http_listen != "off":
            if systemd.unit_state(role) != "running":
                raise CommandError(
                    f"{config.name} has exited: {systemd.last_log_line(role)}",
                    hint=f"read `journalctl -u {unit_name(role)}`, and repeat the command",
                )
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(_POLL_S)
        return True


def _belongs_to_service(path: Path) -> bool:
    return path.is_dir() and path.stat().st_uid == checks.service_uid()


def _is_ready(config: NodeConfig) -> bool:
    if config.http_listen == "off":
        return False
    host, port = split_address(config.http_listen or config.listen or config.address)
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104  # not bound here
    port += 0 if config.http_listen else PORT_OFFSET
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=_PROBE_S)) as connection:
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == http.HTTPStatus.OK
        except (OSError, http.client.HTTPException):
            return False


def _engine_user(given: str | None) -> str:
    """Return the flag's user, the present owner, or the one who ran sudo."""
    if given is None:
        with contextlib.suppress(FileNotFoundError, KeyError):
            return pwd.getpwuid(ENGINE_BUNDLE.stat().st_uid).pw_name
    name = given or os.environ.get("SUDO_USER") or "root"
    try:
        return (pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)).pw_name
    except (KeyError, OverflowError, ValueError):
        raise FileError(f"there is no user {shown(name)}", field="--engine-user") from None


def _summary(
    machine: Layout, ready: dict[str, bool], bundle: Bundle | None, *, has_steps: bool
) -> str:
    settings = machine.settings
    lines = [] if has_steps else ["nothing to change"]
    for role, values in settings.values.items():
        line = f"{'host node' if role == HOST else 'member'} {values['name']}"
        if role == settings.cache_role:
            line += f", with {settings.describe()}"
        if role in ready:
            line += ": ready" if ready[role] else ": started, and waiting for the members"
        lines.append(line)
    if ready and HOST in settings.values:
        if bundle is not None:
            path = ENGINE_BUNDLE if bundle.client else "a copy of its tenant's bundle in clients/"
            lines.append(f"set the engine's KVORUM_BUNDLE to {path}")
        lines.append(f"start vLLM with {VLLM_FLAG}")
    return "\n".join(lines)
