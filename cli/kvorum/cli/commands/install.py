"""`kvorum install`: makes a machine's nodes systemd services.

It checks everything first, and then takes only the steps that the machine still lacks. So a refusal
changes nothing, and the same command upgrades, renews and completes an interrupted run.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from pathlib import Path

import click

from kvorum.cli.options import drives_option, dry_run_option
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import SIZE, USERS
from kvorum.core import limits
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import shown
from kvorum.system.local_peers import SOCKET_DIRECTORY
from kvorum.system.machine_paths import ENGINE_BUNDLE, ENGINE_DIRECTORY
from kvorum.tools.errors import ExitCode, FileError, UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.install import layout
from kvorum.tools.install.installation import (
    Installation,
)
from kvorum.tools.install.layout import Layout
from kvorum.tools.install.node_settings import HOST, VLLM_FLAG, Resources
from kvorum.tools.install.steps import changing_machine, perform
from kvorum.tools.install.systemd import unit_name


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
    "--allow-users",
    type=USERS,
    help="With --single, the users who may read and write the cache: names, ids, @GROUP or *, "
    "separated by commas. By default as before, or the one who ran sudo.",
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
    allow_users: str | None,
    skip_address_check: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Install this machine's BUNDLE as systemd services, and start them. Needs root.

    Repeat it without arguments after upgrading Kvorum or editing the settings in /etc/kvorum, and
    with a renewed bundle. It keeps what no flag changes, restarts a node only if that is needed,
    and first waits until a member is safe to stop.
    """
    if single and bundle_path is not None:
        raise UsageError("pass either a BUNDLE or --single", field="BUNDLE")
    single = single or (bundle_path is None and layout.is_single_host())
    bundle = None
    if bundle_path is not None:
        text = read_file(bundle_path, "BUNDLE", limits.PEM_FILE_BYTES_MAX)
        bundle = Bundle.parse(text.encode(), "BUNDLE")
    if engine_user and not (bundle.client if bundle else ENGINE_BUNDLE.exists()):
        raise UsageError("there is no engine's bundle to install", field="--engine-user")
    if allow_users is not None and not single:
        raise UsageError(
            "--allow-users needs --single: the clients of a cluster have bundles",
            field="--allow-users",
        )
    with changing_machine(dry_run=dry_run):
        if single:
            machine = layout.of_single_host()
            machine.settings.admit(allow_users, default=os.environ.get("SUDO_USER", ""))
        elif bundle is None:
            machine = layout.of_machine(_engine_user(engine_user))
        else:
            owner = _engine_user(engine_user)
            machine = layout.of_bundle(bundle, owner, checks_address=not skip_address_check)
        installation = Installation(machine, Resources.parse(memory, drives, disk))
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
    print_result(as_json, value, _summary(machine, ready, is_single=single, has_steps=bool(steps)))
    return ExitCode.OK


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


def _summary(machine: Layout, ready: dict[str, bool], *, is_single: bool, has_steps: bool) -> str:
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
        if is_single:
            admitted = settings.config(HOST).allow_users or "no other user"
            lines.append(f"it serves root and {admitted}; --allow-users changes that")
        elif not ENGINE_BUNDLE.exists():
            lines.append(
                "set the engine's KVORUM_BUNDLE to a copy of its tenant's bundle in clients/"
            )
        lines.append(f"start vLLM with {VLLM_FLAG}")
        lines.append(f"in a container, also mount {ENGINE_DIRECTORY} as {SOCKET_DIRECTORY}")
    return "\n".join(lines)
