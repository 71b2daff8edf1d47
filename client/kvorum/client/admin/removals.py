"""Waits until no node serves what has been removed: a namespace, blocks or a token."""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass
from typing import Final

from kvorum.client.admin.failover import FailoverCaller
from kvorum.core.errors import KvorumError
from kvorum.v1 import namespace_pb2

_PAUSE_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class UnconfirmedNode:
    """A node that has not confirmed a removal. It applies the removal when it reconnects.

    Attributes:
        name: name of the node.
        role: "member", "host" or "edge".
        lease_left_s: for how long it may still serve what was removed. It is infinite for a member,
            which needs no lease, and 0 for a node that has stopped serving.
    """

    name: str
    role: str
    lease_left_s: float


async def wait_removed(
    failover: FailoverCaller,
    request: namespace_pb2.ConfirmRemovalRequest,
    timeout_s: float,
    *,
    members: bool,
) -> list[UnconfirmedNode]:
    """See `AsyncAdmin.confirm_removal`."""
    deadline_s = time.monotonic() + timeout_s
    ends_s = await _lease_ends_s(failover, request)
    if not members:
        ends_s = {(name, role): one for (name, role), one in ends_s.items() if role != "member"}
    while (last_s := max(ends_s.values(), default=0.0)) > (now_s := time.monotonic()):
        if now_s >= deadline_s:
            break
        await asyncio.sleep(min(_PAUSE_S, last_s - now_s))
        try:
            later_s = await _lease_ends_s(failover, request)
        except KvorumError:
            continue  # what is known still holds
        # Every response covers the removal, so a node's confirmation and its earliest end stand.
        ends_s = {node: min(one, later_s[node]) for node, one in ends_s.items() if node in later_s}
    return [
        UnconfirmedNode(name, role, max(end_s - now_s, 0.0))
        for (name, role), end_s in sorted(ends_s.items())
    ]


async def _lease_ends_s(
    failover: FailoverCaller, request: namespace_pb2.ConfirmRemovalRequest
) -> dict[tuple[str, str], float]:
    """Return when each unconfirmed node stops serving, by its name and role."""
    response = await failover.call(lambda link: link.namespaces.ConfirmRemoval, request)
    now_s = time.monotonic()
    ends_s = {}
    for node in response.nodes:
        left_s = node.lease_left_ms / 1000 if node.HasField("lease_left_ms") else math.inf
        ends_s[node.name, node.role] = now_s + left_s
    return ends_s
