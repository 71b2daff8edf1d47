"""`kvorum get`: reads a stored file and verifies it."""

from __future__ import annotations

import sys

import click

from kvorum.cli.commands.data.options import FileAddress, describe, file_options, overwrite_option
from kvorum.cli.options import connection_options
from kvorum.cli.output import print_json
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import UsageError
from kvorum.tools.files.local_io import STANDARD, open_target, transfer_bar
from kvorum.tools.files.store import FileStore, TokenStore
from kvorum.tools.text import format_size


@click.command("get")
@click.argument("name", required=False)
@click.option(
    "-o",
    "--output",
    required=True,
    metavar="FILE",
    help='Output file, or "-" for stdout. It is written atomically.',
)
@overwrite_option
@file_options
@connection_options
def command(
    *,
    name: str | None,
    output: str,
    overwrite: bool,
    naming: FileAddress,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Read the file stored under NAME or under a prefix of a token list."""
    key = naming.key(name, "NAME")
    if as_json and output == STANDARD:
        raise UsageError("--json and the file cannot share stdout", field="--output")
    with (
        connection.files(naming.namespace, create=False) as client,
        open_target(output, overwrite=overwrite) as target,
        transfer_bar("reading", quiet=as_json) as transfer,
    ):
        if isinstance(key, str):
            record = FileStore(client, connection.timeout_s, transfer).get(key, target)
            found = {}
        else:
            record, tokens_found = TokenStore(
                client, connection.timeout_s, transfer, naming.extras
            ).get(key, target)
            found = {"tokens_found": tokens_found}
        zones = dict(client.stats.fetched_bytes_by_zone)
    if as_json:
        print_json(
            {
                **describe(key, naming.namespace, record),
                **found,
                "output": output,
                "bytes_by_zone": zones,
            }
        )
    else:
        # On stderr, because stdout may carry the file.
        what = key if isinstance(key, str) else f"{found['tokens_found']} of {key.size} tokens"
        print(f"read {what}: {format_size(record.size)}, verified", file=sys.stderr)
