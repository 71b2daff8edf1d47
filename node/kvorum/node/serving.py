"""Serving: the gRPC server of one node, with all services on it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import grpc.aio
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from kvorum.core.errors import UnavailableError
from kvorum.node.channels import MESSAGE_OPTIONS, server_credentials
from kvorum.node.config import NodeConfig
from kvorum.node.launch import Child
from kvorum.node.membership import Membership
from kvorum.node.moving import Moving
from kvorum.node.repairer import Repairer
from kvorum.node.replicator import Replicator
from kvorum.node.service.bulk import BulkService
from kvorum.node.service.cache import CacheService
from kvorum.node.service.cluster import ClusterService, Drain, resident_bytes
from kvorum.node.service.desk import Desk
from kvorum.node.service.groups import GroupService
from kvorum.node.service.guard import Guard
from kvorum.node.service.handed import HandedStores
from kvorum.node.service.moves import MoveService
from kvorum.node.service.named import NamedService
from kvorum.node.service.namespaces import NamespaceService
from kvorum.node.service.passages import PassageService
from kvorum.node.service.replication import ReplicationService
from kvorum.node.service.shards import ShardService
from kvorum.node.service.strong import StrongBlocks
from kvorum.node.strong.host import StrongHost
from kvorum.node.strong.service import StrongService
from kvorum.placement import split_address
from kvorum.v1 import (
    bulk_pb2,
    bulk_pb2_grpc,
    cache_pb2,
    cache_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    frames,
    group_pb2,
    group_pb2_grpc,
    named_pb2,
    named_pb2_grpc,
    namespace_pb2,
    namespace_pb2_grpc,
    raft_pb2,
    raft_pb2_grpc,
    replication_pb2,
    replication_pb2_grpc,
    shard_pb2,
    shard_pb2_grpc,
    strong_pb2_grpc,
)

_OPTIONS: Final = (
    *MESSAGE_OPTIONS,
    ("grpc.so_reuseport", 0),
    # gRPC would widen each connection's window to what the network can hold, and keep as much in
    # memory for every stream; a window that grows with the message being read is as fast.
    ("grpc.http2.bdp_probe", 0),
    # What a caller may send of a message before the node has read how long it is. With the 64 KiB
    # of HTTP/2 the caller stops at each message and waits for leave to go on.
    ("grpc.http2.lookahead_bytes", 256 << 10),
    ("grpc.max_concurrent_streams", 1_024),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),  # replicas of groups ping each 2 s
    ("grpc.keepalive_permit_without_calls", 1),
)
SERVICES: Final = tuple(
    service.full_name
    for module in (
        bulk_pb2,
        cache_pb2,
        cluster_pb2,
        group_pb2,
        named_pb2,
        namespace_pb2,
        raft_pb2,
        replication_pb2,
        shard_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
)
"""Full names of the services whose health is told."""


class Ending(Protocol):
    """A service with calls that would never end by themselves."""

    def end(self) -> None:
        """End them."""
        ...


@dataclass(frozen=True, slots=True)
class Offer:
    """What the services of a node stand on.

    Attributes:
        config: the node's settings.
        desk: what the handlers share.
        membership: what the node thinks of the others.
        replicator: carries its history to its peers.
        repairer: brings them what they lack.
        strong: its strong tier.
        moving: what moves slots.
        drain: drains the node.
    """

    config: NodeConfig
    desk: Desk
    membership: Membership
    replicator: Replicator
    repairer: Repairer
    strong: StrongHost
    moving: Moving
    drain: Drain


def make_server(
    offer: Offer, address: str, child: Child, checks: health.aio.HealthServicer
) -> tuple[grpc.aio.Server, Sequence[Ending]]:
    """Return a server that is ready to start, and the services to end before it is stopped.

    Args:
        offer: what the services stand on.
        address: host:port to listen on.
        child: the data process.
        checks: tells whether the services work.

    Raises:
        InvalidArgumentError: a TLS file cannot be read.
        UnavailableError: the address cannot be had.
    """
    config, view = offer.config, offer.desk.groups.view
    guard = Guard(offer.desk.admission, config.call_s_max, lambda: view.revision > 0)
    server = grpc.aio.server(interceptors=(guard,), options=_OPTIONS)
    ending = _add_services(offer, frames.generic_only(server), child)
    health_pb2_grpc.add_HealthServicer_to_server(checks, server)
    reflection.enable_server_reflection(
        (*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server
    )
    try:
        if config.tls:
            server.add_secure_port(address, server_credentials(config))
        else:
            server.add_insecure_port(address)
    except RuntimeError as error:
        raise UnavailableError(f"cannot listen on {address}: {error}", field="listen") from error
    return server, ending


def _add_services(offer: Offer, server: grpc.aio.Server, child: Child) -> tuple[Ending, ...]:
    """Add every service; return those whose calls would never end by themselves."""
    config, desk = offer.config, offer.desk
    replication = ReplicationService(desk, offer.membership, offer.replicator.resend)
    groups = GroupService(desk.gatekeeper, desk.groups)
    group_pb2_grpc.add_GroupServiceServicer_to_server(groups, server)
    raft_pb2_grpc.add_RaftServiceServicer_to_server(desk.groups.raft, server)
    blocks = StrongBlocks(offer.strong, desk.lifecycle, config.call_s_max)
    strong = StrongService(desk, lambda: offer.strong.store)
    passages = PassageService(desk.gatekeeper, offer.strong)
    strong_pb2_grpc.add_PassageServiceServicer_to_server(passages, server)
    frames.serve_strong_frames(server, strong.Stage, strong.Fetch)
    cache = CacheService(desk, config.part_bytes_max, blocks)
    frames.serve_cache_frames(server, cache.Get, cache.Put)
    handed = HandedStores(desk.driver, child.driver.areas.find, cache.put_staged)
    child.driver.on_handover = handed.take
    frames.serve_replication_frames(server, replication.Replicate)
    cache_pb2_grpc.add_CacheServiceServicer_to_server(cache, server)
    replication_pb2_grpc.add_ReplicationServiceServicer_to_server(replication, server)
    host, _ = split_address(desk.lifecycle.identity.member.address)
    bulk_pb2_grpc.add_BulkServiceServicer_to_server(
        BulkService(desk, host, child.endpoints), server
    )
    namespace_pb2_grpc.add_NamespaceServiceServicer_to_server(NamespaceService(desk), server)
    cluster = ClusterService(
        desk,
        offer.membership,
        offer.replicator,
        offer.drain,
        lambda: resident_bytes() + child.private_bytes,
        lambda: {
            **offer.strong.counters(),
            **offer.replicator.counters(),
            **offer.repairer.counters(),
            **offer.moving.bridges.counters(),
        },
    )
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(cluster, server)
    moves = MoveService(desk.gatekeeper, offer.moving.departing)
    shard_pb2_grpc.add_MoveServiceServicer_to_server(moves, server)
    shards = ShardService(desk.gatekeeper, offer.moving.rebalancing)
    shard_pb2_grpc.add_ShardServiceServicer_to_server(shards, server)
    named = NamedService(desk, offer.strong)
    named_pb2_grpc.add_NamedServiceServicer_to_server(named, server)
    return replication, groups, named, cluster, strong
