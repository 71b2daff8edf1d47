"""gRPC channels to the nodes, and unary calls that raise typed errors and track node health."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from kvorum.client.transport.write_ids import WriteIds
from kvorum.core import limits
from kvorum.core.errors import (
    ChecksumError,
    IncarnationError,
    KvorumError,
    NotOwnerError,
    UnavailableError,
)
from kvorum.placement.credentials import concealed
from kvorum.placement.topology import Member
from kvorum.system.channels import open_channel
from kvorum.system.forks import ForkState, check_grpc_usable, small_poller_stack
from kvorum.v1 import (
    audit_pb2_grpc,
    autoscaler_pb2_grpc,
    backup_pb2_grpc,
    bulk_pb2_grpc,
    cache_pb2_grpc,
    cluster_pb2_grpc,
    common_pb2,
    host_pb2_grpc,
    load_pb2_grpc,
    membership_pb2_grpc,
    named_pb2_grpc,
    namespace_pb2_grpc,
    node_health_pb2_grpc,
    shard_pb2_grpc,
    usage_pb2_grpc,
)
from kvorum.v1.frames import get_frames, put_frames
from kvorum.v1.status import from_rpc_error
from kvorum.v1.zone_traffic import ZONE_HEADER
from kvorum.wire.batch import BatchChannel
from kvorum.wire.exceptions import clear_tracebacks, raise_if_cancelled
from kvorum.wire.options import Tls, call_metadata

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    from kvorum.client.transport.health import HealthTracker

_MESSAGE_BYTES: Final = limits.MESSAGE_BYTES_MAX + (64 << 10)
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", _MESSAGE_BYTES),
    ("grpc.max_send_message_length", _MESSAGE_BYTES),
    # One connection per channel; gRPC would otherwise share one.
    ("grpc.use_local_subchannel_pool", 1),
    # Reconnect to a restarted node within a second. The minimum also limits one connection attempt,
    # so a black hole does not delay the next.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Detect silently dropped connections, including during a call.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    # The client does its own retries and routing; proxies and service configs must not interfere.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
)

_SETTLED: Final = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.SHUTDOWN)
_CONNECT_POLL_S: Final = 0.002
CALL_S_MIN: Final = 0.001


class NodeStubs:
    """The channels and stubs of one node.

    Small calls have a channel of their own, so that they never queue behind payload.

    Attributes:
        batches: carries the strong tier's small calls.
        strong_cache, strong_named: like `cache` and `named`, but their unary calls use `batches`.
    """

    def __init__(self, address: str, tls: Tls | None, payload_channels: int) -> None:
        self.address = address
        with small_poller_stack():
            self._channels = [_open(address, tls) for _ in range(1 + payload_channels)]
        control, *payload = self._channels
        self.bulk = bulk_pb2_grpc.BulkServiceStub(control)
        self.cache = cache_pb2_grpc.CacheServiceStub(control)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(control)
        self.health = node_health_pb2_grpc.NodeHealthServiceStub(control)
        self.directory = host_pb2_grpc.DirectoryServiceStub(control)
        self.host = host_pb2_grpc.HostServiceStub(control)
        self.load = load_pb2_grpc.LoadServiceStub(control)
        self.namespaces = namespace_pb2_grpc.NamespaceServiceStub(control)
        self.membership = membership_pb2_grpc.MembershipServiceStub(control)
        self.shards = shard_pb2_grpc.ShardServiceStub(control)
        self.autoscaler = autoscaler_pb2_grpc.AutoscalerServiceStub(control)
        self.usage = usage_pb2_grpc.UsageServiceStub(control)
        self.audit = audit_pb2_grpc.AuditServiceStub(control)
        self.filters = bulk_pb2_grpc.BulkServiceStub(payload[0])
        self.backups = backup_pb2_grpc.BackupServiceStub(payload[0])
        self.named = named_pb2_grpc.NamedServiceStub(payload[0])
        self.batches = BatchChannel(payload[0])
        self.strong_cache = cache_pb2_grpc.CacheServiceStub(self.batches.channel)
        self.strong_named = named_pb2_grpc.NamedServiceStub(self.batches.channel)
        self._gets = cycle([get_frames(channel) for channel in payload])
        self._puts = cycle([put_frames(channel) for channel in payload])

    def get(self) -> grpc.aio.UnaryStreamMultiCallable[Any, Any]:
        """Return the stub of `Get` on the next payload channel."""
        return next(self._gets)

    def put(self) -> grpc.aio.StreamUnaryMultiCallable[Any, Any]:
        """Return the stub of `Put` on the next payload channel."""
        return next(self._puts)

    def warm(self) -> None:
        """Start connecting without waiting."""
        for channel in self._channels:
            channel.get_state(try_to_connect=True)

    async def connect(self, timeout_s: float, *, fail_fast: bool = False) -> None:
        """Wait up to `timeout_s` until every channel is connected or closed.

        With `fail_fast`, a failed connection attempt also ends the wait. This polls, because a gRPC
        state watch cannot be cancelled and would outlive the event loop.
        """
        settled = (*_SETTLED, grpc.ChannelConnectivity.TRANSIENT_FAILURE) if fail_fast else _SETTLED
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for channel in self._channels:
                    while channel.get_state(try_to_connect=True) not in settled:  # noqa: ASYNC110  # see the docstring
                        await asyncio.sleep(_CONNECT_POLL_S)

    async def close(self) -> None:
        """Close the channels, cancelling their calls."""
        for channel in self._channels:
            await channel.close(grace=None)
        await self.batches.close()


def _open(address: str, tls: Tls | None) -> grpc.aio.Channel:
    if tls is None:
        return open_channel(address, None, _OPTIONS)
    return open_channel(address, tls.source(), (*_OPTIONS, *tls.options()))


def _closed() -> UnavailableError:
    return UnavailableError("the client was closed during the call")


class ChannelPool:
    """The gRPC channels to all nodes, opened on first use."""

    def __init__(self, tls: Tls | None, channels_per_node: int) -> None:
        check_grpc_usable()
        self.tls = tls
        self._channels_per_node = channels_per_node
        self._links: dict[str, NodeStubs] = {}
        self._closed = False

    def link(self, address: str) -> NodeStubs:
        """Return the stubs for an address; raises `UnavailableError` once the pool is closed."""
        if self._closed:
            raise _closed()
        check_grpc_usable()
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = NodeStubs(address, self.tls, self._channels_per_node)
        return link

    async def connect(
        self, addresses: Iterable[str], timeout_s: float, *, fail_fast: bool = False
    ) -> None:
        """Connect to nodes, waiting up to `timeout_s` for the reachable ones."""
        links = [self.link(address) for address in addresses]
        async with asyncio.TaskGroup() as group:
            for link in links:
                group.create_task(link.connect(timeout_s, fail_fast=fail_fast))
        if self._closed:
            raise _closed()

    async def drop(self, address: str) -> None:
        """Close the channels to an address; the next use opens new connections."""
        link = self._links.pop(address, None)
        if link is not None:
            await link.close()

    async def keep_only(self, addresses: Iterable[str]) -> None:
        """Close the channels to all other addresses."""
        for address in self._links.keys() - set(addresses):
            await self.drop(address)

    async def close(self) -> None:
        """Close all channels."""
        self._closed = True
        if ForkState.grpc_is_broken:  # the connections belong to the parent process
            return
        links, self._links = list(self._links.values()), {}
        async with asyncio.TaskGroup() as group:
            for link in links:
                group.create_task(link.close())


class _NodeResponse(Protocol):
    @property
    def answerer(self) -> common_pb2.Answerer:
        """The responding node."""


NodeResponseT = TypeVar("NodeResponseT", bound=_NodeResponse)
ResponseT = TypeVar("ResponseT")
RequestT = TypeVar("RequestT", bound=Message)
Method: TypeAlias = "Callable[[NodeStubs], grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT]]"
"""Selects a method from a node's stubs."""


