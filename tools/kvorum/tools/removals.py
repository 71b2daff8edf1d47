"""Makes a command that removes data or access fail while a node may still serve it."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from kvorum.client import AsyncAdmin, UnconfirmedNode
from kvorum.core.errors import KvorumError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import UnconfirmedError
from kvorum.tools.text import format_uptime

_NODES_SHOWN: Final = 16


def confirm_removal(
    connection: ConnectionOptions,
    change: str,
    *,
    namespace: str = "",
    tenant: str = "",
    replicas: Collection[str] | None = None,
) -> list[str]:
    """Wait until no node serves what a change has removed.

    Args:
        connection: its timeout limits the wait.
        change: a clause that says what has been committed, such as "namespace kv is deleted".
        namespace: the only one that it concerns, if any.
        tenant: with the admin token, the only tenant that it concerns, if any.
        replicas: for a delete of blocks, its `unconfirmed`. Blocks are deleted on their replicas
            and not through the control group, so that decides which members count.

    Returns:
        The host nodes that do not serve, but may have the data on their drives until they return.

    Raises:
        UnconfirmedError: a node may still serve it.
    """

    async def work(admin: AsyncAdmin) -> list[UnconfirmedNode]:
        if replicas is None:
            return await admin.confirm_removal(namespace, tenant=tenant)
        cluster_map = await admin.cluster_map()
        members = filter(cluster_map.has_member, sorted(replicas))
        others = await admin.confirm_removal(namespace, tenant=tenant, members=False)
        return [*(UnconfirmedNode(name, "member", math.inf) for name in members), *others]

    try:
        nodes = run_admin(connection, work)
    except KvorumError as error:
        raise UnconfirmedError(
            f"{change}, but the nodes could not confirm it: {error.message}",
            hint="`kvorum status` shows which nodes are cut off",
        ) from error
    if serving := [node for node in nodes if node.lease_left_s]:
        raise _still_served(change, serving)
    return [node.name for node in nodes if node.role == "host"]


def stopped_text(hosts: Sequence[str]) -> str:
    """Return a suffix that names the hosts which `confirm_removal` has returned."""
    if not hosts:
        return ""
    return f"; these hosts are away, and apply this before they serve again: {', '.join(hosts)}"


def _still_served(change: str, nodes: Sequence[UnconfirmedNode]) -> UnconfirmedError:
    """Return the error for nodes that may still serve what a change has removed."""
    now = datetime.now(UTC)
    longest_first = sorted(nodes, key=lambda node: -node.lease_left_s)
    described = [_describe(node, now) for node in longest_first[:_NODES_SHOWN]]
    if len(nodes) > _NODES_SHOWN:
        described.append(f"{len(nodes) - _NODES_SHOWN} more, which --json lists")
    values: list[dict[str, Any]] = [
        {"name": node.name, "role": node.role, "lease_ends": _lease_end(node, now)}
        for node in longest_first
    ]
    return UnconfirmedError(
        f"{change}, but these nodes have not confirmed it and may still serve: "
        + ", ".join(described),
        hint="each applies the change when it reconnects, and a stopped node serves nothing",
        nodes=values,
    )


def _describe(node: UnconfirmedNode, now: datetime) -> str:
    if (end := _lease_end(node, now)) is None:
        return f"{node.name} (until it reconnects)"
    left = format_uptime(math.ceil(node.lease_left_s))
    return f"{node.name} (its lease ends in {left}, at {end})"


def _lease_end(node: UnconfirmedNode, now: datetime) -> str | None:
    if math.isinf(node.lease_left_s):
        return None
    # A second more, because the format drops the fraction.
    return (now + timedelta(seconds=node.lease_left_s + 1)).isoformat(timespec="seconds")
