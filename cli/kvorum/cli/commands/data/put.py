"""`kvorum put`: store a file under a name or a token list."""

from __future__ import annotations

from pathlib import Path

import click

from kvorum.cli.commands.data.options import FileAddress, describe, file_options
from kvorum.cli.options import connection_options
from kvorum.cli.output import print_result
from kvorum.client import NamespacePolicy
from kvorum.core.limits import REPLICAS_MAX
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import UsageError
from kvorum.tools.files.local_io import STANDARD, open_source, transfer_bar
from kvorum.tools.files.store import FileStore, TokenStore
from kvorum.tools.text import format_count, format_size


@click.command("put")
@click.argument("file", metavar="FILE")
@click.option("--name", help="Name to store it under; defaults to the name of FILE.")
@click.option("--overwrite", is_flag=True, help="Replace another file of that name.")
@click.option(
    "--replicas",
    type=click.IntRange(0, REPLICAS_MAX),
    default=0,
    help="Zones that hold each block; 0 for those of the namespace, or two in a new one.",
)
@file_options
@connection_options
def command(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    file: str,
    name: str | None,
    overwrite: bool,
    replicas: int,
    naming: FileAddress,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Store FILE ("-" for stdin) under a name or a token list.

    --overwrite replaces a named file atomically. Blocks of a token list are immutable, and tokens
    after the last full block of 16 are ignored.
    """
    if name is None and not naming.by_tokens and file != STANDARD:
        name = Path(file).name
    key = naming.key(name, "--name")
    if overwrite and not isinstance(key, str):
        raise UsageError("blocks of a token list cannot be overwritten", field="--overwrite")
    policy = NamespacePolicy(replicas=replicas)
    with (
        open_source(file) as source,
        connection.files(naming.namespace, create=True, policy=policy) as client,
        transfer_bar("storing", quiet=as_json) as transfer,
    ):
        if isinstance(key, str):
            outcome = FileStore(client, connection.timeout_s, transfer).put(
                key, source, overwrite=overwrite
            )
        else:
            outcome = TokenStore(client, connection.timeout_s, transfer, naming.extras).put(
                key, source
            )
    value = {
        **describe(key, naming.namespace, outcome.record),
        "blocks": outcome.blocks,
        "stored": outcome.stored,
        "already_stored": outcome.already_stored,
        "zones": sorted(outcome.zones),
    }
    what = key if isinstance(key, str) else format_count(int(key.size), "token")
    text = (
        f"{'stored' if outcome.stored else 'already stored'} {what}: "
        f"{format_size(outcome.record.size)} in {format_count(outcome.blocks, 'block')}, "
        f"acknowledged by zone {', '.join(sorted(outcome.zones))}"
    )
    print_result(as_json, value, text)
