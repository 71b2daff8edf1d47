"""`kvorum erase`: deletes what was stored for a user, or under a cache salt."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

import click

from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.client import prompts
from kvorum.client.ops.pins.tables import STORE_DEFAULT
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import FileError, NotFoundError, UsageError
from kvorum.tools.prompts.pins import open_store
from kvorum.tools.removals import confirm_removal, stopped_text

_SALT_BYTES_MAX: Final = 4_096
_SCOPE: Final = (
    "KV that was stored without a user or a salt belongs to no erasure; "
    "`kvorum namespace invalidate NAME` removes it, with all other KV of the model"
)
_USER_HINT: Final = (
    "vLLM drops OpenAI's field user, so requests must name it in vllm_xargs.kvorum; "
    "also check the tenant"
)


@click.command("erase")
@click.option("--user", metavar="ID", help="The user that requests have named.")
@click.option(
    "--cache-salt-file",
    metavar="FILE",
    help='A file with the cache salt, or "-" for stdin. Line breaks at its end are ignored.',
)
@click.option("--store", expose_value=False, help="Not needed: every PromptStore is erased.")
@acting_options
def command(
    *,
    user: str | None,
    cache_salt_file: str | None,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Delete a user's KV and cached values, or all KV under a cache salt, in the whole tenant.

    A user's KV stays if an operator has pinned it, or within a request's shared_tokens. The
    command fails if nothing is stored for the user or salt, or if a node may still serve it.
    """
    if (user is None) == (cache_salt_file is None):
        raise UsageError(
            "exactly one user or cache salt is required",
            field="--user",
            limit="--user or --cache-salt-file",
        )
    salt = "" if cache_salt_file is None else _read_salt(cache_salt_file)
    with open_store(connection, STORE_DEFAULT) as opened:
        done = (
            prompts.delete_salt(opened, salt) if user is None else prompts.delete_user(opened, user)
        )
    subject = "salt" if user is None else "user"
    if not (done.recorded or done.values or done.unconfirmed):
        if done.kept:
            found = f"all {done.kept} blocks of this user are pinned or shared"
        else:
            found = f"nothing is recorded for this {subject}"
        error = NotFoundError(f"nothing was erased: {found}. {_SCOPE}")
        if salt != salt.strip():
            error.hint = "the salt in the file starts or ends with white space"
        elif user is not None and not done.kept:
            error.hint = _USER_HINT
        raise error
    # Those that were found in the cache would leave out the blocks of a host that is away.
    summary = f"erased {done.recorded} blocks and {done.values} values"
    stopped = confirm_removal(connection, summary, replicas=done.unconfirmed)
    value = {
        "blocks": int(done),
        "values": done.values,
        "recorded_blocks": done.recorded,
        "kept_blocks": done.kept,
        "stopped_hosts": stopped,
        "note": _SCOPE,
    }
    kept = f"; kept {done.kept} shared blocks" if done.kept else ""
    print_result(as_json, value, f"{summary}{kept}{stopped_text(stopped)}")


def _read_salt(file: str) -> str:
    """Return the salt. No error shows it, or the flag's value, which may be the salt by mistake."""
    try:
        if file == "-":
            data = sys.stdin.buffer.read(_SALT_BYTES_MAX + 1)
        else:
            with Path(file).open("rb") as source:
                data = source.read(_SALT_BYTES_MAX + 1)
    except OSError as error:
        message = f"cannot read the file of the cache salt: {error.strerror}"
        raise FileError(message, field="--cache-salt-file") from None
    try:
        salt = data.decode(json.detect_encoding(data)).rstrip("\r\n")
    except UnicodeDecodeError:
        raise FileError("the cache salt is not UTF-8 text", field="--cache-salt-file") from None
    if not salt or len(data) > _SALT_BYTES_MAX:
        raise UsageError(
            "the cache salt is empty or too long",
            field="--cache-salt-file",
            limit=f"1 to {_SALT_BYTES_MAX} bytes",
        )
    return salt
