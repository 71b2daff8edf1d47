"""Assembles a node from its configuration and runs its gRPC server and background tasks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import grpc.aio
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.arena import Arena
from kvorum.node.auth import Authenticator
from kvorum.node.clock import Clock
from kvorum.node.cluster.channels import MESSAGE_OPTIONS, PeerChannels
from kvorum.node.cluster.heartbeat import ClockSkewEstimator, Heartbeats
from kvorum.node.cluster.membership import HotSlotMonitor, HotSlots, Membership
from kvorum.node.cluster.prefix_pruner import PrefixPruner
from kvorum.node.cluster.slot_map import ClusterMapStore, ServedSlots
from kvorum.node.config import NodeConfig
from kvorum.node.data_launcher import (
    DataProcessHandle,
    LagReporter,
    data_settings,
    launch,
    slot_runs,
)
from kvorum.node.engine.events import (
    ApplyNamespace,
    Effect,
    NamespaceId,
    NamespaceRecord,
    Policy,
    SegmentEvicted,
)
from kvorum.node.groups import Groups
from kvorum.node.groups.control_client import ControlClient
from kvorum.node.groups.housekeeping import Housekeeper
from kvorum.node.health.monitor import HealthContext, HealthMonitor
from kvorum.node.health.probes import GrpcProbes, http_routes
from kvorum.node.http import AccessPolicy, HttpServer, Route
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.messages import EndWrites, SetBehind, SetDraining, SetSlots
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.migration import MigrationContext, MigrationHost
from kvorum.node.replication.anti_entropy import AntiEntropy
from kvorum.node.replication.replicator import Replicator
from kvorum.node.service.bulk_sessions import BulkService
from kvorum.node.service.cache import CacheService
from kvorum.node.service.cluster import ClusterService, Drain, resident_bytes
from kvorum.node.service.context import Authorizer, ServiceContext
from kvorum.node.service.groups import GroupService
from kvorum.node.service.interceptor import Admission, CallInterceptor
from kvorum.node.service.migration import MoveService, PassageService, ShardService
from kvorum.node.service.named_values import NamedService
from kvorum.node.service.namespaces import NamespaceService
from kvorum.node.service.node_health import NodeHealthService
from kvorum.node.service.replication import ReplicationService
from kvorum.node.service.strong_blocks import ForwardedPuts, StrongBlocks
from kvorum.node.strong.peer_service import StrongService
from kvorum.node.strong.tier import StrongHost
from kvorum.node.tls.certificates import NodeCertificates
from kvorum.placement import ClusterFile, ClusterMap, NamespaceSpec, SlotMap, split_address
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
    node_health_pb2,
    node_health_pb2_grpc,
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
    # BDP probing would grow each stream's window, and its buffers, to the network's capacity. A
    # window that grows with the message being read is just as fast.
    ("grpc.http2.bdp_probe", 0),
    # Bytes a caller may send before the node has read the message length. With HTTP/2's 64 KiB, the
    # caller would stall for a window update on every message.
    ("grpc.http2.lookahead_bytes", 256 << 10),
    ("grpc.max_concurrent_streams", 1_024),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),  # Raft replicas ping every 2 s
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
        node_health_pb2,
        raft_pb2,
        replication_pb2,
        shard_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
)
"""Full names of the services that report health."""

_LOG: Final = logging.getLogger(__name__)

STOP_GRACE_S: Final = 1.0
"""Grace period for in-flight RPCs at shutdown."""


class StreamingService(Protocol):
    """A service with long-lived streams that must be closed at shutdown."""

    def end(self) -> None:
        """Close all open streams."""


@dataclass(frozen=True, slots=True)
class ServerDependencies:
    """The components that a node's gRPC services use."""

    config: NodeConfig
    node: ServiceContext
    membership: Membership
    replicator: Replicator
    anti_entropy: AntiEntropy
    strong: StrongHost
    migration: MigrationHost
    drain: Drain
    certificates: NodeCertificates | None
    health: HealthMonitor


