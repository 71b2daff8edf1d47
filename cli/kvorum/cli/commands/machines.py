"""`kvorum machines`: replaces and removes the machines in a directory of `kvorum init`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from kvorum.cli.commands.security.certs import (
    directory_argument,
    lifetime_option,
    open_bundles,
    print_added,
)
from kvorum.cli.groups import Group
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import HOST
from kvorum.tools.install.inventory import machine_name

_UNINSTALL_ADVICE: Final = (
    'if the machine still runs, run `sudo "$(command -v kvorum)" uninstall` there'
)


@click.group("machines", cls=Group)
def command() -> None:
    """Replace and remove machines. `kvorum certs issue` adds them.

    OLD and MACHINE are a DNS name or an IP address, or the name of a node there.
    """


@command.command("replace")
@directory_argument
@click.argument("old")
@click.argument("new", type=HOST, required=False)
@lifetime_option
@common_options
def replace(
    *, directory: Path, old: str, new: str | None, lifetime_s: float, as_json: bool
) -> None:
    """Move the nodes of the machine OLD to NEW, by default of the same name, and write its bundle.

    OLD must not run them again. A member keeps its name, and gets its data from the others.
    """
    bundles = open_bundles(directory)
    moved = bundles.replace_machine(old, machine_name(new or ""), lifetime_s)
    names = [node.name for node in moved]
    if not as_json:
        click.echo(f"The new machine runs {' and '.join(names)}. Keep the old one switched off.")
    print_added(directory, bundles, set(names), as_json)


@command.command("remove")
@directory_argument
@click.argument("machine")
@common_options
def remove(*, directory: Path, machine: str, as_json: bool) -> None:
    """Delete the certificates and the bundle of MACHINE, which then gets no new ones.

    Its last certificates stay valid until they expire. A founding member can only be replaced.
    """
    names = [node.name for node in open_bundles(directory).remove_machine(machine)]
    text = f"removed {' and '.join(names)}; {_UNINSTALL_ADVICE}"
    print_result(as_json, {"removed": names}, text)
