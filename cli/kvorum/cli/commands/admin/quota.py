"""`kvorum quota`: shows and sets tenant quotas."""

from __future__ import annotations

import click

from kvorum.cli.commands.status.tenants import tenant_reports, tenant_table
from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import SIZE
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.text import format_size


@click.group("quota", cls=Group)
def command() -> None:
    """Show and set each tenant's quota per node, which covers both tiers."""


@command.command("list")
@admin_options
def list_all(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List each tenant's quota, and its use of the memory and the drives of members and hosts."""
    quotas = run_admin(connection, lambda admin: admin.quotas())
    tenants = tenant_reports(run_admin(connection, lambda admin: admin.status()), quotas)
    print_result(as_json, {"quotas": quotas, "tenants": tenants}, tenant_table(tenants).plain())


@command.command("set")
@click.argument("tenant")
@click.argument("quota_bytes", metavar="SIZE", type=SIZE)
@admin_options
def set_one(*, tenant: str, quota_bytes: int, connection: ConnectionOptions, as_json: bool) -> None:
    """Limit all namespaces of TENANT to SIZE per node, such as 8GiB; 0 removes the limit.

    Strong data counts first, and strong writes beyond the limit fail with QUOTA. The eventual tier
    gets the rest, and evicts the tenant's own blocks. With a disk, the tenant gets the same share
    of it as of the arena. To limit one namespace:

    \b
      kvorum namespace update NAME --tenant TENANT --quota SIZE
    """  # noqa: D301  # click needs a real backspace character
    behind = run_admin(connection, lambda admin: admin.set_quota(tenant, quota_bytes))
    held = f"at most {format_size(quota_bytes)}" if quota_bytes else "any number of bytes"
    text = f"{tenant} may hold {held} on each node"
    if behind:
        text += f"; not reached yet: {', '.join(behind)}"
    value = {"tenant": tenant, "quota_bytes": quota_bytes, "behind": list(behind)}
    print_result(as_json, value, text)
