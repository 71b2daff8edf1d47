"""`kvorum host`: runs the host node of one GPU host."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import click

from kvorum.cli.commands.node import node_options, serve
from kvorum.node.config import NodeConfig, load_config

_STAGING_BYTES_MIN: Final = 256 << 20
_STAGING_BYTES_MAX: Final = 8 << 30
"""Enough for the largest areas on six connections of each of eight ranks."""
_STAGING_SHARES: Final = 32


def host_config(
    flags: Mapping[str, object], environment: Mapping[str, str], toml_text: str
) -> NodeConfig:
    """Like `load_config`, with a host node's defaults."""
    defaults: dict[str, object] = {"name": socket.gethostname().lower()}
    share_bytes = load_config(flags, environment, toml_text, defaults).memory // _STAGING_SHARES
    defaults["staging_max"] = min(max(share_bytes, _STAGING_BYTES_MIN), _STAGING_BYTES_MAX)
    return load_config(flags, environment, toml_text, defaults)


@click.command("host")
@partial(node_options, role="host")
def command(**options: Any) -> None:  # noqa: ANN401  # see `node_options`
    """Run the host node of this machine, which holds its engines' KV, until SIGTERM or Ctrl-C.

    Needs --address, --join and --host-token-file. Prints "ready NAME ADDRESS"
    once it is registered and has restored its drives. Here --name defaults to the machine's name,
    and --staging-max to 1/32 of --memory, from 256MiB to 8GiB. Engines of other users or in
    containers need --unix-dir /run/kvorum for shared memory.
    """
    serve(host=True, load=host_config, **options)