class RpcClient:
    """Makes gRPC calls, and reports what may show that the metadata is stale.

    Attributes:
        on_error: called with every failure.
        on_cluster_incarnation: called with the one that a response states, in any thread.
        lost_nodes: those that only the cluster before a rebuild had.
    """

    def __init__(
        self,
        pool: ChannelPool,
        health: HealthTracker,
        metadata: Sequence[tuple[str, str]],
        on_error: Callable[[KvorumError], None],
    ) -> None:
        self.pool = pool
        self.health = health
        self.metadata = tuple(metadata)
        self.on_error = on_error
        self.on_cluster_incarnation: Callable[[int], None] = lambda _: None
        self.lost_nodes: frozenset[Member] = frozenset()
        self.write_ids = WriteIds()

    def reload_token(self, path: Path) -> bool:
        """Use the token in a file for later calls, and return whether it is a new one."""
        previous = self.metadata
        with contextlib.suppress(OSError, KvorumError):  # the file is being replaced
            zone = [entry for entry in previous if entry[0] == ZONE_HEADER]
            self.metadata = (*call_metadata(path), *zone)
        return self.metadata != previous

    def without_token(self) -> RpcClient:
        """Return a client for reading the status of a host or an edge; see `concealed`."""
        return RpcClient(self.pool, self.health, concealed(self.metadata), self.on_error)

    def link(self, member: Member) -> NodeStubs:
        """Return the stubs of a node.

        Raises:
            NotOwnerError: the node is lost, so a call in progress must continue with the new map.
        """
        if self.lost_nodes and member in self.lost_nodes:
            raise NotOwnerError(f"{member.name} is not part of the rebuilt cluster")
        return self.pool.link(member.address)

    async def unary(
        self,
        member: Member,
        method: grpc.aio.UnaryUnaryMultiCallable[RequestT, NodeResponseT],
        request: RequestT,
        timeout_s: float,
    ) -> NodeResponseT:
        """Make a unary call and record its outcome in the node's health."""
        try:
            response = await self.unary_untracked(member.name, method, request, timeout_s)
            await self.check_answerer(member, response.answerer)
            self.health.record_response(member.name, response.answerer)
        except KvorumError as error:
            self.record_failure(member.name, error)
            raise
        return response

    async def check_answerer(self, member: Member, answerer: common_pb2.Answerer) -> None:
        """Raise `IncarnationError` and disconnect if another node has taken `member`'s IP address.

        gRPC resolves a name again only after its connection has failed.
        """
        if answerer.node != member.name:
            await self.pool.drop(member.address)
            raise IncarnationError(f"node mismatch: expected {member.name}, got {answerer.node}")

    async def unary_untracked(
        self,
        node: str,
        method: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        *,
        wait_for_ready: bool = False,
    ) -> ResponseT:
        """Make a unary call without affecting the node's health."""
        try:
            response: ResponseT | None = await method(
                request,
                timeout=max(timeout_s, CALL_S_MIN),
                metadata=self.metadata,
                wait_for_ready=wait_for_ready,
            )
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, node) from error
        except (asyncio.CancelledError, grpc.aio.UsageError) as error:  # during or before the call
            raise_if_cancelled()
            raise UnavailableError(f"the channel to {node} was closed") from error
        if response is None:  # gRPC yields None for an unparsable message
            raise ChecksumError(f"unparsable response from {node}", field="response")
        if (answerer := getattr(response, "answerer", None)) is not None:
            self.record_answerer(answerer)
        return response

    def record_answerer(self, answerer: common_pb2.Answerer) -> None:
        """Record what a response states about its node and its cluster."""
        self.write_ids.learn(answerer)
        self.on_cluster_incarnation(answerer.cluster_incarnation)

    def record_failure(self, node: str, error: KvorumError) -> KvorumError:
        """Record a failed call and return the error."""
        clear_tracebacks(error)
        self.health.record_failure(node, error, time.monotonic())
        self.on_error(error)
        return error


def namespace_ref(name: str, fingerprint_digest: bytes) -> common_pb2.NamespaceRef:
    """Return the namespace reference of a request."""
    return common_pb2.NamespaceRef(name=name, fingerprint_digest=fingerprint_digest)
