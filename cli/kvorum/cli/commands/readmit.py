"""`kvorum readmit`: let a node that lost its disk back into its consensus groups."""

from __future__ import annotations

import click

from kvorum.cli.options import (
    Connection,
    admin_options,
    common_options,
    connection_options,
    run_admin,
)
from kvorum.cli.output import print_result


@click.command("readmit")
@click.argument("node")
@click.option("--group", required=True, help='Name of the group, such as "control" or "shard-0".')
@click.option(
    "--incarnation",
    type=click.IntRange(1, 2**64 - 1),
    required=True,
    metavar="NUMBER",
    help="What the new disk is known by: in the refusal that `kvorum status` shows.",
)
@connection_options
@admin_options
@common_options
def command(
    *, node: str, group: str, incarnation: int, connection: Connection, as_json: bool
) -> None:
    """Let the replica of NODE take part in a group again, after its disk was lost.

    Make sure first that the old disk never comes back, and start the node with --rejoin true:
    docs/consensus.md has the whole procedure. Once for each group of the node.
    """
    run_admin(connection, lambda admin: admin.readmit(node, group, incarnation))
    value = {"node": node, "group": group, "incarnation": incarnation}
    text = f"{group} knows {node} as {incarnation} now; it votes when it has caught up"
    print_result(as_json, value, text)
