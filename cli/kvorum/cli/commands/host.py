"""`kvorum host`: runs the host node of one GPU host."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from kvorum.cli.commands.node import node_options, serve
from kvorum.node.host.config import (
    host_config,
)


@click.command("host")
@partial(node_options, role="host")
def command(**options: Any) -> None:  # noqa: ANN401  # see `node_options`
    """Run the host node of this machine, which holds its engines' KV, until SIGTERM or Ctrl-C.

    Needs --address, --join and --host-token-file. Prints "ready NAME ADDRESS"
    once it is registered and has restored its drives. Here --name defaults to the machine's name,
    and --staging-max to 1/32 of --memory, from 256MiB to 8GiB, or to 2GiB if --memory-limit has no
    room for more. Engines of other users or in containers need --unix-dir /run/kvorum for shared
    memory.
    """
    serve(host=True, load=host_config, **options)
