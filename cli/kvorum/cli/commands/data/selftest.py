"""`kvorum selftest`: stores and fetches data on every shard and both tiers."""

from __future__ import annotations

import signal
from typing import Final

import click

from kvorum.cli.options import connection_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import duration
from kvorum.client import Tier
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.doctor.selftest import (
    run,
)
from kvorum.tools.processes import interrupted_by
from kvorum.tools.text import format_count

_WAIT_S_MAX: Final = 3_600.0


@click.command("selftest")
@click.option(
    "--wait",
    "wait_s",
    type=duration(0, _WAIT_S_MAX),
    default="2m",
    show_default=True,
    help="Wait up to this long for all nodes to be ready.",
)
@connection_options
def command(*, wait_s: float, connection: ConnectionOptions, as_json: bool) -> None:
    """Store a block on every shard and both tiers, read it back and compare it.

    Needs only a worker's credentials. Uses temporary namespaces, named selftest-*, and deletes
    them. Fails if a member does not become ready. With host nodes, it also checks the one that this
    machine uses.
    """
    with interrupted_by(signal.SIGTERM):
        nodes, shards, host = run_admin(connection, lambda admin: run(admin, connection, wait_s))
    lines = [
        f"{format_count(nodes, 'node')} ready",
        *(f"{tier} tier: verified {format_count(len(shards[tier]), 'shard')}" for tier in Tier),
        *([f"host node {host.name}: verified over {host.transport}"] if host else []),
        "selftest passed",
    ]
    value = {"nodes": nodes, "shards": shards, "host": host._asdict() if host else None}
    print_result(as_json, value, "\n".join(lines))
