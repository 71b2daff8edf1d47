"""`kvorum edges`: lists edge nodes and sets the share of slots that they serve."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from kvorum.cli.commands.data.options import FileAddress, file_options
from kvorum.cli.commands.data.pins import single_copy_text
from kvorum.cli.commands.data.prompt_options import token_prompt
from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options, connection_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import NUMBER
from kvorum.client import AsyncAdmin
from kvorum.client.admin.edges import EdgeInfo
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import NotFoundError, UsageError
from kvorum.tools.prompts.pins import PinSize
from kvorum.tools.text import Table, format_count, format_size


@click.group("edges", cls=Group)
def command() -> None:
    """List edge nodes, and offload reads to them. `kvorum edge` runs one."""


@command.command("list")
@admin_options
def list_all(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the edge nodes and the offloaded share."""

    async def work(admin: AsyncAdmin) -> tuple[float, list[EdgeInfo]]:
        return await admin.edges.offloaded(), await admin.edges.list()

    share, edges = run_admin(connection, work)
    found = edge_reports(edges)
    text = f"{edge_table(found, share).plain()}\n\n{offload_text(share, len(found))}"
    print_result(as_json, {"offloaded": share, "edges": found}, text)


@command.command("offload")
@click.argument("share", type=NUMBER.with_field("SHARE"))
@admin_options
def offload(*, share: float, connection: ConnectionOptions, as_json: bool) -> None:
    """Have the edges serve reads of SHARE of the slots, such as 0.5 or 50%; 0 takes them back.

    A running autoscaler sets the share too.
    """

    async def work(admin: AsyncAdmin) -> int:
        await admin.edges.offload(share)
        return len(await admin.edges.list())

    count = run_admin(connection, work)
    print_result(as_json, {"offloaded": share, "edge_count": count}, offload_text(share, count))


@command.command("pin")
@click.option("--remove", is_flag=True, help="Unpin the prefix.")
@file_options
@connection_options
def pin(*, remove: bool, naming: FileAddress, connection: ConnectionOptions, as_json: bool) -> None:
    """Protect a stored prefix, given as token ids, from eviction in the core and at the edges.

    As with `Client.pin`, the pin has no name. Blocks that another pin needs stay pinned.
    """
    if not naming.by_tokens:
        raise UsageError(
            "the prefix is missing", field="--tokens", limit="--tokens or --token-file"
        )
    prompt = token_prompt(naming).resolved(connection)
    with prompt.keys(connection) as keys:
        blocks = keys.of(prompt.tokens or ())
        client, registry = keys.client, keys.client.core.pins
        if remove and not client.run(registry.unpin_prompt(blocks)):
            raise NotFoundError("the prefix has no such pin; `kvorum pins` lists them all")
        if not remove and not client.run(registry.pin_prompt(blocks)):
            raise NotFoundError("no block of the prefix is stored")
        size = PinSize.of(keys.chains, blocks)
    text = f"{'unpinned' if remove else 'pinned'} {format_count(size.stored, 'block')}"
    report = {"blocks": size.stored, "pinned": not remove, "single_copy": size.single_copy}
    print_result(as_json, report, text + single_copy_text(size))


def offload_text(share: float, count: int) -> str:
    """Describe the offload to `count` edges."""
    if share and not count:
        return f"{share:.0%} of the slots will be offloaded once an edge runs"
    return f"{share:.0%} of the slots are offloaded to {format_count(count, 'edge')}"


def edge_reports(edges: Sequence[EdgeInfo]) -> list[dict[str, Any]]:
    """Return the JSON form of edges."""
    fields = ("blocks", "used_bytes", "pinned_bytes", "arena_bytes", "lookup_hits", "lookup_misses")
    return [
        {
            "name": edge.name,
            "zone": edge.zone,
            "address": edge.address,
            "state": "up" if edge.ready else "not ready" if edge.status.reachable else "down",
            "http_url": edge.status.http_url or None,
            **{field: getattr(edge.status, field) for field in fields},
        }
        for edge in edges
    ]


def edge_table(edges: Sequence[dict[str, Any]], share: float) -> Table:
    """Return the table of `edge_reports`."""
    text = ("node", "zone", "address", "state")
    rows = [
        (
            *(edge[field] for field in ("name", "zone", "address", "state")),
            str(edge["blocks"]),
            *(format_size(edge[field]) for field in ("used_bytes", "pinned_bytes", "arena_bytes")),
            f"{edge['lookup_hits'] / max(edge['lookup_hits'] + edge['lookup_misses'], 1):.0%}",
        )
        for edge in edges
    ]
    columns = (*text, "blocks", "used", "pinned", "arena", "hits")
    return Table(f"Edges ({share:.0%} of the slots offloaded)", columns, rows, text)
