"""Caller: one call to one node; errors come out typed, and the node's health is kept.

Pool: the channels to every node. Calls without payload never wait behind payload.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle
from typing import Any, Final, Protocol, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from kvorum.client.cluster.health import Health
from kvorum.client.forks import Forks, check_grpc_usable, small_poller_stack
from kvorum.client.security import Tls
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.placement import Member
from kvorum.v1 import (
    bulk_pb2_grpc,
    cache_pb2_grpc,
    cluster_pb2_grpc,
    common_pb2,
    named_pb2_grpc,
    namespace_pb2_grpc,
    shard_pb2_grpc,
)
from kvorum.v1.frames import get_frames, put_frames
from kvorum.v1.status import from_rpc_error

_MESSAGE_BYTES: Final = limits.MESSAGE_BYTES_MAX + (64 << 10)
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", _MESSAGE_BYTES),
    ("grpc.max_send_message_length", _MESSAGE_BYTES),
    # A connection for each channel: otherwise gRPC would put them all on one.
    ("grpc.use_local_subchannel_pool", 1),
    # A node that was restarted is found within a second. The least is also what one attempt to
    # connect may take, so that a black hole does not hold the next attempt up.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # A connection that died without a word is found dead, also while a call waits on it.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    # Retries and routes are the client's: a proxy or a service config must not change them.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
)

_SETTLED: Final = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.SHUTDOWN)
_LOOK_S: Final = 0.002
"""Seconds between two looks at a channel that is not connected yet."""
CALL_S_MIN: Final = 0.001


class Link:
    """The channels to one node, with their stubs.

    Attributes:
        address: host:port of the node.
        bulk: the way to the bulk plane.
        cache: blocks, without payload.
        cluster: topology and state.
        filters: the filters of blocks, which are as large as payload.
        namespaces: namespaces.
        named: named values.
        shards: how slots are spread.

    Args:
        address: host:port of the node.
        tls: certificates; None for plain text.
        payload_channels: channels that carry payload.
    """

    def __init__(self, address: str, tls: Tls | None, payload_channels: int) -> None:
        self.address = address
        with small_poller_stack():
            self._channels = [_open(address, tls) for _ in range(1 + payload_channels)]
        control, *payload = self._channels
        self.bulk = bulk_pb2_grpc.BulkServiceStub(control)
        self.cache = cache_pb2_grpc.CacheServiceStub(control)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(control)
        self.namespaces = namespace_pb2_grpc.NamespaceServiceStub(control)
        self.shards = shard_pb2_grpc.ShardServiceStub(control)
        self.filters = bulk_pb2_grpc.BulkServiceStub(payload[0])
        self.named = named_pb2_grpc.NamedServiceStub(payload[0])
        self._gets = cycle([get_frames(channel) for channel in payload])
        self._puts = cycle([put_frames(channel) for channel in payload])

    def get(self) -> grpc.aio.UnaryStreamMultiCallable[Any, Any]:
        """Return the stub of `Get` on the next payload channel."""
        return next(self._gets)

    def put(self) -> grpc.aio.StreamUnaryMultiCallable[Any, Any]:
        """Return the stub of `Put` on the next payload channel."""
        return next(self._puts)

    def warm(self) -> None:
        """Begin to connect, without waiting."""
        for channel in self._channels:
            channel.get_state(try_to_connect=True)

    async def connect(self, timeout_s: float, *, fail_fast: bool = False) -> None:
        """Wait until every channel is connected or closed, or until the time is over.

        It looks again and again: gRPC cannot take a watch back, and would end it after the event
        loop, with a traceback in whichever loop comes next. With `fail_fast`, a failed connection
        attempt also ends the wait.
        """
        settled = (*_SETTLED, grpc.ChannelConnectivity.TRANSIENT_FAILURE) if fail_fast else _SETTLED
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for channel in self._channels:
                    while channel.get_state(try_to_connect=True) not in settled:  # noqa: ASYNC110  # see above
                        await asyncio.sleep(_LOOK_S)

    async def close(self) -> None:
        """Cancel the calls on every channel and close it."""
        for channel in self._channels:
            await channel.close(grace=None)


def _open(address: str, tls: Tls | None) -> grpc.aio.Channel:
    if tls is None:
        return grpc.aio.insecure_channel(address, options=_OPTIONS)
    options = (*_OPTIONS, *tls.options())
    return grpc.aio.secure_channel(address, tls.credentials(), options=options)


def _closed() -> UnavailableError:
    return UnavailableError("the client was closed during the call")


class Pool:
    """The links to all nodes, made when first used.

    Attributes:
        tls: certificates; None for plain text.

    Args:
        tls: certificates; None for plain text.
        channels_per_node: payload channels of each link.
    """

    def __init__(self, tls: Tls | None, channels_per_node: int) -> None:
        check_grpc_usable()
        self.tls = tls
        self._channels_per_node = channels_per_node
        self._links: dict[str, Link] = {}
        self._closed = False

    def link(self, address: str) -> Link:
        """Return the link to the node at an address.

        Raises:
            UnavailableError: the pool is closed.
        """
        if self._closed:
            raise _closed()
        check_grpc_usable()
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address, self.tls, self._channels_per_node)
        return link

    async def connect(
        self, addresses: Iterable[str], timeout_s: float, *, fail_fast: bool = False
    ) -> None:
        """Connect to nodes, and wait for those that can be reached in time.

        Raises:
            UnavailableError: the pool is closed, or was meanwhile.
        """
        links = [self.link(address) for address in addresses]
        async with asyncio.TaskGroup() as group:
            for link in links:
                group.create_task(link.connect(timeout_s, fail_fast=fail_fast))
        if self._closed:
            raise _closed()

    async def drop(self, address: str) -> None:
        """Close the link to an address; the next use makes a new one, on new connections."""
        link = self._links.pop(address, None)
        if link is not None:
            await link.close()

    async def keep_only(self, addresses: Iterable[str]) -> None:
        """Close the links to all other addresses."""
        for address in self._links.keys() - set(addresses):
            await self.drop(address)

    async def close(self) -> None:
        """Close every link."""
        self._closed = True
        if Forks.grpc_is_broken:  # the connections are the parent's
            return
        links, self._links = list(self._links.values()), {}
        async with asyncio.TaskGroup() as group:
            for link in links:
                group.create_task(link.close())


class _Answer(Protocol):
    @property
    def answerer(self) -> common_pb2.Answerer:
        """Who answers."""


AnswerT = TypeVar("AnswerT", bound=_Answer)
ResponseT = TypeVar("ResponseT")
RequestT = TypeVar("RequestT", bound=Message)


class Caller:
    """Calls nodes.

    Attributes:
        health: what was learned about each node.
        pool: the channels.
        metadata: credentials of every call.
        on_error: is told of every error, to learn when what the client knows is out of date.
    """

    def __init__(
        self,
        pool: Pool,
        health: Health,
        metadata: Sequence[tuple[str, str]],
        on_error: Callable[[KvorumError], None],
    ) -> None:
        self.pool = pool
        self.health = health
        self.metadata = tuple(metadata)
        self.on_error = on_error

    def link(self, member: Member) -> Link:
        """Return the channels to a node."""
        return self.pool.link(member.address)

    async def unary(
        self,
        member: Member,
        method: grpc.aio.UnaryUnaryMultiCallable[RequestT, AnswerT],
        request: RequestT,
        timeout_s: float,
    ) -> AnswerT:
        """Call a method of a node.

        Raises:
            KvorumError: what the node answered, or what became of the call.
        """
        try:
            answer = await self._call(member.name, method, request, timeout_s, wait_for_ready=False)
            self.health.answered(member.name, answer.answerer)
        except KvorumError as error:
            self.failed(member.name, error)
            raise
        return answer

    async def anonymous(
        self,
        node: str,
        method: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        *,
        wait_for_ready: bool = False,
    ) -> ResponseT:
        """Call a method of a node without a look at its health.

        Raises:
            KvorumError: what the node answered, or what became of the call.
        """
        return await self._call(node, method, request, timeout_s, wait_for_ready=wait_for_ready)

    async def _call(
        self,
        node: str,
        method: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        *,
        wait_for_ready: bool,
    ) -> ResponseT:
        try:
            answer: ResponseT | None = await method(
                request,
                timeout=max(timeout_s, CALL_S_MIN),
                metadata=self.metadata,
                wait_for_ready=wait_for_ready,
            )
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, node) from error
        except asyncio.CancelledError as error:
            raise_if_cancelled()
            raise UnavailableError(f"the channel to {node} was closed") from error
        if answer is None:  # what gRPC makes of a message that cannot be parsed
            raise ChecksumError(f"{node} sent what is no message", field="response")
        return answer

    def failed(self, node: str, error: KvorumError) -> KvorumError:
        """Count a failed call; return the error."""
        clear_tracebacks(error)
        self.health.failed(node, error, time.monotonic())
        self.on_error(error)
        return error


def clear_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of an error and its causes before the error is kept as a value.

    Their frames refer to the caller's tensor and, through futures and results, back to the error.
    That cycle would hold gigabytes until the next garbage collection.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


def raise_if_cancelled() -> None:
    """Go on being cancelled, if that is what happened.

    gRPC also raises `CancelledError` where a channel was closed under a call. That is a failed
    call like any other: taken for a cancellation it would end a caller that nobody cancelled.

    Raises:
        CancelledError: somebody cancelled the task that runs.
    """
    task = asyncio.current_task()
    if task is None or task.cancelling():
        raise asyncio.CancelledError


def request_context(map_digest: bytes) -> common_pb2.RequestContext:
    """Return what every request says about its caller."""
    return common_pb2.RequestContext(
        protocol_version=limits.PROTOCOL_VERSION, map_digest=map_digest
    )


def namespace_ref(name: str, fingerprint_digest: bytes) -> common_pb2.NamespaceRef:
    """Return a namespace as requests name it."""
    return common_pb2.NamespaceRef(name=name, fingerprint_digest=fingerprint_digest)
