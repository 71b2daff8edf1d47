"""`kvorum uninstall`: removes the services and credentials of `kvorum install`, but no data."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from kvorum.cli.options import dry_run_option
from kvorum.cli.output import common_options, print_result
from kvorum.tools.install import layout, systemd
from kvorum.tools.install.node_settings import CLUSTER_FILE, HOST, MEMBER, MachineSettings
from kvorum.tools.install.steps import Step, changing_machine, command_step, perform


@click.command("uninstall")
@dry_run_option
@common_options
def command(*, dry_run: bool, as_json: bool) -> None:
    """Stop and remove the services of `kvorum install`, with their keys and tokens. Needs root.

    The settings, the state, the KV on the drives and their user stay. So installing again continues
    with them. A single host also keeps its tokens, because no bundle has a copy.
    """
    with changing_machine(dry_run=dry_run):
        roles = [role for role in (HOST, MEMBER) if systemd.installed_unit(role)]
        steps = [command_step("systemctl", "disable", "--now", systemd.unit_name(x)) for x in roles]
        steps += [
            Step(f"remove {path}", partial(path.unlink, missing_ok=True))
            for path in _installed_files(roles)
            if path.exists()
        ]
        if roles:
            steps.append(command_step("systemctl", "daemon-reload"))
        perform(steps, dry_run=dry_run, is_quiet=as_json)
    kept = f"the settings in {layout.CONFIG}, the state in {layout.STATE} and the drives' KV stay"
    value = {"dry_run": dry_run, "steps": [step.description for step in steps]}
    print_result(as_json, value, kept if roles else "nothing is installed")


def _installed_files(roles: list[str]) -> list[Path]:
    """Return the units last, so that an interrupted run can be repeated."""
    paths = [layout.started_path(role) for role in roles]
    paths += [x.path for x in (layout.ENGINE_TMPFILES, layout.NEEDRESTART) if x.is_current()]
    if HOST in roles:
        host = MachineSettings.read(layout.CONFIG).stored.get(HOST, {})
        if layout.has_own_tmpfiles():
            paths.append(layout.TMPFILES)
        if layout.has_engine_bundle(host.get("name", "")):
            paths += [layout.ENGINE_BUNDLE, layout.ENGINE_BUNDLE_COPY]
    # A single host has no CA, and no bundle that could give it its secrets again.
    if roles and layout.CA.exists():
        paths.append(layout.METRICS_TOKEN)
        paths += [layout.CONFIG / f"{role}.{end}" for role in roles for end in ("key", "pem")]
        for role in roles:  # a node is installed with either the cluster file or a token
            has_cluster_file = "--cluster=" in (systemd.installed_unit(role) or "")
            paths.append(layout.CONFIG / CLUSTER_FILE if has_cluster_file else layout.TOKENS[role])
    return [*paths, *map(systemd.unit_path, roles)]
