"""Builds a member's gRPC server and registers its services."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import grpc.aio

from kvorum.node.config import NodeConfig
from kvorum.node.control.blocks.bulk_calls import BulkCalls
from kvorum.node.control.blocks.bulk_sessions import BulkService
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.data_launcher import DataProcessHandle
from kvorum.node.control.health.connections import connections_max
from kvorum.node.control.health.probes import GrpcProbes
from kvorum.node.control.reporting.status import resident_bytes
from kvorum.node.control.rpc.interceptor import CallInterceptor
from kvorum.node.control.rpc.local_callers import LocalCallers
from kvorum.node.control.rpc.server import listening_server, unary
from kvorum.node.http.routes import Route
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.audit import AuditRecorder
from kvorum.node.member.groups.edge_registry import EdgeRegistry
from kvorum.node.member.groups.usage import UsageRecorder
from kvorum.node.member.health.monitor import HealthMonitor
from kvorum.node.member.hot.mirror import HotMirror
from kvorum.node.member.migration.assembly import MigrationHost
from kvorum.node.member.replication.anti_entropy import AntiEntropy
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.zone_copies import ZoneCopies
from kvorum.node.member.reporting.endpoint import MetricsEndpoint
from kvorum.node.member.reporting.monitor import Monitor
from kvorum.node.member.resp.forwarding import RespService
from kvorum.node.member.resp.store import KeyStore
from kvorum.node.member.service.audit import AuditService
from kvorum.node.member.service.autoscaler import AutoscalerService
from kvorum.node.member.service.backup import BackupService
from kvorum.node.member.service.batches import BatchService
from kvorum.node.member.service.cache import CacheService
from kvorum.node.member.service.cluster import ClusterService, Drain
from kvorum.node.member.service.edge import EdgeService
from kvorum.node.member.service.groups import GroupService
from kvorum.node.member.service.hosts.holder import MemberHolder
from kvorum.node.member.service.hosts.service import DirectoryService
from kvorum.node.member.service.load import LoadService
from kvorum.node.member.service.membership import MembershipService
from kvorum.node.member.service.migration import MoveService, PassageService, ShardService
from kvorum.node.member.service.named_values import NamedService
from kvorum.node.member.service.namespaces import NamespaceService
from kvorum.node.member.service.node_health import NodeHealthService
from kvorum.node.member.service.reflection import reflection_handler
from kvorum.node.member.service.replication import ReplicationService
from kvorum.node.member.service.strong_blocks import ForwardedPuts, StrongBlocks
from kvorum.node.member.service.usage import UsageService
from kvorum.node.member.strong.peer_service import StrongService
from kvorum.node.member.strong.tier import StrongHost
from kvorum.v1 import (
    audit_pb2,
    audit_pb2_grpc,
    autoscaler_pb2,
    autoscaler_pb2_grpc,
    backup_pb2,
    backup_pb2_grpc,
    batch_pb2,
    batch_pb2_grpc,
    bulk_pb2,
    bulk_pb2_grpc,
    cache_pb2,
    cache_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    edge_pb2,
    edge_pb2_grpc,
    frames,
    group_pb2,
    group_pb2_grpc,
    host_pb2,
    host_pb2_grpc,
    load_pb2,
    load_pb2_grpc,
    membership_pb2,
    membership_pb2_grpc,
    named_pb2,
    named_pb2_grpc,
    namespace_pb2,
    namespace_pb2_grpc,
    node_health_pb2,
    node_health_pb2_grpc,
    raft_pb2,
    raft_pb2_grpc,
    replication_pb2,
    replication_pb2_grpc,
    shard_pb2,
    shard_pb2_grpc,
    strong_pb2_grpc,
    usage_pb2,
    usage_pb2_grpc,
)
from kvorum.v1.standard_services import HEALTH

SERVICES: Final = tuple(
    service.full_name
    for module in (
        audit_pb2,
        autoscaler_pb2,
        backup_pb2,
        batch_pb2,
        bulk_pb2,
        cache_pb2,
        cluster_pb2,
        edge_pb2,
        group_pb2,
        load_pb2,
        membership_pb2,
        named_pb2,
        namespace_pb2,
        node_health_pb2,
        raft_pb2,
        replication_pb2,
        shard_pb2,
        usage_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
)
"""Full names of the services that report health."""


class StreamingService(Protocol):
    """A service with long-lived streams that must be closed at shutdown."""

    def end(self) -> None:
        """Close all open streams."""


@dataclass(frozen=True, slots=True)
class ServerDependencies:
    """The components that a node's gRPC services use."""

    config: NodeConfig
    node: ServiceContext
    bulk: BulkService
    membership: Membership
    replicator: Replicator
    anti_entropy: AntiEntropy
    strong: StrongHost
    migration: MigrationHost
    drain: Drain
    certificates: NodeCertificates | None
    health: HealthMonitor
    monitor: Monitor
    routes: dict[str, Route]
    edges: EdgeRegistry
    keys: KeyStore
    usage: UsageRecorder
    audit: AuditRecorder
    channels: PeerChannels
    zone_copies: ZoneCopies
    mirror: HotMirror
    holder: MemberHolder


