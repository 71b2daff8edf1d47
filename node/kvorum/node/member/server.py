"""Assembles a member from its configuration and runs its gRPC server and background tasks."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.core.config.setting_scopes import locality_warnings
from kvorum.core.config.tuning import TUNING_POLICY
from kvorum.core.config.zone_prices import PRICES_POLICY
from kvorum.core.errors import KvorumError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import Audience
from kvorum.node.control.blocks.bulk_sessions import BulkService
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.control_view import engine_policy
from kvorum.node.control.cluster.host_changes import OutboxSender
from kvorum.node.control.cluster.peer_token import TokenReloader
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.cluster.tuning import apply_tuning
from kvorum.node.control.data_launcher import (
    DataProcessHandle,
    LagReporter,
    data_settings,
    finish_writes,
    launch,
)
from kvorum.node.control.health.probes import GrpcProbes, http_routes
from kvorum.node.control.health.resources import Resources
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.control.rpc.relay import Relay
from kvorum.node.engine.events.base import (
    Effect,
    NamespaceId,
    NamespaceRecord,
    Refetch,
    SegmentEvicted,
)
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Route
from kvorum.node.http.server import HttpServer
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.messages import EndWrites, FlushCold, SetBehind, SetDraining
from kvorum.node.member.cluster.heartbeat import ClockSkewEstimator, Heartbeats
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.cluster.prefix_pruner import PrefixPruner
from kvorum.node.member.cluster.reconfiguration import Reconfigurer
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.audit import AuditRecorder
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.groups.edge_registry import EdgeRegistry
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.host_log import HostLog
from kvorum.node.member.groups.housekeeping import Housekeeper
from kvorum.node.member.groups.prices import ClusterPrices
from kvorum.node.member.groups.usage import UsageRecorder
from kvorum.node.member.grpc_server import SERVICES, ServerDependencies, make_server
from kvorum.node.member.health.monitor import HealthContext, HealthMonitor
from kvorum.node.member.hot.mirror import HotMirror
from kvorum.node.member.hot.monitor import HotSlotMonitor
from kvorum.node.member.migration.assembly import MigrationHost
from kvorum.node.member.migration.context import MigrationContext
from kvorum.node.member.replication.anti_entropy import AntiEntropy
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.zone_copies import ZoneCopies
from kvorum.node.member.reporting.monitor import Monitor
from kvorum.node.member.reporting.status_page import StatusPage
from kvorum.node.member.resp.eligibility import Eligibility
from kvorum.node.member.resp.keyspace import Keyspace
from kvorum.node.member.resp.server import RespServer
from kvorum.node.member.resp.store import KeyStore
from kvorum.node.member.service.hosts.holder import MemberHolder
from kvorum.node.member.strong.quotas import ArenaQuotas
from kvorum.node.member.strong.tier import StrongHost
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.tenancy import NamespaceSpec
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

STOP_GRACE_S: Final = 1.0
"""Grace period for in-flight RPCs at shutdown."""


class Worker(Protocol):
    """A background task that runs while the node serves."""

    async def run(self) -> None:
        """Run until cancelled."""


class Node:
    """One cache node. `incarnation` must be greater than that of any previous run.

    Attributes:
        stops_if_stale: whether to stop if the cluster knows an earlier run with a greater one.
        unsaved: what it has lost in a requested stop; empty if nothing.

    Raises:
        InvalidArgumentError: the node is not a member of the cluster, a non-loopback address is
            used without TLS, or the arena does not fit in memory.
    """

    stops_if_stale: bool = False
    unsaved: str = ""
    _stale_after: int = 0

    def __init__(
        self,
        config: NodeConfig,
        cluster: ClusterFile,
        clock: Clock,
        incarnation: int,
        *,
        read_peer_token: Callable[[], str] | None = None,
    ) -> None:
        cluster.check_exposure(tls=config.tls)
        self._map_store = ClusterMapStore(cluster, config)
        cluster, member = self._map_store.state.bootstrap, self._map_store.member
        cluster_map = self._map_store.map
        self.address = config.listen or member.address
        self._config, self._cluster = config, cluster
        self.certificates = NodeCertificates(config, cluster_map) if config.tls else None
        self._draining = asyncio.Event()
        self._stopping = asyncio.Event()
        self._probes = GrpcProbes(SERVICES)
        self._admission = Admission(config, member.zone, cluster_map.zones)
        self._lifecycle = Lifecycle(
            NodeIdentity(member, incarnation, cluster.digest()),
            clock,
            lambda: self._map_store.state.incarnation,
            self._on_rejection,
        )
        self._channels = PeerChannels(
            config,
            cluster.peer_token,
            self.certificates.files if self.certificates else None,
            member.zone,
        )
        self._membership = Membership(
            cluster_map,
            member.name,
            clock,
            round(config.down_after_s * 1000),
            HotSlots(enabled=config.spread_max > 0),
            self._channels.set_address,
        )
        self._arena = Arena(
            config.capacity_bytes + config.read_buffer_bytes, lazy_bytes=config.decode_buffer_bytes
        )
        self._driver = RemoteDriver(self._arena, clock)
        audience = Audience.of(tls=config.tls, allow_users=config.allow_users)
        self._reconfigurer = Reconfigurer(
            self._map_store, self._membership, self._channels, self._driver, self.stop, audience
        )
        self._served_slots = self._reconfigurer.served_slots
        self._authenticator = self._reconfigurer.authenticator
        self._groups = Groups(
            config,
            cluster,
            self._channels,
            self._driver,
            self._map_store,
            self._served_slots,
            is_peer_token=self._authenticator.is_peer_token,
        )
        self._control = ControlClient(self._groups, _host_registry(config, clock))
        self._strong = StrongHost(config, cluster, self._channels, self._groups, self._driver)
        skew_estimator = ClockSkewEstimator(clock, self._driver.apply)
        self._replicator = Replicator(
            config, cluster_map, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._heartbeats = Heartbeats(
            self._map_store,
            self._channels,
            self._lifecycle,
            self._membership,
            config.heartbeat_s,
            skew_estimator,
            on_health=self._on_health,
            on_failure=self._replicator.probe,
        )
        self._pruner = PrefixPruner(
            self._served_slots, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._driver.on_effect = self._route_effect
        self._driver.on_lost = self._replicator.count_lost
        self._prices = ClusterPrices(config.cross_zone_price or cluster.cross_zone_price)
        self._zone_copies = ZoneCopies(config, self._driver, self._replicator, self._prices)
        self._anti_entropy = AntiEntropy(
            config,
            self._served_slots,
            self._replicator,
            self._driver,
            self._channels,
            self._lifecycle,
            zone_copies=self._zone_copies,
        )
        self._monitor = Monitor(
            self._driver,
            self._groups,
            self._admission.stats,
            self._heartbeats.round_trips,
            config.state_folder,
            hosts=self._control.hosts,
            is_active=lambda: self._replicator.throttle.is_active,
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
            ),
            self._monitor,
            self._replicator.throttle,
        )
        self._routes: dict[str, Route] = {}
        access = AccessPolicy(self._authenticator.require_admin, config)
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
                skew_estimator,
                Resources(
                    config, self.address, self._admission, self.certificates, config.state_folder
                ),
                self._arena,
            ),
            self._probes,
        )
        self._add_routes()
        self._workers = self._create_workers(skew_estimator, read_peer_token)

    def _add_routes(self) -> None:
        name, policies = self._map_store.member.name, self._groups.view.policies
        self._routes |= http_routes(self.health.checks, self.health.fresh_checks)
        page = StatusPage(name, self._map_store, self._channels, policies, self._monitor)
        self._routes |= page.routes

    def _create_workers(
        self, skew_estimator: ClockSkewEstimator, read_peer_token: Callable[[], str] | None
    ) -> dict[str, Worker]:
        self._mirror = HotMirror(
            self._lifecycle.identity,
            self._served_slots,
            self._driver,
            self._channels,
            self._config.spread_max,
        )
        self._edges = EdgeRegistry(self._groups, self._control, self._driver.clock)
        self._usage = UsageRecorder(self._groups, self._driver.clock, self._monitor.buffer_reasons)
        self._audit = AuditRecorder(self._groups, self._driver.clock)
        self._host_log = HostLog(
            self._groups,
            self._control.hosts,
            self._membership,
            self._channels,
            self._driver,
            map_digest=self._lifecycle.identity.map_digest,
            cluster_ms=skew_estimator.cluster_ms,
        )
        self._host_outbox = OutboxSender(self._driver, self._host_log.append)
        self._groups.view.watch_policy(TUNING_POLICY, partial(apply_tuning, self._driver))
        self._groups.view.watch_policy(PRICES_POLICY, self._prices.apply)
        housekeeper = Housekeeper(
            self._groups,
            self._control,
            self._map_store,
            self._cluster.namespaces,
            self._lifecycle,
            self._membership,
        )
        workers: dict[str, Worker] = {
            **({"certificates": self.certificates} if self.certificates else {}),
            "clock": self._driver.clock,
            "heartbeats": self._heartbeats,
            "clock skew": skew_estimator,
            "replicator": self._replicator,
            "pruner": self._pruner,
            "anti-entropy": self._anti_entropy,
            "hot slots": HotSlotMonitor(
                self._membership,
                self._served_slots,
                self._driver,
                self._channels,
                self._lifecycle,
                self._mirror,
            ),
            "lag reporter": LagReporter(
                self._lifecycle, lambda at: self._driver.apply(SetBehind(at))
            ),
            "control view": self._groups.view,
            "housekeeping": housekeeper,
            "strong tier": self._strong,
            "arena quotas": ArenaQuotas(lambda: self._strong.tier.quotas, self._driver),
            "migration": self._migration,
            "edge registry": self._edges,
            "host registry": self._control.hosts,
            "host roster": self._host_log,
            "host outbox": self._host_outbox,
            "usage": self._usage,
            "audit": self._audit,
            "http": self._http,
            "health": self.health,
            "monitor": self._monitor,
        }
        if read_peer_token is not None:
            reloader = TokenReloader(
                read_peer_token,
                self._authenticator,
                self._channels,
                lambda: self._map_store.map,
                is_member=True,
            )
            workers["peer token"] = reloader
        return workers

    async def serve(self, ready: Callable[[str, str], None] | None = None) -> None:
        """Serve until `stop` is called.

        Args:
            ready: called with the node's name and address once it is serving.

        Raises:
            UnavailableError: the address cannot be bound, or the data process failed.
            InvalidArgumentError: the data process rejected the settings, or the cluster file
                contradicts the control group.
        """
        name = self._lifecycle.identity.member.name
        try:
            identity, tenants = self._lifecycle.identity, self._authenticator.tenants
            settings = data_settings(self._config, self._map_store.map, identity, tenants)
            child = await launch(self._arena, settings, self._driver)
            try:
                await self._serve(child, ready)
                if self._draining.is_set():
                    self.unsaved = await finish_writes(self._driver)
            finally:
                await self._channels.close()
                await child.stop()
        finally:
            self._arena.close()
            _LOG.info("node stopped: name=%s", name)
        if self._reconfigurer.failure is not None:
            raise self._reconfigurer.failure

    async def _serve(
        self, child: DataProcessHandle, ready: Callable[[str, str], None] | None
    ) -> None:
        for spec in self._cluster.namespaces:
            await self._driver.apply(ApplyNamespace(_first_record(spec)))
        deps = self._dependencies(child)
        server, streaming = make_server(deps, self.address, child, self._probes)
        keyspace = Keyspace(deps.node, deps.keys, self._membership, self._channels)
        tls = self.certificates.files if self.certificates else None
        self._workers["holder"] = deps.holder
        self._workers["resp"] = resp = RespServer(self._config, deps.node, keyspace, tls)
        if (relay := Relay(self._config, self.address)).is_needed:
            self._workers["relay"] = relay
        await self.health.publish()
        name = self._lifecycle.identity.member.name
        try:
            await server.start()
            self._http.open(self._map_store.map)
            self._lifecycle.http_url = self._http.url
            resp.open()
            await self._groups.open()
            await self._strong.open()
            self._arena.prefault()
            _LOG.info("node serving: name=%s address=%s", name, self.address)
            if ready is not None:
                ready(name, self.address)
            await self._run(child, deps.keys)
        finally:
            self._http.close()
            resp.close()
            for service in streaming:
                service.end()
            await self._groups.close()
            await self._strong.close()
            await server.stop(STOP_GRACE_S)

    async def _run(self, child: DataProcessHandle, keys: KeyStore) -> None:
        """Run the background tasks until the node stops or the data process fails."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(worker.run(), name=name) for name, worker in self._workers.items()
            ]
            tasks.append(group.create_task(self._drain_and_stop(keys), name="end"))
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
                await self._driver.apply(EndWrites())
        except (KvorumError, TimeoutError) as error:
            _LOG.warning("failed to stop writes in the data process: %s", error)
        else:
            await self._host_outbox.flush(STOP_GRACE_S)
        await self._replicator.flush(STOP_GRACE_S)

    def _route_effect(self, effect: Effect) -> None:
        """Route an engine effect to the mirror, pruner, replicator and migration targets."""
        if isinstance(effect, Refetch) and effect.slot in self._served_slots.mirrored:
            self._mirror.offer(effect)
            return
        # A remote store can bring an evicted segment back, so its successors stay useful.
        if isinstance(effect, SegmentEvicted) and not self._config.cold_store:
            self._pruner.offer(effect)
        self._replicator.offer(effect)
        self._migration.streams.offer(effect)

    def _dependencies(self, child: DataProcessHandle) -> ServerDependencies:
        authorizer = Authorizer(self._lifecycle.identity, self._authenticator)
        node = ServiceContext(
            self._served_slots,
            self._driver,
            authorizer,
            self._lifecycle,
            self._admission,
            self._cluster,
            self._map_store,
            self._groups,
            self._control,
            self._prices,
            self._host_log,
        )
        host, _ = split_address(self._lifecycle.identity.member.address)
        bulk = BulkService(node, host, child.endpoints, self._admission)
        self._reconfigurer.on_tokens_changed.append(bulk.limit_sessions)
        eligibility = Eligibility(
            node,
            self._membership,
            self._replicator.absences,
            self.health.refill,
            self.health.barrier,
        )
        return ServerDependencies(
            self._config,
            node,
            bulk,
            self._membership,
            self._replicator,
            self._anti_entropy,
            self._strong,
            self._migration,
            self.drain,
            self.certificates,
            self.health,
            self._monitor,
            self._routes,
            self._edges,
            KeyStore(node, self._replicator, eligibility, self._config),
            self._usage,
            self._audit,
            self._channels,
            self._zone_copies,
            self._mirror,
            MemberHolder(self._config, node, self._membership, self._channels),
        )

    async def drain(self, timeout_s: float | None = None, limit_s: float = math.inf) -> int:
        """Reject new stores, keep serving reads, and give every block a copy on a peer and on disk.

        Args:
            timeout_s: timeout for the copies; None for the `drain_s` setting.
            limit_s: the time after which the caller needs the result in any case.

        Returns:
            The number of entries that peers have not acknowledged or may lack, or the drives lack.
        """
        loop = asyncio.get_running_loop()
        latest_s = loop.time() + limit_s
        if not self._lifecycle.draining:
            self._lifecycle.draining = True
            _LOG.info("node draining: name=%s", self._lifecycle.identity.member.name)
            try:
                # Effects of earlier stores precede the reply, so they are queued when it arrives.
                await self._driver.apply(SetDraining(draining=True))
            except KvorumError as error:
                _LOG.warning("failed to drain the bulk plane: %s", error)
        await self._groups.hand_over()
        await self.health.publish()
        ends_s = loop.time() + (self._config.drain_s if timeout_s is None else timeout_s)
        ends_s = min(ends_s, latest_s)
        return max(await asyncio.gather(self._copy_to_peers(ends_s), self._copy_to_disk(ends_s)))

    async def _copy_to_peers(self, ends_s: float) -> int:
        loop = asyncio.get_running_loop()
        await self._replicator.flush(ends_s - loop.time())
        uncopied = await self.health.backfill.evacuate(ends_s - loop.time())
        return max(uncopied, await self._replicator.flush(ends_s - loop.time(), or_stalled=True))

    async def _copy_to_disk(self, ends_s: float) -> int:
        flush = FlushCold(ends_s - asyncio.get_running_loop().time())
        try:
            return (await self._driver.apply(flush)).blocks
        except KvorumError as error:
            _LOG.warning("failed to write the remaining blocks to disk: %s", error)
            return 0

    def reload(self) -> None:
        """Read the certificate files now and log the outcome."""
        if self.certificates is None:
            _LOG.info("nothing to reload: TLS is off")
        else:
            self.certificates.reload()

    def _on_health(
        self, name: str, outcome: node_health_pb2.GetHealthResponse | KvorumError
    ) -> None:
        self.health.peers.record_heartbeat(name, outcome)

    def _on_rejection(self) -> None:
        # A run that a newer process replaced must not take the name back.
        if self.stops_if_stale and not self._lifecycle.is_replaced:
            self._stale_after = max(self._lifecycle.rejections.values())
            self.stop()

    @property
    def restart_after(self) -> int:
        """The incarnation to exceed if the node stopped only because it was stale; else 0."""
        return 0 if self._draining.is_set() else self._stale_after

    def shut_down(self) -> None:
        """Drain, then stop. A second call stops immediately."""
        if self._draining.is_set():
            self.stop()
        self._draining.set()

    async def _drain_and_stop(self, keys: KeyStore) -> None:
        await self._draining.wait()
        await self.drain()
        await keys.finish_transactions()
        self.stop()

    def stop(self) -> None:
        """Make `serve` return. In-flight RPCs and replication each get one second to finish."""
        self._stopping.set()


def _first_record(spec: NamespaceSpec) -> NamespaceRecord:
    policy = engine_policy(NamespacePolicy(**{k: int(v) for k, v in spec.policy().items()}))
    return NamespaceRecord(
        NamespaceId(spec.tenant, spec.name), spec.fingerprint, policy, revision=1
    )


def _host_registry(config: NodeConfig, clock: Clock) -> HostRegistry:
    def warn() -> None:
        for warning in locality_warnings(config, "host", "member"):
            _LOG.warning("%s", warning)

    directory_bytes = config.directory_max or config.index_bytes_max
    return HostRegistry(
        directory_bytes, clock, is_configured=bool(config.directory_max), on_first_host=warn
    )
