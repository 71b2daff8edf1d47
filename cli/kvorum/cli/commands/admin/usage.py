"""`kvorum usage`: shows usage, and manages price lists and the hot pool."""

from __future__ import annotations

import csv
import datetime as dt
import decimal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields, replace
from decimal import Decimal
from functools import partial
from typing import Any, Final

import click

from kvorum.cli.commands.data.options import FileAddress, token_options
from kvorum.cli.commands.data.prompt_options import token_prompt
from kvorum.cli.groups import with_subcommands
from kvorum.cli.options import admin_options, observer_options
from kvorum.cli.output import FunctionT, print_result
from kvorum.client import AsyncAdmin
from kvorum.client.admin.billing import DailyUsage
from kvorum.core.errors import PermissionDeniedError, shown
from kvorum.core.parsing.values import parse_date
from kvorum.core.pricing import EXACT, PriceList, format_amount
from kvorum.placement.cluster_file import DEFAULT_TENANT
from kvorum.tools.connection import ConnectionOptions, resolve_namespace, run_admin
from kvorum.tools.errors import NotFoundError, UsageError
from kvorum.tools.text import Table, flag_of
from kvorum.v1.prices import price_fields

_COLUMNS: Final = tuple(one.name for one in fields(DailyUsage))
_LABELS: Final = ("day", "tenant", "namespace", "name")
_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")
_DEFAULTS: Final = price_fields(PriceList())


