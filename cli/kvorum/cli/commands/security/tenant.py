"""`kvorum tenant`: adds, lists and removes tenants and rotates their tokens."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.commands.security.token import (
    behind_text,
    issue,
    output_option,
    overwrite_option,
    rotate_principal,
    rotation_options,
)
from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options, common_options, connection_options
from kvorum.cli.output import print_result
from kvorum.client import AsyncAdmin
from kvorum.client.admin.credentials import TokenChange
from kvorum.core.validation import check_name
from kvorum.placement.credentials import ANONYMOUS, Credential, Token
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.text import Table

_DIGEST_SHOWN: Final = 12


@click.group("tenant", cls=Group)
def command() -> None:
    """Add, list and remove tenants, and rotate their tokens, while the cluster serves."""


@command.command("list")
@connection_options
@admin_options
@common_options
def list_all(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the tenants with the SHA-256 and expiry of each valid token."""
    tenants = run_admin(connection, _tenants)
    rows: list[tuple[str, ...]] = [
        (one.principal, token.sha256[:_DIGEST_SHOWN] or "(no token)", _expiry(token) or "never")
        for one in tenants
        for token in one.tokens
    ]
    value = [
        {
            "name": one.principal,
            "tokens": [{"sha256": t.sha256, "expires": _expiry(t)} for t in one.tokens],
        }
        for one in tenants
    ]
    columns = ("tenant", "token sha256", "expires")
    print_result(as_json, {"tenants": value}, Table("Tenants", columns, rows, columns).plain())


@command.command("add")
@click.argument("name")
@output_option
@overwrite_option
@connection_options
@admin_options
@common_options
def add(
    *,
    name: str,
    outputs: Sequence[Path],
    overwrite: bool,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Add the tenant NAME and print its token, which the cluster does not keep."""

    async def work(admin: AsyncAdmin, token: str) -> TokenChange:
        change = await admin.credentials.add_tenant(name, token)
        for warning in await _isolation_warnings(admin):
            click.echo(f"warning: {warning}", err=True)
        return change

    issue(name, work, outputs, connection, overwrite=overwrite, as_json=as_json)


@command.command("remove")
@click.argument("name")
@click.option("--delete-namespaces", is_flag=True, help="Delete its namespaces with their data.")
@connection_options
@admin_options
@common_options
def remove(
    *, name: str, delete_namespaces: bool, connection: ConnectionOptions, as_json: bool
) -> None:
    """Remove the tenant NAME and revoke its tokens."""
    behind = run_admin(
        connection,
        lambda admin: admin.credentials.remove_tenant(name, delete_namespaces=delete_namespaces),
    )
    value = {"tenant": name, "behind": list(behind)}
    print_result(as_json, value, f"tenant {name} removed{behind_text(behind)}")


@command.command("rotate")
@click.argument("name")
@rotation_options
def rotate(*, name: str, **options: Any) -> None:  # noqa: ANN401  # see `rotation_options`
    """Print a new token for the tenant NAME. Its other tokens stay valid for the overlap."""
    rotate_principal(check_name(name, "tenant"), **options)


async def _tenants(admin: AsyncAdmin) -> list[Credential]:
    return [one for one in await admin.credentials.all() if one.is_tenant]


async def _isolation_warnings(admin: AsyncAdmin) -> list[str]:
    """Return the ways in which a cluster that had one tenant does not isolate a second yet."""
    warnings = []
    if any(token.sha256 == ANONYMOUS for one in await _tenants(admin) for token in one.tokens):
        warnings.append(
            "callers without a token are still the tenant default; to require a token, run "
            "`kvorum tenant rotate default`"
        )
    nodes = await admin.status()
    if shared := [one.info.name for one in nodes if one.counters.get("bulk_arena_shared")]:
        warnings.append(
            f"clients on the hosts of {', '.join(shared)} may have mapped the arena, and can read "
            "any tenant's blocks there until they or the node restart"
        )
    return warnings


def _expiry(token: Token) -> str | None:
    if not token.expires_ms:
        return None
    return datetime.fromtimestamp(token.expires_ms / 1000, UTC).isoformat(timespec="seconds")