def make_server(
    deps: ServerDependencies,
    address: str,
    child: DataProcessHandle,
    probes: GrpcProbes,
) -> tuple[grpc.aio.Server, Sequence[StreamingService]]:
    """Return an unstarted server and the services whose streams to close before stopping it.

    Raises:
        UnavailableError: `address` cannot be bound.
    """
    config, view = deps.config, deps.node.groups.view
    callers = LocalCallers(config.served_users, address)
    interceptor = CallInterceptor(
        deps.node.admission, config.call_s_max, view.caught_up.is_set, callers
    )
    server = listening_server(interceptor, address, deps.certificates, connections_max(config))
    handlers: frames.Handlers = {}
    generic = frames.generic_only(server, handlers)
    streaming = _add_services(deps, generic, child, interceptor, handlers)
    authenticator = deps.node.authorizer.authenticator
    batches = BatchService(authenticator, deps.node.admission, interceptor, handlers)
    batch_pb2_grpc.add_BatchServiceServicer_to_server(batches, generic)
    usage = UsageService(deps.node, deps.usage)
    directory = DirectoryService(deps.node, usage, deps.holder, tls=config.tls)
    unbatched = frames.generic_only(server)
    host_pb2_grpc.add_DirectoryServiceServicer_to_server(directory, unbatched)
    pins = {"HoldPins": unary(deps.holder.HoldPins, host_pb2.HoldPinsRequest)}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("kvorum.v1.HostService", pins)]
    )
    resp = RespService(deps.node.authorizer, deps.keys, deps.membership)
    resp.add_to(server)
    usage_pb2_grpc.add_UsageServiceServicer_to_server(usage, unbatched)
    audit = AuditService(deps.node, deps.audit, deps.monitor.refusals)
    audit_pb2_grpc.add_AuditServiceServicer_to_server(audit, unbatched)
    server.add_generic_rpc_handlers([probes.handler(), reflection_handler((*SERVICES, HEALTH))])
    return server, (*streaming, batches, resp, directory, audit)


