"""`kvorum prices`: shows and sets the prices that local placement and the cost reports use."""

from __future__ import annotations

from dataclasses import asdict, replace

import click

from kvorum.cli.commands.status.command import check_admitted, cluster_prices
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import GB_PRICE, HOUR_PRICE, NUMBER, RATE
from kvorum.core.config.zone_prices import GB, PRICES_POLICY, ZonePrices
from kvorum.core.errors import UnavailableError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import UsageError


@click.command("prices")
@click.option("--cross-zone-price", type=GB_PRICE, help="Of 1 GB between zones; 0 if that is free.")
@click.option("--gpu-price", type=HOUR_PRICE, help="Of one GPU for an hour.")
@click.option(
    "--gpu-kv-rate",
    "prefill_bytes_per_s",
    type=RATE,
    help="KV that one GPU computes, such as 4GB/s; `kvorum plan` estimates it.",
)
@click.option(
    "--copy-share",
    type=NUMBER,
    help="Share of the saved GPU cost that copies in other zones may spend, such as 10%.",
)
@click.option("--reset", is_flag=True, help="Return to the nodes' settings and the cluster file.")
@admin_options
def command(
    *, reset: bool, connection: ConnectionOptions, as_json: bool, **changes: float | None
) -> None:
    """Show the prices of cross-zone traffic and GPU time, and change the given ones.

    With a cross-zone price, new namespaces of model KV use local placement. To switch an existing
    one: kvorum namespace update NAME --locality local
    """
    given = {name: value for name, value in changes.items() if value is not None}
    if reset:
        if given:
            raise UsageError("--reset cannot be combined with a price", field="--reset")
        run_admin(connection, lambda admin: admin.policies.set(PRICES_POLICY, b""))
        print_result(as_json, {"reset": True}, "the nodes use their configured prices again")
        return
    # The policy first, because a node may not have applied the latest one yet.
    stored = run_admin(connection, lambda admin: admin.policies.get(PRICES_POLICY))
    prices = replace(ZonePrices.decode(stored) if stored else _configured(connection), **given)
    if given:
        run_admin(connection, lambda admin: admin.policies.set(PRICES_POLICY, prices.encode()))
    derived = {"recompute_price": prices.recompute_price, "fetch_cheaper": prices.is_fetch_cheaper}
    print_result(as_json, asdict(prices) | derived, _describe(prices))


def _configured(connection: ConnectionOptions) -> ZonePrices:
    with connection.observer() as client:
        nodes = client.status()
    check_admitted(nodes)
    if (prices := cluster_prices(nodes)) is None:
        raise UnavailableError("no member responded", field="members")
    return prices


def _describe(prices: ZonePrices) -> str:
    remote = "are fetched" if prices.is_fetch_cheaper else "are recomputed"
    return (
        f"between zones: {prices.cross_zone_price:g} per GB\n"
        f"recomputing: {prices.recompute_price:.2g} per GB, from {prices.gpu_price:g} per GPU hour "
        f"and {prices.prefill_bytes_per_s / GB:g} GB/s of KV per GPU\n"
        f"With local placement, hits in other zones {remote}, and copies in other zones may spend "
        f"{prices.copy_share:.0%} of the saving."
    )
