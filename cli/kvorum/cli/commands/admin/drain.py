"""`kvorum drain`: take a node out of service."""

from __future__ import annotations

import click

from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import duration
from kvorum.core.limits import CALL_S_MAX
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode


@click.command("drain")
@click.argument("node", envvar="KVORUM_NODE_NAME")
@click.option(
    "--for",
    "wait_s",
    type=duration(0, CALL_S_MAX),
    default=0.0,
    help="Time allowed for the copies; 0 for the node's setting.",
)
@admin_options
def command(*, node: str, wait_s: float, connection: ConnectionOptions, as_json: bool) -> int:
    """Make NODE reject new work, transfer leadership and copy what only it holds to its peers.

    A host node sends its engines to other hosts, writes its blocks to its drives, and serves them
    to those hosts. The command waits while they request any. Only blocks that its drives lack,
    and pins that the members lack, count as unreplicated.

    SIGTERM does the same. The node stays drained until it restarts. Exits with 1 if entries remain
    unreplicated; running it again continues. NODE defaults to KVORUM_NODE_NAME.
    """
    remaining = run_admin(connection, lambda admin: admin.drain(node, timeout_s=wait_s))
    text = f"{node} is drained: {remaining} entries remain unreplicated"
    print_result(as_json, {"node": node, "remaining_entries": remaining}, text)
    return ExitCode.FAILURE if remaining else ExitCode.OK