def make_server(
    deps: ServerDependencies,
    address: str,
    child: DataProcessHandle,
    health_service: health.aio.HealthServicer,
) -> tuple[grpc.aio.Server, Sequence[StreamingService]]:
    """Return an unstarted server and the services whose streams to close before stopping it.

    Raises:
        UnavailableError: `address` cannot be bound.
    """
    config, view = deps.config, deps.node.groups.view
    interceptor = CallInterceptor(deps.node.admission, config.call_s_max, lambda: view.revision > 0)
    server = grpc.aio.server(interceptors=(interceptor,), options=_OPTIONS)
    streaming = _add_services(deps, frames.generic_only(server), child)
    health_pb2_grpc.add_HealthServicer_to_server(health_service, server)
    reflection.enable_server_reflection(
        (*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server
    )
    try:
        if deps.certificates is not None:
            server.add_secure_port(address, deps.certificates.server_credentials())
        else:
            server.add_insecure_port(address)
    except RuntimeError as error:
        raise UnavailableError(f"cannot listen on {address}: {error}", field="listen") from error
    return server, streaming


def _add_services(
    deps: ServerDependencies, server: grpc.aio.Server, child: DataProcessHandle
) -> tuple[StreamingService, ...]:
    """Register every service and return those with long-lived streams."""
    config, node = deps.config, deps.node
    replication = ReplicationService(node, deps.membership, deps.replicator.resend)
    groups = GroupService(node.authorizer, node.groups)
    group_pb2_grpc.add_GroupServiceServicer_to_server(groups, server)
    raft_pb2_grpc.add_RaftServiceServicer_to_server(node.groups.raft, server)
    blocks = StrongBlocks(deps.strong, node.lifecycle, config.call_s_max)
    strong = StrongService(node, lambda: deps.strong.store)
    passages = PassageService(node.authorizer, deps.strong)
    strong_pb2_grpc.add_PassageServiceServicer_to_server(passages, server)
    frames.serve_strong_frames(server, strong.Stage, strong.Fetch)
    cache = CacheService(node, config.part_bytes_max, blocks)
    frames.serve_cache_frames(server, cache.Get, cache.Put)
    forwarded = ForwardedPuts(node.driver, child.driver.areas.find, cache.put_staged)
    child.driver.on_handover = forwarded.start
    frames.serve_replication_frames(server, replication.Replicate)
    cache_pb2_grpc.add_CacheServiceServicer_to_server(cache, server)
    replication_pb2_grpc.add_ReplicationServiceServicer_to_server(replication, server)
    host, _ = split_address(node.lifecycle.identity.member.address)
    bulk_pb2_grpc.add_BulkServiceServicer_to_server(
        BulkService(node, host, child.endpoints), server
    )
    namespace_pb2_grpc.add_NamespaceServiceServicer_to_server(NamespaceService(node), server)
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
            **deps.migration.streams.counters(),
            **deps.health.counters(),
        },
    )
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(cluster, server)
    checks = NodeHealthService(node, deps.membership, deps.health)
    node_health_pb2_grpc.add_NodeHealthServiceServicer_to_server(checks, server)
    moves = MoveService(node.authorizer, deps.migration.executor)
    shard_pb2_grpc.add_MoveServiceServicer_to_server(moves, server)
    shards = ShardService(node.authorizer, deps.migration.rebalancer)
    shard_pb2_grpc.add_ShardServiceServicer_to_server(shards, server)
    named = NamedService(node, deps.strong)
    named_pb2_grpc.add_NamedServiceServicer_to_server(named, server)
    return replication, groups, named, cluster, strong


class Worker(Protocol):
    """A background task that runs while the node serves."""

    async def run(self) -> None:
        """Run until cancelled."""


