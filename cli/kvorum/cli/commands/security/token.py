"""`kvorum token`: rotates the admin, peer and host tokens. `kvorum tenant` shares its options."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from kvorum.cli.commands.security.certs import LIFETIME_S_DEFAULT, open_bundles
from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result, stacked
from kvorum.cli.parameters import duration, is_on_command_line
from kvorum.client import AsyncAdmin
from kvorum.client.admin.credentials import OVERLAP_S_MAX, TokenChange, new_token
from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnauthenticatedError
from kvorum.core.limits import CLUSTER_FILE_CHARS_MAX
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.credentials import ADMIN, HOST, PEER, token_digest
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import CommandError, FileError, UnconfirmedError, UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.local.cluster import write_private
from kvorum.tools.removals import confirm_removal, stopped_text
from kvorum.tools.text import format_uptime

_NO_BUNDLES: Final = (
    "note: no bundle was updated, as the command uses no file in the directory of `kvorum init`"
)
_BUNDLES_SHOWN_MAX: Final = 9

output_option = click.option(
    "--output",
    "outputs",
    multiple=True,
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the token to this token file or cluster file instead of printing it; repeatable.",
)
overwrite_option = click.option(
    "--overwrite",
    is_flag=True,
    help="Also replace a token in an --output that this cluster does not accept for that role.",
)


rotation_options: Final = stacked(
    click.option(
        "--overlap",
        "overlap_s",
        type=duration(0.0, OVERLAP_S_MAX),
        default="1h",
        show_default=True,
        help="How long the other tokens stay valid; 0 revokes them at once.",
    ),
    click.option("--finish", is_flag=True, help="Only revoke all tokens but the newest."),
    output_option,
    overwrite_option,
    admin_options,
)
"""Adds the flags that `rotate_principal` takes."""


@click.group("token", cls=Group)
def command() -> None:
    """Rotate the admin, peer and host tokens while the cluster serves."""


@command.command("rotate")
@click.argument("role", type=click.Choice(("admin", "peer", "host")))
@rotation_options
def rotate(*, role: str, **options: Any) -> None:  # noqa: ANN401  # see `rotation_options`
    """Print a new admin, peer or host token. The others stay valid for the overlap.

    If the command uses a bundle or the CA in the directory of `kvorum init`, it updates the files
    and bundles there. Distribute them before the overlap ends. Nodes read a
    new token from their file without a restart. If the admin token is lost, pass the peer token as
    --admin-token.

    The host token is for the --host-token-file of host nodes and edges. Rotate it to get one for a
    cluster that has no host.token, and after a leak of the peer token.
    """
    rotate_principal(f"@{role}", **options)
    if role == "peer":
        click.echo(
            "note: update every node's cluster file or token file; until then, a node also accepts "
            "the token in its own file",
            err=True,
        )


def rotate_principal(  # noqa: PLR0913  # click gives each flag as an argument
    principal: str,
    *,
    overlap_s: float,
    finish: bool,
    outputs: Sequence[Path],
    overwrite: bool,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Start or finish a rotation, and print the result."""
    change = f"only the newest token of {principal.lstrip('@')} is valid"
    tenant = "" if principal.startswith("@") else principal
    if not finish:
        token = issue(
            principal,
            lambda admin, token: admin.credentials.rotate(principal, token, overlap_s=overlap_s),
            outputs,
            connection,
            overwrite=overwrite,
            as_json=as_json,
        )
        if connection.tls_ca is not None and cluster_directory(connection, outputs) is None:
            click.echo(_NO_BUNDLES, err=True)
        if overlap_s:
            click.echo(f"The other tokens end within {format_uptime(overlap_s)}.", err=True)
            return
        valid = replace(connection, token=token) if principal == ADMIN else connection
        stopped = confirm_removal(valid, change, tenant=tenant)
        click.echo(change + stopped_text(stopped), err=True)
        return
    if outputs:
        raise UsageError("--finish creates no token to write", field="--output")
    if overlap_s and is_on_command_line("overlap_s"):
        raise UsageError("--finish revokes the other tokens at once", field="--overlap")
    behind = run_admin(connection, lambda admin: admin.credentials.finish_rotation(principal))
    try:
        stopped = confirm_removal(connection, change, tenant=tenant)
    except UnconfirmedError as error:
        # An operator who has revoked the token in use has only the response to the change itself.
        if behind or not isinstance(error.__cause__, UnauthenticatedError | PermissionDeniedError):
            raise
        stopped = []
    value = {"principal": principal, "behind": stopped}
    print_result(as_json, value, change + stopped_text(stopped))


