"""`kvorum tenant`: adds, lists and removes tenants and rotates their tokens."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.commands.security.certs import open_bundles
from kvorum.cli.commands.security.token import (
    cluster_directory,
    issue,
    output_option,
    overwrite_option,
    rotate_principal,
    rotation_options,
)
from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import SIZE
from kvorum.client import AsyncAdmin
from kvorum.core.status.tenants import ANONYMOUS_AGE
from kvorum.core.validation import check_name
from kvorum.placement.credentials import Credential, Token
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.removals import confirm_removal, stopped_text
from kvorum.tools.text import Table, format_size, format_uptime

_DIGEST_SHOWN: Final = 12
_NO_BUNDLE: Final = """\
No bundle was written, because the CA's directory is not here. Clients of {name} need this token
and a client certificate. On Kubernetes, put both into a Secret of that team."""
_SECOND_TENANT: Final = """\
With a second tenant, nodes stop sharing their memory, unless share_arena_across_tenants is set:
local engines keep running, and read through the slower socket. A node that has shared its memory
first moves its blocks. Meanwhile it takes no stores, and evicts what it has no memory to copy."""
_OWNER_ONLY: Final = """\
Your own programs still act as the tenant default without a token. Once you admit other users,
they need one: see `kvorum tenant rotate default`."""
_NO_QUOTA: Final = """\
{name} has no quota, so it can evict other tenants' blocks: see `kvorum quota set`."""


@click.group("tenant", cls=Group)
def command() -> None:
    """Add, list and remove tenants, and rotate their tokens, while the cluster serves."""


@command.command("list")
@admin_options
def list_all(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the tenants with the SHA-256 and expiry of each valid token.

    While callers without a token are accepted, it also shows when the last one was seen.
    """
    tenants = run_admin(connection, _tenants)
    rows: list[tuple[str, ...]] = [
        (one.principal, token.sha256[:_DIGEST_SHOWN] or "(no token)", _expiry(token) or "never")
        for one in tenants
        for token in one.tokens
    ]
    listed = [
        {
            "name": one.principal,
            "tokens": [{"sha256": t.sha256, "expires": _expiry(t)} for t in one.tokens],
        }
        for one in tenants
    ]
    columns = ("tenant", "token sha256", "expires")
    text, last_s = Table("Tenants", columns, rows, columns).plain(), None
    if any(one.is_open for one in tenants):
        last_s = run_admin(connection, _last_call_without_token_s)
        when = "none since the nodes started" if last_s is None else f"{format_uptime(last_s)} ago"
        text += f"\nLast call without a token: {when}."
    print_result(as_json, {"tenants": listed, "last_call_without_token_s": last_s}, text)


@command.command("add")
@click.argument("name")
@click.option(
    "--quota",
    "quota_bytes",
    type=SIZE,
    default=0,
    help="Limit the tenant to this much memory on each node, and the same share of its drives.",
)
@output_option
@overwrite_option
@admin_options
def add(  # click gives each flag as an argument
    *,
    name: str,
    quota_bytes: int,
    outputs: Sequence[Path],
    overwrite: bool,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Add the tenant NAME and print its token, which the cluster does not keep.

    If the command uses a bundle or the CA in the directory of `kvorum init`, it also writes the
    tenant's bundle there, as clients/NAME.bundle.
    """
    directory = cluster_directory(connection, outputs)
    if directory is not None:
        open_bundles(directory).check_tenant(name)
    others = run_admin(connection, _tenants)
    issue(
        name,
        lambda admin, token: admin.credentials.add_tenant(name, token),
        outputs,
        connection,
        overwrite=overwrite,
        as_json=as_json,
    )
    if directory is None and connection.tls_ca is not None:
        click.echo(_NO_BUNDLE.format(name=name), err=True)
    if any(one.is_open for one in others):
        click.echo(_OWNER_ONLY, err=True)
    if len(others) == 1:
        click.echo(_SECOND_TENANT, err=True)
    if quota_bytes:
        run_admin(connection, lambda admin: admin.set_quota(name, quota_bytes))
        click.echo(f"{name} may hold at most {format_size(quota_bytes)} on each node.", err=True)
    elif others:
        click.echo(_NO_QUOTA.format(name=name), err=True)


@command.command("remove")
@click.argument("name")
@click.option("--delete-namespaces", is_flag=True, help="Delete its namespaces with their data.")
@admin_options
def remove(
    *, name: str, delete_namespaces: bool, connection: ConnectionOptions, as_json: bool
) -> None:
    """Remove the tenant NAME and revoke its tokens."""
    check_name(name, "tenant")
    if name not in [one.principal for one in run_admin(connection, _tenants)]:
        # This may repeat a command that has failed.
        confirm_removal(connection, f"tenant {name} does not exist", tenant=name)
    run_admin(
        connection,
        lambda admin: admin.credentials.remove_tenant(name, delete_namespaces=delete_namespaces),
    )
    stopped = confirm_removal(connection, f"tenant {name} is removed", tenant=name)
    value = {"tenant": name, "behind": stopped}
    print_result(as_json, value, f"tenant {name} removed{stopped_text(stopped)}")


@command.command("rotate")
@click.argument("name")
@rotation_options
def rotate(*, name: str, **options: Any) -> None:  # noqa: ANN401  # see `rotation_options`
    """Print a new token for the tenant NAME. Its other tokens stay valid for the overlap.

    So do calls without a token, if NAME accepts those. If the command uses a bundle or the CA in
    the directory of `kvorum init`, it updates the bundles there.
    """
    rotate_principal(check_name(name, "tenant"), **options)


async def _tenants(admin: AsyncAdmin) -> list[Credential]:
    return [one for one in await admin.credentials.all() if one.is_tenant]


async def _last_call_without_token_s(admin: AsyncAdmin) -> float | None:
    counters = [one.counters for one in await admin.status()]
    counters += [one.counters for one in await admin.hosts()]
    counters += [one.status.counters for one in await admin.edges.list()]
    ages_ms = [one[ANONYMOUS_AGE] for one in counters if ANONYMOUS_AGE in one]
    return min(ages_ms) / 1000 if ages_ms else None


def _expiry(token: Token) -> str | None:
    if not token.expires_ms:
        return None
    return datetime.fromtimestamp(token.expires_ms / 1000, UTC).isoformat(timespec="seconds")
