"""`kvorum token`: rotates the admin, peer and host tokens. `kvorum tenant` shares its options."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options, common_options, connection_options
from kvorum.cli.output import FunctionT, print_result
from kvorum.cli.parameters import duration
from kvorum.client import AsyncAdmin
from kvorum.client.admin.credentials import OVERLAP_S_MAX, TokenChange, new_token
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.limits import CLUSTER_FILE_CHARS_MAX
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import ADMIN, PEER, token_digest
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.local.cluster import write_private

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


def rotation_options(function: FunctionT) -> FunctionT:
    """Add the flags that `rotate_principal` takes."""
    options = (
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
        connection_options,
        admin_options,
        common_options,
    )
    for option in reversed(options):
        function = option(function)
    return function


@click.group("token", cls=Group)
def command() -> None:
    """Rotate the admin, peer and host tokens while the cluster serves."""


@command.command("rotate")
@click.argument("role", type=click.Choice(("admin", "peer", "host")))
@rotation_options
def rotate(*, role: str, **options: Any) -> None:  # noqa: ANN401  # see `rotation_options`
    """Print a new admin, peer or host token. The others stay valid for the overlap.

    Distribute it before the overlap ends, for example with --output cluster.toml. Nodes read a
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
    if not finish:
        issue(
            principal,
            lambda admin, token: admin.credentials.rotate(principal, token, overlap_s=overlap_s),
            outputs,
            connection,
            overwrite=overwrite,
            as_json=as_json,
        )
        return
    if outputs:
        raise UsageError("--finish creates no token to write", field="--output")
    behind = run_admin(connection, lambda admin: admin.credentials.finish_rotation(principal))
    text = f"only the newest token of {principal.lstrip('@')} is valid{behind_text(behind)}"
    print_result(as_json, {"principal": principal, "behind": list(behind)}, text)


def issue(
    principal: str,
    register: Callable[[AsyncAdmin, str], Coroutine[Any, Any, TokenChange]],
    outputs: Sequence[Path],
    connection: ConnectionOptions,
    *,
    overwrite: bool,
    as_json: bool,
) -> None:
    """Register a random token, then write it to `outputs` or alone to stdout."""
    token = new_token()
    edits = {path: _with_token(path, principal, token) for path in outputs}

    async def work(admin: AsyncAdmin) -> TokenChange:
        if not overwrite:
            await _check_replaced(admin, principal, edits)
        return await register(admin, token)

    behind = run_admin(connection, work).behind
    value = {"principal": principal, "behind": list(behind)}
    if behind:
        click.echo(f"warning: token registered{behind_text(behind)}", err=True)
    if not outputs:
        print_result(as_json, value | {"token": token}, token)
        return
    try:
        for path, edit in edits.items():
            write_private(path, edit.text)
    except FileError:
        print_result(as_json, value | {"token": token}, token)  # it is already in effect
        raise
    files = [str(path) for path in edits]
    print_result(as_json, value | {"files": files}, f"token written to {', '.join(files)}")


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


def behind_text(behind: Sequence[str]) -> str:
    """Return a suffix that names the nodes that have not applied a change."""
    return f"; not reached yet: {', '.join(behind)}" if behind else ""