def issue(
    principal: str,
    register: Callable[[AsyncAdmin, str], Coroutine[Any, Any, TokenChange]],
    outputs: Sequence[Path],
    connection: ConnectionOptions,
    *,
    overwrite: bool,
    as_json: bool,
) -> str:
    """Register a random token, write it to `outputs` or alone to stdout, and return it.

    The directory of `kvorum init` gets it too, if the command uses a file of that.
    """
    token = new_token()
    edits = {path: _with_token(path, principal, token) for path in outputs}
    directory = cluster_directory(connection, outputs)

    async def work(admin: AsyncAdmin) -> TokenChange:
        if not overwrite:
            await _check_replaced(admin, principal, edits)
        return await register(admin, token)

    behind = run_admin(connection, work).behind
    value = {"principal": principal, "behind": list(behind)}
    if behind:
        click.echo(f"warning: token registered; not reached yet: {', '.join(behind)}", err=True)
    try:
        for path, edit in edits.items():
            write_private(path, edit.text)
        if directory is not None:
            _update_directory(directory, principal, token)
    except (CommandError, InvalidArgumentError):
        print_result(as_json, value | {"token": token}, token)  # it is already in effect
        raise
    if not outputs:
        print_result(as_json, value | {"token": token}, token)
        return token
    files = [str(path) for path in edits]
    print_result(as_json, value | {"files": files}, f"token written to {', '.join(files)}")
    return token


def cluster_directory(connection: ConnectionOptions, outputs: Sequence[Path]) -> Path | None:
    """Return the directory of `kvorum init` that has the command's bundle, CA or output."""
    if connection.tls_ca is None:
        return None
    from kvorum.tools.install.bundles import find_directory  # noqa: PLC0415  # loads cryptography

    return find_directory((connection.tls_ca, *outputs), connection.token)


def _update_directory(directory: Path, principal: str, token: str) -> None:
    """Write a token, and the bundles that have it. A later renewal takes it from there."""
    from kvorum.tools.install.bundles import token_file  # noqa: PLC0415  # loads cryptography

    write_private(directory / token_file(principal), f"{token}\n")
    if principal in (ADMIN, PEER):
        path = directory / "cluster.toml"
        write_private(path, _with_token(path, principal, token).text)
    bundles = open_bundles(directory)
    if principal not in (ADMIN, PEER, HOST):
        bundles.add_client(principal, LIFETIME_S_DEFAULT)
    written = bundles.write()
    changed = [str(path) for path, bundle in written.items() if token in bundle.render()]
    if len(changed) > _BUNDLES_SHOWN_MAX:
        changed[_BUNDLES_SHOWN_MAX:] = [f"and {len(changed) - _BUNDLES_SHOWN_MAX} more"]
    if changed:
        title = "Install or hand out these bundles, which have the new token:"
        click.echo("\n  ".join([title, *changed]), err=True)
    for path, bundle in written.items():
        if principal == DEFAULT_TENANT and bundle.client and not bundle.client.token:
            click.echo(f"note: {path} is of no tenant, so it has no token", err=True)


class _Edit(NamedTuple):
    """The new text of a file, and the token that it has now; empty for none."""

    text: str
    replaced: str


async def _check_replaced(admin: AsyncAdmin, principal: str, edits: Mapping[Path, _Edit]) -> None:
    """Refuse to replace what may be the only copy of another cluster's or role's token."""
    replaced = {path: edit.replaced for path, edit in edits.items() if edit.replaced}
    if not replaced:
        return
    credentials = await admin.credentials.all()
    valid = {
        token.sha256 for one in credentials if one.principal == principal for token in one.tokens
    }
    for path, token in replaced.items():
        if token_digest(token) not in valid:
            raise FileError(
                f"{path} does not have a valid token of {principal.lstrip('@')} in this cluster",
                field="--output",
                hint="if it has expired, --overwrite replaces it",
            )


def _with_token(path: Path, principal: str, token: str) -> _Edit:
    """Return the change to a token file or cluster file; refuse any other file."""
    text = read_file(path, "--output", CLUSTER_FILE_CHARS_MAX) if path.exists() else ""
    if len(text.split()) <= 1:
        return _Edit(token + "\n", text.strip())
    if principal in (ADMIN, PEER):
        field = f"{principal.lstrip('@')}_token"
        with suppress(InvalidArgumentError):
            file = ClusterFile.parse(text)
            wanted = replace(file, **{field: token})  # type: ignore[arg-type]  # a str field
            replaced = getattr(file, field)
            edited = text.replace(replaced, token)  # keeps comments
            if ClusterFile.parse(edited) != wanted:
                edited = wanted.render()
            return _Edit(edited, replaced)
    raise UsageError(f"{path} is not a token file and would be overwritten", field="--output")
