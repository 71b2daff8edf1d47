"""Finds the nodes that may still serve what a caller has removed, and when their leases end."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.ipc.mirror_messages import LEASE_S as EDGE_LEASE_S
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.control_client import APPLY_WAIT_S
from kvorum.placement.edges import EDGES_POLICY, decode_edges
from kvorum.placement.hosts.grants import Scope
from kvorum.v1 import namespace_pb2

_Node: Final = namespace_pb2.UnconfirmedNode


async def unconfirmed_nodes(
    node: ServiceContext, scope: Scope, deadline_s: float
) -> list[namespace_pb2.UnconfirmedNode]:
    """Return the nodes that have not confirmed all that was committed before the call.

    Raises:
        KvorumError: this member is not in the control group, or has no quorum.
    """
    ends_s = time.monotonic() + deadline_s
    machine = await node.groups.read_control(deadline_s / 2)
    behind = await node.control.wait_applied(machine.revision, ends_s - time.monotonic())
    members = [name for name in behind if name in node.control.others]
    hosts = [name for name in behind if name not in members]
    found = [_Node(name=name, role="member") for name in members]
    for name, left_s in (await _host_leases_left_s(node, hosts, scope, members)).items():
        found.append(_Node(name=name, role="host", lease_left_ms=round(left_s * 1000)))
    # An edge confirms nothing, but its lease is short.
    edges = decode_edges(node.groups.view.policies.get(EDGES_POLICY, b""))
    edge_lease_ms = round(EDGE_LEASE_S * 1000)
    return found + [_Node(name=one.name, role="edge", lease_left_ms=edge_lease_ms) for one in edges]


async def _host_leases_left_s(
    node: ServiceContext, hosts: Sequence[str], scope: Scope, unreachable: Sequence[str]
) -> dict[str, float]:
    """Ask the whole control group, because any of its members can have renewed a lease."""
    if not hosts:
        return {}

    async def granted_by(member: str) -> Mapping[str, float]:
        if member in unreachable:
            return {}
        try:
            return await node.groups.client.leases_left_s(member, hosts, scope, APPLY_WAIT_S)
        except KvorumError:
            return {}

    group = node.map_store.map.shard_members(CONTROL_SHARD)
    peers = [one.name for one in group if one.name in node.control.others]
    responses = await asyncio.gather(*map(granted_by, peers))
    grants, now_s = node.control.hosts.grants, time.monotonic()
    roster, absent = node.host_log.roster, set(node.control.hosts.absent())
    left_s = {}
    for name in hosts:
        if name in absent:  # a lost cluster has granted its lease
            left_s[name] = limits.HOST_LEASE_S_MAX
        elif name in roster:
            unknown_s = grants.left_elsewhere_s(name, roster[name].incarnation, scope)
            elsewhere_s = [response.get(name, unknown_s) for response in responses]
            left_s[name] = max([grants.left_s(name, scope, now_s), *elsewhere_s])
        else:  # it has no lease before it is on the roster
            left_s[name] = 0.0
    return left_s
