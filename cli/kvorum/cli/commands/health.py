"""`kvorum health`: liveness, readiness and "safe to stop", with reasons."""

from __future__ import annotations

from typing import Final

import click

from kvorum.cli.options import observer_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import duration
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode
from kvorum.tools.health import describe, passes, reasons, wait_for

_WAIT_S_MAX: Final = 86_400.0


@click.command("health")
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.option("--live", is_flag=True, help="Check that the node needs no restart.")
@click.option(
    "--ready", is_flag=True, help="Check that it votes, has a leader and has its copies back."
)
@click.option(
    "--safe-to-stop", is_flag=True, help="Check that the rest of its shard can do without it."
)
@click.option(
    "--wait",
    "wait_s",
    type=duration(0, _WAIT_S_MAX),
    default=0.0,
    help="Wait up to this long for the checks to pass, such as 10m.",
)
@observer_options
def command(
    *,
    names: tuple[str, ...],
    wait_s: float,
    connection: ConnectionOptions,
    as_json: bool,
    **flags: bool,
) -> int:
    """Show whether nodes are live, ready and safe to stop, and why not.

    Checks every member, or the members and host nodes that are named. Exits with 1 if a selected
    check fails; without a flag, shows all three checks and selects readiness. For a rolling
    restart, for each NODE:

    \b
      kvorum health NODE --safe-to-stop --wait 10m
      (restart NODE)
      kvorum health NODE --ready --wait 10m
    """  # noqa: D301  # click needs a real backspace character
    selected = [check for check, is_set in flags.items() if is_set]
    checks = selected or ["ready"]
    nodes = run_admin(connection, lambda admin: wait_for(admin, names, checks, wait_s))
    value = [
        {
            "node": node.node,
            **{check: not why for check, why in reasons(node).items()},
            "reasons": {check: list(why) for check, why in reasons(node).items()},
            "stop_costs": list(node.stop_costs),
        }
        for node in nodes
    ]
    text = "\n".join(describe(node, selected or flags) for node in nodes)
    print_result(as_json, {"nodes": value}, text)
    return ExitCode.OK if passes(nodes, checks) else ExitCode.FAILURE