def _add_services(
    deps: ServerDependencies,
    server: grpc.aio.Server,
    child: DataProcessHandle,
    interceptor: CallInterceptor,
    handlers: frames.Handlers,
) -> tuple[StreamingService, ...]:
    """Register the services, fill `handlers`, and return the services with long-lived streams."""
    config, node = deps.config, deps.node
    replication = ReplicationService(
        node, deps.membership, deps.replicator.resend, deps.channels, deps.health.report
    )
    groups = GroupService(node.authorizer, node.groups, node.salt, node.control.hosts)
    group_pb2_grpc.add_GroupServiceServicer_to_server(groups, server)
    raft_pb2_grpc.add_RaftServiceServicer_to_server(node.groups.raft, server)
    blocks = StrongBlocks(deps.strong, node.lifecycle, config.call_s_max)
    strong = StrongService(
        node,
        lambda: deps.strong.store,
        lambda: deps.strong.tier.context.peers,
        lambda: deps.strong.tier.collector,
    )
    passages = PassageService(node.authorizer, deps.strong, deps.migration.throttle)
    strong_pb2_grpc.add_PassageServiceServicer_to_server(passages, server)
    cache = CacheService(
        node,
        config.part_bytes_max,
        blocks,
        deps.zone_copies,
        deps.holder.reads,
        deps.replicator.delete_gate,
    )
    forwarded = ForwardedPuts(node.driver, child.driver.areas.find, cache.put_staged)
    child.driver.on_handover = forwarded.start
    with_payload = (
        frames.serve_strong_frames(server, strong.Stage, strong.Fetch)
        | frames.serve_cache_frames(server, cache.Get, cache.Put)
        | frames.serve_replication_frames(server, replication.Replicate)
    )
    calls = BulkCalls(child.driver, interceptor, with_payload)
    child.driver.on_call = calls.handle
    cache_pb2_grpc.add_CacheServiceServicer_to_server(cache, server)
    strong_pb2_grpc.add_StrongServiceServicer_to_server(strong, server)
    replication_pb2_grpc.add_ReplicationServiceServicer_to_server(replication, server)
    bulk_pb2_grpc.add_BulkServiceServicer_to_server(deps.bulk, server)
    membership_pb2_grpc.add_MembershipServiceServicer_to_server(
        MembershipService(node, deps.membership, tls=config.tls), server
    )
    namespace_pb2_grpc.add_NamespaceServiceServicer_to_server(
        NamespaceService(node, config.auto_replicas, config.auto_host_lease_s),
        server,
    )
    edges = EdgeService(node, deps.edges, deps.holder.changes.may_send, tls=config.tls)
    frames.serve_fill_frames(server, edges.Fill)
    edge_pb2_grpc.add_EdgeServiceServicer_to_server(edges, server)
    cluster = ClusterService(
        node,
        deps.membership,
        deps.replicator,
        deps.drain,
        lambda: resident_bytes() + child.private_bytes,
        lambda: {
            **deps.strong.counters(),
            **deps.replicator.counters(),
            **deps.anti_entropy.counters(),
            **deps.zone_copies.counters(),
            **deps.mirror.status(),
            **deps.migration.streams.counters(),
            **deps.migration.throttle.counters(),
            **deps.health.counters(),
            **deps.channels.traffic,
            **node.control.hosts.counters(),
            **edges.counters(),
        },
        monitor=deps.monitor,
    )
    expiry_s = dict if deps.certificates is None else deps.certificates.expiry_s
    metrics = MetricsEndpoint(
        config, node, deps.membership, deps.monitor, status=cluster.status, expiry_s=expiry_s
    )
    deps.routes.update(metrics.routes)
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(cluster, server)
    load_pb2_grpc.add_LoadServiceServicer_to_server(
        LoadService(
            node,
            deps.health,
            deps.replicator,
            lambda: {
                **deps.strong.counters(),
                **deps.migration.streams.counters(),
                **edges.counters(),
            },
        ),
        server,
    )
    node_health_pb2_grpc.add_NodeHealthServiceServicer_to_server(
        NodeHealthService(node, deps.membership, deps.health), server
    )
    backup_pb2_grpc.add_BackupServiceServicer_to_server(BackupService(node, deps.strong), server)
    moves = MoveService(
        node.authorizer,
        deps.migration.executor,
        deps.migration.throttle,
        node.driver,
        node.groups.view.quotas,
    )
    shard_pb2_grpc.add_MoveServiceServicer_to_server(moves, server)
    shard_pb2_grpc.add_ShardServiceServicer_to_server(
        ShardService(node.authorizer, deps.migration.rebalancer), server
    )
    autoscaler_pb2_grpc.add_AutoscalerServiceServicer_to_server(AutoscalerService(node), server)
    named = NamedService(node, deps.strong)
    named_pb2_grpc.add_NamedServiceServicer_to_server(named, server)
    handlers.update(with_payload)  # they replace the generated ones
    return replication, groups, named, cluster, strong, calls
