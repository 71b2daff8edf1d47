"""`kvorum edge`: runs one edge node."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import click

from kvorum.cli.commands.node import node_options, serve

_CORE_ONLY: Final = (
    *("auto_readmit", "consensus", "etcd_", "payload_max", "rejoin", "shard"),
    *("down_after_s", "drain_s", "heal_after_s", "heartbeat_s", "pipe_", "repair_", "spread_max"),
    *("window", "cold_", "compact_raw", "concurrent_puts_max", "discard_retired_state"),
    *("auto_host_lease_s", "directory_max"),
)
"""Prefixes of the settings that an edge does not use."""


@click.command("edge")
@partial(node_options, hidden=_CORE_ONLY)
def command(**options: Any) -> None:  # noqa: ANN401  # see `node_options`
    """Run one edge node, a read-through cache of offloaded slots, until SIGTERM or Ctrl-C.

    Needs --name, --address, --join and --host-token-file. Prints "ready NAME
    ADDRESS" once it is registered. It ignores the settings of `kvorum node` for consensus and
    replication, so that both can share a settings file.
    """
    serve(edge=True, **options)
