"""What edge nodes and host nodes share: their processes, control state, servers and shutdown."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, ClassVar, Final, NoReturn, TypeAlias

import grpc
import grpc.aio

from kvorum.core.config.setting_scopes import changed_settings
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import Audience, Authenticator
from kvorum.node.control.blocks.bulk_calls import BulkCalls
from kvorum.node.control.blocks.bulk_sessions import BulkService
from kvorum.node.control.blocks.eventual import CacheReads
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.peer_token import TokenReloader
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.cluster.state import RedactedState
from kvorum.node.control.data_launcher import DataProcessHandle, data_settings, launch
from kvorum.node.control.health.connections import connections_max
from kvorum.node.control.health.probes import http_routes
from kvorum.node.control.health.resources import Resources
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Admission, CallInterceptor
from kvorum.node.control.rpc.local_callers import LocalCallers
from kvorum.node.control.rpc.relay import Relay
from kvorum.node.control.rpc.server import listening_server, unary
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Access, Route
from kvorum.node.http.server import HttpServer
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.nonvoting.health import HealthService
from kvorum.node.nonvoting.status import BaseStatus, StatusSources
from kvorum.node.nonvoting.successor import SuccessorSearch
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import bulk_pb2, cache_pb2, cluster_pb2, frames, node_health_pb2

_LOG: Final = logging.getLogger(__name__)

STOP_GRACE_S: Final = 0.5
_CHECK_S: Final = 0.1
_RESOURCES_S: Final = 1.0
"""The members learn the result no more often."""
_REBUILT: Final = "the cluster was rebuilt"

Services: TypeAlias = "dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]]"
"""Handlers by service and method."""


class NonVotingNode(abc.ABC):
    """A node without a vote or slots, in the cluster that `state` describes.

    The shared components see a map of this node alone, so they accept every slot.

    Attributes:
        kind: its name in messages, and its default zone.
        restart_reason: why it stopped by itself and must start again; empty if it did not.
        successor: the state of the cluster that it must join then, if it has found another one.
        unsaved: what it has lost in a requested stop; empty if nothing.

    Raises:
        InvalidArgumentError: a setting is invalid, or the name or address is a member's.
    """

    kind: ClassVar[str]

    @classmethod
    def member(cls, config: NodeConfig) -> Member:
        """Return the node that the settings describe, or raise `InvalidArgumentError`."""
        if not (config.address or config.listen):
            raise InvalidArgumentError("address is not set", field="address", hint="set --address")
        for name, scope in changed_settings(config):
            if cls.kind in scope.rejected_by:
                message = f"{cls.kind} nodes have no {name}"
                raise InvalidArgumentError(message, field=name, hint=f"unset {name}")
        return Member(config.name, config.zone or cls.kind, 0, config.address or config.listen)

    def __init__(  # noqa: PLR0913  # what `main` creates or reads
        self,
        config: NodeConfig,
        state: RedactedState,
        clock: Clock,
        incarnation: int,
        *,
        token: str,
        read_token: Callable[[], str] | None = None,
        read_seeds: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        own, cluster = self.member(config), state.bootstrap
        for field in ("name", "address"):
            if (value := getattr(own, field)) in {getattr(m, field) for m in state.map.members}:
                raise InvalidArgumentError(f"a member has the {field} {value}", field=field)
        self._config = config
        self._state = state
        self._own_map = ClusterMap(state.map.cluster, 1, (own,), SlotMap.even(1))
        self._certificates = (
            NodeCertificates(config, self._own_map, edge=True) if config.tls else None
        )
        identity = NodeIdentity(own, incarnation, cluster.digest())
        audience = Audience.of(tls=config.tls, allow_users=config.allow_users)
        authenticator = Authenticator(cluster, clock.unix_ms, audience)
        authenticator.update(state.credentials)
        if authenticator.is_peer_token(token):
            authenticator.own_peer_token = token
            _LOG.warning(
                "this %s node has the peer token, and with it all rights of a member: start it "
                "with --join and --host-token-file instead; see `kvorum token rotate --help`",
                self.kind,
            )
        self._arena = Arena(
            config.capacity_bytes + config.read_buffer_bytes, lazy_bytes=config.decode_buffer_bytes
        )
        self._driver = driver = RemoteDriver(self._arena, clock)
        self._node = NonVotingContext(
            ServedSlots(0, self._own_map, _ignore_slots),
            driver,
            Authorizer(identity, authenticator),
            Lifecycle(identity, clock),
            Admission(config, own.zone, state.map.zones),
            state.map.cluster,
            cluster,
            dict(state.salts),
        )
        tls = self._certificates.files if self._certificates else None
        self._channels = channels = PeerChannels(config, token, tls, own.zone)
        self._control = ControlFollower(
            self._node, state.map, channels, partial(self._restart, _REBUILT)
        )
        self.restart_reason = ""
        self.successor: RedactedState | None = None
        self.unsaved = ""
        self._routes: dict[str, Route] = {}
        access = AccessPolicy(authenticator.require_admin, config)
        self._http = HttpServer(config, access, self._routes)
        self._stopping = asyncio.Event()
        self._address = config.listen or own.address
        self._resources = Resources(config, self._address, self._node.admission, self._certificates)
        self._workers: list[Callable[[], Coroutine[Any, Any, None]]] = [
            self._http.run,
            partial(self._resources.run, _RESOURCES_S),
            partial(self._join_successor, read_token or (lambda: token), read_seeds),
        ]
        if self._certificates is not None:
            self._workers.append(self._certificates.run)
        if (relay := Relay(config, self._address)).is_needed:
            self._workers.append(relay.run)
        if read_token is not None:
            reloader = TokenReloader(
                read_token, authenticator, channels, lambda: self._control.map, is_member=False
            )
            self._workers.append(reloader.run)

    @abc.abstractmethod
    def _prepare(self, settings: DataSettings) -> DataSettings:
        """Return the settings with which the data process starts next."""

    @abc.abstractmethod
    async def _assemble(self, sources: StatusSources) -> tuple[BaseStatus, Services]:
        """Build its own components, add their `_workers`, and return its further handlers."""

    @abc.abstractmethod
    async def _stay_registered(self) -> NoReturn:
        """Renew its registration and its lease until cancelled."""

    @abc.abstractmethod
    async def _leave(self) -> None:
        """Deregister."""

    async def _find_unsaved(self) -> str:
        """Return `unsaved`, before the data process stops."""
        return ""

    async def serve(self, ready: Callable[[str, str], None] | None = None) -> None:
        """Serve until `shut_down`. `ready` gets the name and address once the node is ready.

        Raises:
            UnavailableError: the address cannot be bound, or the data process failed.
            InvalidArgumentError: the data process rejected the settings.
        """
        node = self._node
        tenants = node.authorizer.authenticator.tenants
        settings = data_settings(self._config, self._own_map, node.lifecycle.identity, tenants)
        try:
            child = await launch(self._arena, self._prepare(settings), self._driver)
            try:
                await self._serve(child, ready)
                self.unsaved = await self._find_unsaved()
            finally:
                await self._channels.close()
                await child.stop()
        finally:
            self._arena.close()
            _LOG.info("%s stopped: name=%s", self.kind, self._config.name)

    def shut_down(self) -> None:
        """Deregister and stop."""
        self.restart_reason = ""
        self._stopping.set()

    def _restart(self, reason: str) -> None:
        if not self._stopping.is_set():
            self.restart_reason = reason
            self._stopping.set()

    async def _join_successor(
        self, read_token: Callable[[], str], read_seeds: Callable[[], Sequence[str]]
    ) -> None:
        authenticator = self._node.authorizer.authenticator
        search = SuccessorSearch(self._state, self._control, self._channels, authenticator)
        self.successor = await search.run(read_token, read_seeds)
        self._restart(_REBUILT)

    def reload(self) -> None:
        """Read the certificate files now."""
        if self._certificates is not None:
            self._certificates.reload()

    async def _serve(
        self, child: DataProcessHandle, ready: Callable[[str, str], None] | None
    ) -> None:
        sources = StatusSources(
            self._node, child, self._resources, self._control.view, self._certificates
        )
        status, services = await self._assemble(sources)
        self._routes |= http_routes(status.checks, status.fresh_checks)
        self._routes["/metrics"] = Route(status.metrics, Access.METRICS)
        server = self._server(child, status, services)
        watching = asyncio.ensure_future(child.watch())
        watching.add_done_callback(lambda _: self._stopping.set())
        try:
            await server.start()
            self._arena.prefault()
            self._http.open(self._own_map)
            self._node.lifecycle.http_url = self._http.url
            async with asyncio.TaskGroup() as group:
                renewing = group.create_task(self._stay_registered())
                tasks = [group.create_task(run()) for run in self._workers]
                await self._wait_ready(status, ready)
                await self._stopping.wait()
                self._node.lifecycle.draining = True
                renewing.cancel()
                await self._leave()
                await asyncio.sleep(STOP_GRACE_S)  # for clients to receive the new list
                for task in tasks:
                    task.cancel()
            if watching.done():
                watching.result()  # raises the failure
        finally:
            watching.cancel()
            self._http.close()
            await server.stop(STOP_GRACE_S)

    async def _wait_ready(
        self, status: BaseStatus, ready: Callable[[str, str], None] | None
    ) -> None:
        """Call `ready` once the node is ready, unless it stops before."""
        own = self._node.lifecycle.identity.member
        while not await wait_for_event(self._stopping, _CHECK_S):
            with contextlib.suppress(KvorumError):  # the checks report a silent data process
                await status.refresh()
            if status.checks().not_ready:
                continue
            if ready is not None:
                _LOG.info("%s serving: name=%s address=%s", self.kind, own.name, own.address)
                ready(own.name, own.address)
            return

    def _server(
        self, child: DataProcessHandle, status: BaseStatus, own_services: Services
    ) -> grpc.aio.Server:
        """Return a server with the methods for reading and its own; others are UNIMPLEMENTED."""
        node, config, view = self._node, self._config, self._control.view
        own = node.lifecycle.identity.member
        callers = LocalCallers(config.served_users, self._address)
        interceptor = CallInterceptor(
            node.admission, config.call_s_max, lambda: view.revision > 0, callers
        )
        server = listening_server(
            interceptor, self._address, self._certificates, connections_max(config)
        )
        reads = CacheReads(node, view.policies)
        host, is_host = split_address(own.address)[0], self.kind == "host"
        bulk = BulkService(node, host, child.endpoints, node.admission, is_host=is_host)
        self._control.on_tokens_changed.append(bulk.limit_sessions)
        get: grpc.RpcMethodHandler[Any, Any] = grpc.unary_stream_rpc_method_handler(
            reads.Get, cache_pb2.GetRequest.FromString, frames.encode
        )
        services = {
            "CacheService": {"Get": get, "Lookup": unary(reads.Lookup, cache_pb2.LookupRequest)},
            "BulkService": {
                "Hello": unary(bulk.Hello, bulk_pb2.BulkServiceHelloRequest),
                "Tally": unary(bulk.Tally, bulk_pb2.TallyRequest),
            },
            "ClusterService": {
                "GetTopology": unary(status.GetTopology, cluster_pb2.GetTopologyRequest),
                "GetNodeStatus": unary(status.GetNodeStatus, cluster_pb2.GetNodeStatusRequest),
            },
            "NodeHealthService": {
                "GetHealth": unary(status.GetHealth, node_health_pb2.GetHealthRequest)
            },
        }
        for name, methods in own_services.items():
            services.setdefault(name, {}).update(methods)
        if is_host:
            by_path = {
                f"/kvorum.v1.{name}/{method}": handler
                for name, methods in services.items()
                for method, handler in methods.items()
            }
            child.driver.on_call = BulkCalls(
                child.driver, interceptor, by_path, is_host=True
            ).handle
        server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(f"kvorum.v1.{n}", m) for n, m in services.items()]
        )
        health = HealthService(status.checks)
        server.add_generic_rpc_handlers([health.handler()])
        self._workers.append(health.run)
        return server


async def _ignore_slots(_: SlotMap) -> None:
    """Do nothing: the node's own map never changes."""