@click.command("usage")
@click.option("--tenant", default="", help="Only this tenant.")
@click.option("--namespace", default="", help="Only namespaces of this name.")
@click.option("--since", metavar="YYYY-MM-DD", help="The first UTC day.")
@click.option("--until", metavar="YYYY-MM-DD", help="The last UTC day.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, without a total.")
@observer_options
def show(  # noqa: PLR0913  # one per flag
    *,
    tenant: str,
    namespace: str,
    since: str | None,
    until: str | None,
    as_csv: bool,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Show cached tokens and their cost by UTC day, tenant and namespace.

    A tenant sees its own usage, and the admin token everyone's.
    """
    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other", field="--csv")
    first = None if since is None else parse_date(since, "--since")
    last = None if until is None else parse_date(until, "--until")
    namespace = resolve_namespace(connection, namespace, tenant)
    found = run_admin(
        connection,
        lambda admin: admin.billing.usage(
            tenant=tenant, namespace=namespace, since=first, until=last
        ),
    )
    if not found and (tenant or namespace):
        run_admin(connection, partial(_check_scope, tenant, namespace))
    rows = [{name: _plain(getattr(one, name)) for name in _COLUMNS} for one in found]
    if as_csv:
        cells = ([_csv_cell(str(value)) for value in row.values()] for row in rows)
        csv.writer(sys.stdout, lineterminator="\n").writerows([_COLUMNS, *cells])
        return
    with decimal.localcontext(EXACT):
        total = {
            name: _plain(
                sum((getattr(one, name) for one in found), Decimal() if "cost" in name else 0)
            )
            for name in _COLUMNS
            if name not in _LABELS
        }
    text = _table([*rows, {"day": "total", **total}]) if rows else "no usage"
    print_result(as_json, {"usage": rows, "total": total}, text)


async def _check_scope(tenant: str, namespace: str, admin: AsyncAdmin) -> None:
    """Raise unless a tenant or a namespace exists, or has left usage. Either name may be empty."""
    try:
        tenants = [one.principal for one in await admin.credentials.all() if one.is_tenant]
    except PermissionDeniedError:  # a tenant's token, which needs no name
        tenants = [""]
    selected = [name for name in tenants if not name or tenant in ("", name)]
    if selected and not namespace:
        return
    for name in selected:
        if namespace in [one.name for one in await admin.namespaces(tenant=name)]:
            return
    if await admin.billing.usage(tenant=tenant, namespace=namespace):
        return
    if not selected:
        raise UsageError(
            f"unknown tenant {shown(tenant)}",
            field="--tenant",
            limit=f"one of {', '.join(tenants)}",
        )
    raise NotFoundError(
        f"--namespace is {shown(namespace)}, but no namespace or served model has that name; "
        "an engine creates its namespace at its first start"
    )


def _plain(value: object) -> object:
    """Return a value for JSON, in which amounts are text."""
    if isinstance(value, Decimal):
        return format_amount(value)
    return value.isoformat() if isinstance(value, dt.date) else value


def _csv_cell(text: str) -> str:
    """Keep a spreadsheet from evaluating a name such as "-a1"."""
    return f"'{text}" if text.startswith(_FORMULA_STARTS) else text


def _table(rows: Sequence[Mapping[str, Any]]) -> str:
    columns = tuple(rows[0])
    cells = [tuple(str(row.get(name, "")) for name in columns) for row in rows]
    return Table("", columns, cells, _LABELS).plain()


def _price_scope(function: FunctionT) -> FunctionT:
    tenant = click.option("--tenant", default="", help="Only for this tenant.")
    namespace = click.option("--namespace", default="", help="With --tenant: only this namespace.")
    return tenant(namespace(function))


def _schedule_option(name: str, text: str) -> Callable[[FunctionT], FunctionT]:
    return click.option(flag_of(name), default=_DEFAULTS[name], show_default=True, help=text)


def _price_row(tenant: str, namespace: str, found: PriceList) -> dict[str, Any]:
    return {"tenant": tenant or "*", "namespace": namespace or "*", **price_fields(found)}


@click.command("prices")
@observer_options
def list_prices(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the prices per token. The most specific list applies."""
    found = run_admin(connection, lambda admin: admin.billing.prices())
    rows = [_price_row(*scope, one) for scope, one in found.items()]
    print_result(as_json, {"prices": rows}, _table(rows))


@click.command("set-price")
@click.argument("list_price", metavar="PRICE")
@_price_scope
@_schedule_option("base_tokens", "Leading tokens that get the base discount.")
@_schedule_option("base_discount", "Their discount, such as 0.5 or 50%.")
@_schedule_option("step_tokens", "Tokens per step after them.")
@_schedule_option("step_discount", "What each step adds to the discount.")
@_schedule_option("steps_end_tokens", "Where the steps end; later tokens keep the last discount.")
@admin_options
def set_prices(
    *,
    tenant: str,
    namespace: str,
    connection: ConnectionOptions,
    as_json: bool,
    **values: Any,  # noqa: ANN401  # the fields of a price list
) -> None:
    """Set the list PRICE of an uncached token, such as 0.0000025 or 2.50/1M, and the discounts.

    Usage that is already recorded keeps its cost.
    """
    wanted = PriceList(**values)
    namespace = resolve_namespace(connection, namespace, tenant)
    run_admin(
        connection,
        lambda admin: admin.billing.set_prices(wanted, tenant=tenant, namespace=namespace),
    )
    row = _price_row(tenant, namespace, wanted)
    print_result(as_json, row, _table([row]))


@click.command("remove-price")
@_price_scope
@admin_options
def remove_prices(
    *, tenant: str, namespace: str, connection: ConnectionOptions, as_json: bool
) -> None:
    """Remove a price list, so that the next more general one applies."""
    namespace = resolve_namespace(connection, namespace, tenant)
    if not run_admin(
        connection, lambda admin: admin.billing.set_prices(None, tenant=tenant, namespace=namespace)
    ):
        raise NotFoundError(f"no price list is set for {tenant or '*'}/{namespace or '*'}")
    print_result(as_json, {"removed": True}, "removed the price list")


def _hot_scope(function: FunctionT) -> FunctionT:
    tenant = click.option(
        "--tenant", default=DEFAULT_TENANT, show_default=True, help="Tenant of the namespace."
    )
    return click.argument("name")(tenant(function))


_HOT_NAMESPACE: Final = click.option(
    "--namespace", envvar="KVORUM_NAMESPACE", required=True, help="Namespace of the prefix."
)


@click.command("hot-pool")
@observer_options
def list_hot(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the prefixes whose cached tokens are free."""
    rows = list(map(asdict, run_admin(connection, lambda admin: admin.billing.hot_prefixes())))
    print_result(as_json, {"prefixes": rows}, _table(rows) if rows else "the hot pool is empty")


@click.command("add-hot")
@_hot_scope
@_HOT_NAMESPACE
@token_options
@admin_options
def add_hot(
    *, name: str, tenant: str, naming: FileAddress, connection: ConnectionOptions, as_json: bool
) -> None:
    """Make the full blocks of a prefix, given as token ids, free under NAME. It is not pinned."""
    if not naming.by_tokens:
        raise UsageError(
            "the prefix is missing", field="--tokens", limit="--tokens or --token-file"
        )
    namespace = resolve_namespace(connection, naming.namespace, tenant)
    prompt = replace(token_prompt(naming), namespace=namespace)
    scheme = prompt.scheme(connection, tenant)
    if scheme.is_vllm and (prompt.extras.adapter or prompt.extras.media):
        raise UsageError(
            "only vLLM's engines know the identity of an adapter or an image",
            field="--adapter" if prompt.extras.adapter else "--media",
        )
    prefix = scheme.billed(prompt.tokens or ())
    added = run_admin(
        connection,
        lambda admin: admin.billing.set_hot_prefix(name, prefix, scheme.extras, tenant, namespace),
    )
    print_result(as_json, asdict(added), f"{added.tokens} tokens of {name} are free")


@click.command("remove-hot")
@_hot_scope
@_HOT_NAMESPACE
@admin_options
def remove_hot(
    *, name: str, tenant: str, namespace: str, connection: ConnectionOptions, as_json: bool
) -> None:
    """Charge for the prefix NAME again."""
    namespace = resolve_namespace(connection, namespace, tenant)
    if not run_admin(
        connection,
        lambda admin: admin.billing.remove_hot_prefix(name, tenant=tenant, namespace=namespace),
    ):
        raise NotFoundError(f"{tenant}/{namespace} has no hot prefix {name}")
    print_result(as_json, {"removed": True}, f"removed {name} from the hot pool")


command = with_subcommands(
    show, list_prices, set_prices, remove_prices, list_hot, add_hot, remove_hot
)
