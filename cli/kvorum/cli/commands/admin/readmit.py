"""`kvorum readmit`: readmits a node that lost its disk to a consensus group."""

from __future__ import annotations

import click

from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.tools.connection import ConnectionOptions, run_admin


@click.command("readmit")
@click.argument("node")
@click.option("--group", required=True, help='Name of the group, such as "control" or "shard-0".')
@click.option(
    "--incarnation",
    type=click.IntRange(1, 2**64 - 1),
    required=True,
    metavar="NUMBER",
    help="The new disk's incarnation, from the rejection shown by `kvorum status`.",
)
@admin_options
def command(
    *, node: str, group: str, incarnation: int, connection: ConnectionOptions, as_json: bool
) -> None:
    """Readmit NODE to a consensus group after it lost its disk.

    Needed only for a node that runs with --auto-readmit false. First make sure that the old disk
    can never return, and start the node on the empty one. Repeat for each of its groups.
    """
    run_admin(connection, lambda admin: admin.readmit(node, group, incarnation))
    value = {"node": node, "group": group, "incarnation": incarnation}
    text = (
        f"{group} readmitted {node} with incarnation {incarnation}; it votes once it has caught up"
    )
    print_result(as_json, value, text)
