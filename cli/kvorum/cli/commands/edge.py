"""`kvorum edge`: runs one edge node."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from kvorum.cli.commands.node import node_options, serve


@click.command("edge")
@partial(node_options, role="edge")
def command(**options: Any) -> None:  # noqa: ANN401  # see `node_options`
    """Run one edge node, a read-through cache of offloaded slots, until SIGTERM or Ctrl-C.

    Needs --name, --address, --join and --host-token-file. Prints "ready NAME
    ADDRESS" once it is registered. It ignores the settings of `kvorum node` for consensus and
    replication, with a warning, so that both can share a settings file.
    """
    serve(edge=True, **options)