class Node:
    """One cache node. `incarnation` must be greater than that of any previous run.

    Raises:
        InvalidArgumentError: the node is not a member of the cluster, a non-loopback address is
            used without TLS, or the arena does not fit in memory.
    """

    def __init__(
        self, config: NodeConfig, cluster: ClusterFile, clock: Clock, incarnation: int
    ) -> None:
        cluster.check_exposure(tls=config.tls)
        member = cluster.map.member(config.name)
        self.address = config.listen or member.address
        self._config = config
        self._cluster = cluster
        self.certificates = NodeCertificates(config, cluster.map) if config.tls else None
        self._draining = asyncio.Event()
        self._stopping = asyncio.Event()
        self._probes = GrpcProbes(SERVICES)
        self._admission = Admission(config)
        self._lifecycle = Lifecycle(NodeIdentity(member, incarnation, cluster.digest()), clock)
        others = tuple(one for one in cluster.map.members if one is not member)
        self._membership = Membership(
            cluster.map,
            member.name,
            clock,
            round(config.down_after_s * 1000),
            HotSlots(enabled=config.spread_max > 0),
        )
        self._arena = Arena(config.capacity_bytes)
        self._driver = RemoteDriver(self._arena, clock)
        self._channels = PeerChannels(
            config, cluster.peer_token, self.certificates.files if self.certificates else None
        )
        self._map_store = ClusterMapStore(cluster, config.state_folder, self._apply_map)
        self._served_slots = ServedSlots(member.shard, self._map_store.map, self._apply_slots)
        self._groups = Groups(
            config, cluster, self._channels, self._driver, self._map_store, self._served_slots
        )
        self._control = ControlClient(self._groups, cluster.map, member.name)
        self._strong = StrongHost(config, cluster, self._channels, self._groups)
        skew_estimator = ClockSkewEstimator(clock, self._driver.tell)
        self._heartbeats = Heartbeats(
            others,
            self._channels,
            self._lifecycle,
            self._membership,
            config.heartbeat_s,
            skew_estimator,
        )
        self._replicator = Replicator(
            config, cluster.map, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._pruner = PrefixPruner(
            self._served_slots, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._driver.on_effect = self._route_effect
        self._driver.on_lost = self._replicator.count_lost
        self._anti_entropy = AntiEntropy(
            config,
            self._served_slots,
            self._replicator,
            self._driver,
            self._channels,
            self._lifecycle,
        )
        self._migration = MigrationHost(
            MigrationContext(
                config,
                self._groups,
                self._served_slots,
                self._driver,
                self._channels,
                self._lifecycle,
                self._membership,
            )
        )
        self._authenticator = Authenticator(cluster)
        self._routes: dict[str, Route] = {}
        access = AccessPolicy(self._authenticator.require_admin, config.metrics_token_file)
        self._http = HttpServer(config, access, self._routes)
        self.health = HealthMonitor(
            HealthContext(
                config,
                self._lifecycle,
                self._membership,
                self._served_slots,
                self._channels,
                self._driver,
                self._groups,
                self._strong,
                self._replicator,
                self._anti_entropy,
            ),
            self._probes,
        )
        self._routes |= http_routes(self.health.checks, self.health.fresh_checks)
        own = self._lifecycle.identity
        self._workers: dict[str, Worker] = {
            **({"certificates": self.certificates} if self.certificates else {}),
            "heartbeats": self._heartbeats,
            "clock skew": skew_estimator,
            "replicator": self._replicator,
            "pruner": self._pruner,
            "anti-entropy": self._anti_entropy,
            "hot slots": HotSlotMonitor(self._membership, self._served_slots, self._driver),
            "lag reporter": LagReporter(
                self._lifecycle, lambda at: self._driver.tell(SetBehind(at))
            ),
            "control view": self._groups.view,
            "housekeeping": Housekeeper(
                self._groups,
                self._control,
                self._map_store,
                cluster.namespaces,
                own,
                self._membership,
            ),
            "strong tier": self._strong,
            "migration": self._migration,
            "http": self._http,
            "health": self.health,
        }

    async def serve(self, ready: Callable[[str, str], None] | None = None) -> None:
        """Serve until `stop` is called.

        Args:
            ready: called with the node's name and address once it is serving.

        Raises:
            UnavailableError: the address cannot be bound, or the data process failed.
            InvalidArgumentError: the data process rejected the settings.
        """
        name = self._lifecycle.identity.member.name
        try:
            identity, slots = self._lifecycle.identity, self._map_store.map.slots
            settings = data_settings(self._config, self._cluster, identity, slots)
            child = await launch(self._arena, settings, self._driver)
            try:
                await self._serve(child, ready)
            finally:
                await self._channels.close()
                await child.stop()
        finally:
            self._arena.close()
            _LOG.info("node stopped: name=%s", name)

    async def _serve(
        self, child: DataProcessHandle, ready: Callable[[str, str], None] | None
    ) -> None:
        for spec in self._cluster.namespaces:
            await self._driver.tell(ApplyNamespace(_first_record(spec)))
        deps = self._dependencies()
        server, streaming = make_server(deps, self.address, child, self._probes.servicer)
        await self.health.publish()
        name = self._lifecycle.identity.member.name
        try:
            await server.start()
            self._http.open(self._map_store.map)
            self._lifecycle.http_url = self._http.url
            await self._groups.open()
            await self._strong.open()
            _LOG.info("node serving: name=%s address=%s", name, self.address)
            if ready is not None:
                ready(name, self.address)
            await self._run(child)
        finally:
            self._http.close()
            for service in streaming:
                service.end()
            await self._groups.close()
            await self._strong.close()
            await server.stop(STOP_GRACE_S)

    async def _run(self, child: DataProcessHandle) -> None:
        """Run the background tasks until the node stops or the data process fails."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(worker.run(), name=name) for name, worker in self._workers.items()
            ]
            tasks.append(group.create_task(self._drain_and_stop(), name="end"))
            watching = asyncio.ensure_future(child.watch())
            stopping = asyncio.ensure_future(self._stopping.wait())
            try:
                await asyncio.wait((watching, stopping), return_when=asyncio.FIRST_COMPLETED)
            finally:
                # Stop writes before replication: a later write would be acknowledged and lost.
                await self._end_writes()
                for task in (*tasks, watching, stopping):
                    task.cancel()
        if watching.done() and not watching.cancelled():
            watching.result()  # raises the failure

    async def _end_writes(self) -> None:
        """Reject further writes and flush the replication queues."""
        try:
            async with asyncio.timeout(STOP_GRACE_S):
                await self._driver.tell(EndWrites())
        except (KvorumError, TimeoutError) as error:
            _LOG.warning("failed to stop writes in the data process: %s", error)
        await self._replicator.flush(STOP_GRACE_S)

    def _route_effect(self, effect: Effect) -> None:
        """Route an engine effect to the pruner, the replicator and any migration targets."""
        # A remote store can bring an evicted segment back, so its successors stay useful.
        if isinstance(effect, SegmentEvicted) and not self._config.cold_store:
            self._pruner.offer(effect)
        self._replicator.offer(effect)
        self._migration.streams.offer(effect)

    async def _apply_map(self, cluster_map: ClusterMap) -> None:
        await self._served_slots.adopt(cluster_map)

    async def _apply_slots(self, slots: SlotMap) -> None:
        await self._driver.tell(SetSlots(slot_runs(slots)))

    def _dependencies(self) -> ServerDependencies:
        authorizer = Authorizer(self._lifecycle.identity, self._authenticator)
        node = ServiceContext(
            self._cluster,
            self._map_store,
            self._served_slots,
            self._driver,
            authorizer,
            self._lifecycle,
            self._admission,
            self._groups,
            self._control,
        )
        return ServerDependencies(
            self._config,
            node,
            self._membership,
            self._replicator,
            self._anti_entropy,
            self._strong,
            self._migration,
            self.drain,
            self.certificates,
            self.health,
        )

    async def drain(self, timeout_s: float | None = None) -> int:
        """Reject new stores, keep serving reads, and give every block a copy on a peer.

        Args:
            timeout_s: timeout for the copies; None for the `drain_s` setting.

        Returns:
            The number of entries that peers have not acknowledged or may lack.
        """
        if not self._lifecycle.draining:
            self._lifecycle.draining = True
            _LOG.info("node draining: name=%s", self._lifecycle.identity.member.name)
            try:
                # Effects of earlier stores precede the reply, so they are queued when it arrives.
                await self._driver.tell(SetDraining(draining=True))
            except KvorumError as error:
                _LOG.warning("failed to drain the bulk plane: %s", error)
        await self._groups.hand_over()
        await self.health.publish()
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + (self._config.drain_s if timeout_s is None else timeout_s)
        await self._replicator.flush(ends_s - loop.time())
        uncopied = await self.health.backfill.evacuate(ends_s - loop.time())
        return max(uncopied, await self._replicator.flush(ends_s - loop.time()))

    def reload(self) -> None:
        """Read the certificate files now and log the outcome."""
        if self.certificates is None:
            _LOG.info("nothing to reload: TLS is off")
        else:
            self.certificates.reload()

    def shut_down(self) -> None:
        """Drain, then stop. A second call stops immediately."""
        if self._draining.is_set():
            self.stop()
        self._draining.set()

    async def _drain_and_stop(self) -> None:
        await self._draining.wait()
        await self.drain()
        self.stop()

    def stop(self) -> None:
        """Make `serve` return. In-flight RPCs and replication each get one second to finish."""
        self._stopping.set()


def _first_record(spec: NamespaceSpec) -> NamespaceRecord:
    numbers = spec.policy()
    adaptive, at_writer = (bool(numbers.pop(name)) for name in ("adaptive_ttl", "at_writer"))
    policy = Policy(**numbers, adaptive_ttl=adaptive, at_writer=at_writer)
    return NamespaceRecord(
        NamespaceId(spec.tenant, spec.name), spec.fingerprint, policy, revision=1
    )
