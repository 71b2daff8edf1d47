"""Reads the nodes' liveness, readiness and "safe to stop" checks."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import (
    DeadlineError,
    IncarnationError,
    UnavailableError,
)
from kvorum.placement.topology import Member
from kvorum.v1 import node_health_pb2
from kvorum.v1.context import request_context


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """Why each of a node's checks fails. A check without reasons passes.

    Attributes:
        node: name of the node.
        not_live: why it should be restarted.
        not_ready: why it is not ready.
        not_safe_to_stop: why stopping it would cost availability or data.
        stop_costs: which cached blocks a restart would lose or send between zones, even if it is
            safe.
    """

    node: str
    not_live: tuple[str, ...]
    not_ready: tuple[str, ...]
    not_safe_to_stop: tuple[str, ...]
    stop_costs: tuple[str, ...] = ()


async def node_health(
    rpc: RpcClient, member: Member, digest: bytes, timeout_s: float
) -> NodeHealth:
    """Return a node's checks. They all fail if it does not respond."""
    request = node_health_pb2.GetHealthRequest(context=request_context(digest))
    method = rpc.link(member).health.GetHealth
    try:
        response = await rpc.unary_untracked(member.name, method, request, timeout_s)
        await rpc.check_answerer(member, response.answerer)
    except (UnavailableError, DeadlineError, IncarnationError) as error:
        silent = (f"no response: {error.message}",)
        return NodeHealth(member.name, silent, silent, silent)
    return NodeHealth(
        member.name,
        tuple(response.not_live),
        tuple(response.not_ready),
        tuple(response.not_safe_to_stop),
        tuple(response.stop_costs),
    )
