"""Collects the status of every node."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable
from dataclasses import fields
from typing import Final

from kvorum.client.cluster.hangs import hung_error, ignores_ping
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.metadata import STATES
from kvorum.client.types.topology import (
    GroupReplica,
    NamespaceUse,
    NodeInfo,
    NodeState,
    NodeStatus,
    PeerLag,
)
from kvorum.core.config.zone_prices import ZonePrices
from kvorum.core.errors import KvorumError
from kvorum.core.status.host_status import USAGE
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cluster_pb2
from kvorum.v1.audit_status import describe_audit
from kvorum.v1.context import request_context
from kvorum.v1.model_status import describe_model

_SLOW_S: Final = 0.25
"""A node that has not sent its status after this long is pinged."""
_PING_S: Final = 1.0
"""A node that ignores the ping for this long is reported as down."""


async def node_statuses(
    rpc: RpcClient, cluster_map: ClusterMap, map_digest: bytes, timeout_s: float
) -> list[NodeStatus]:
    """Return the status of every node, including unreachable ones, by zone and shard."""
    members = sorted(cluster_map.members, key=lambda member: (member.zone, member.shard))
    return await member_statuses(rpc, members, map_digest, timeout_s)


async def member_statuses(
    rpc: RpcClient,
    members: Iterable[Member],
    map_digest: bytes,
    timeout_s: float,
    untrusted: Container[str] = (),
) -> list[NodeStatus]:
    """Return the status of some members or edge nodes, including unreachable ones.

    Those whose names are `untrusted` get only the digest of the token.
    """
    request = cluster_pb2.GetNodeStatusRequest(context=request_context(map_digest))
    async with asyncio.TaskGroup() as group:
        tasks = []
        for member in members:
            client = rpc.without_token() if member.name in untrusted else rpc
            tasks.append(group.create_task(_status(client, member, request, timeout_s)))
    return [task.result() for task in tasks]


async def _status(
    rpc: RpcClient, member: Member, request: cluster_pb2.GetNodeStatusRequest, timeout_s: float
) -> NodeStatus:
    node = rpc.health.of(member.name)
    breaker = node.breaker_state
    try:
        response = await _request_unless_hung(rpc, member, request, timeout_s)
    except KvorumError as error:
        info = _info(member, NodeState.DOWN, node.incarnation)
        return NodeStatus(info=info, error=error, breaker=breaker)
    state = STATES.get(response.state, NodeState.UNKNOWN)
    return NodeStatus(
        info=_info(member, state, response.answerer.incarnation),
        breaker=node.breaker_state,
        uptime_s=response.uptime_s,
        version=response.version,
        arena_bytes=response.arena_bytes,
        used_bytes=response.used_bytes,
        pinned_bytes=response.pinned_bytes,
        staged_bytes=response.staged_bytes,
        resident_bytes=response.resident_bytes,
        blocks=response.blocks,
        lookup_hits=response.lookup_hits,
        lookup_misses=response.lookup_misses,
        misses=dict(response.misses),
        counters=dict(response.counters),
        peers=tuple(_peer(peer) for peer in response.peers),
        namespaces=tuple(_use(use) for use in response.namespaces),
        groups=tuple(_group(group) for group in response.groups),
        hot_slots=dict(response.hot_slots),
        http_url=response.http_url,
        loop_delay_s=response.loop_delay_s,
        round_trip_s=dict(response.round_trip_s),
        prices=_prices(response.prices) if response.HasField("prices") else None,
        audits=tuple(map(describe_audit, response.audits)),
        protocol_level=response.protocol_level,
        protocol_level_max=response.protocol_level_max,
        tenant_quotas=dict(response.tenant_quotas),
        models=tuple(map(describe_model, response.models)),
    )


def _prices(message: cluster_pb2.ZonePrices) -> ZonePrices:
    return ZonePrices(**{one.name: getattr(message, one.name) for one in fields(ZonePrices)})


async def _request_unless_hung(
    rpc: RpcClient, member: Member, request: cluster_pb2.GetNodeStatusRequest, timeout_s: float
) -> cluster_pb2.GetNodeStatusResponse:
    async def until_hung() -> None:
        await asyncio.sleep(_SLOW_S)
        while not await ignores_ping(rpc, member, _PING_S):  # noqa: ASYNC110  # polls the node
            await asyncio.sleep(_SLOW_S)
        scope.reschedule(0)

    scope, watcher = asyncio.timeout(None), asyncio.create_task(until_hung())
    try:
        async with scope:
            method = rpc.link(member).cluster.GetNodeStatus
            return await rpc.unary(member, method, request, timeout_s)
    except TimeoutError:
        raise rpc.record_failure(member.name, hung_error(member)) from None
    finally:
        watcher.cancel()


def _info(member: Member, state: NodeState, incarnation: int) -> NodeInfo:
    return NodeInfo(
        name=member.name,
        zone=member.zone,
        shard=member.shard,
        address=member.address,
        state=state,
        incarnation=incarnation,
    )


def _peer(peer: cluster_pb2.PeerStatus) -> PeerLag:
    return PeerLag(
        node=peer.node,
        zone=peer.zone,
        connected=peer.connected,
        lag_entries=peer.lag_entries,
        lag_bytes=peer.lag_bytes,
        lag_s=peer.lag_ms / 1000,
        overflowed_entries=peer.overflowed_entries,
        capacity_entries=peer.capacity_entries,
        capacity_bytes=peer.capacity_bytes,
        payload_bytes=peer.payload_bytes,
        wire_bytes=peer.wire_bytes,
    )


def _group(group: cluster_pb2.GroupStatus) -> GroupReplica:
    return GroupReplica(
        group=group.name,
        role=group.role,
        leader=group.leader,
        term=group.term,
        is_voter=group.is_voter,
        commit_index=group.commit_index,
        applied_index=group.applied_index,
        log_bytes=group.log_bytes,
        halted=group.halted,
        refused=dict(group.refused),
    )


def _use(use: cluster_pb2.NamespaceStatus) -> NamespaceUse:
    return NamespaceUse(
        name=use.name,
        blocks=use.blocks,
        used_bytes=use.used_bytes,
        lookup_hits=use.lookup_hits,
        lookup_misses=use.lookup_misses,
        cross_zone_bytes=use.cross_zone_bytes,
        generation=use.generation,
        predates_restart=use.predates_restart,
        hosts={figure: getattr(use.hosts, figure) for figure in USAGE},
        disk_bytes=use.disk_bytes,
    )
