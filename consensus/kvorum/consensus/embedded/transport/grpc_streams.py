"""Raft transport over gRPC: one bidirectional stream per pair of nodes, for all their groups.

The node whose name sorts first dials. With TLS, each side checks that the other's certificate
contains the expected node name. Without TLS, both addresses must be loopback and the caller sends
the cluster's peer token.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import grpc
import grpc.aio

from kvorum.consensus.embedded.ports import LinkHandler, RandomSource
from kvorum.consensus.embedded.settings import FRAME_BYTES_MAX
from kvorum.consensus.embedded.transport.shared_stream import (
    BATCH_BYTES_MAX,
    PeerConnection,
    SharedStream,
)
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.system.channels import FIXED_WINDOW_OPTIONS, open_channel
from kvorum.system.proxy import proxy_option
from kvorum.v1 import raft_pb2, raft_pb2_grpc
from kvorum.v1.status import abort

log = logging.getLogger(__name__)

_MESSAGE_BYTES_MAX: Final = BATCH_BYTES_MAX + FRAME_BYTES_MAX + (64 << 10)
_CONNECT_S: Final = 2.0
_RETRY_S: Final = (0.05, 0.5)
STREAM_ERRORS: Final = (grpc.RpcError, TimeoutError, asyncio.InvalidStateError, grpc.aio.UsageError)
"""Exceptions raised by a broken stream."""

OPTIONS: Final = (
    ("grpc.max_receive_message_length", _MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", _MESSAGE_BYTES_MAX),
    # Heartbeats must not queue behind the payload of another channel.
    ("grpc.use_local_subchannel_pool", 1),
    proxy_option(),
    *FIXED_WINDOW_OPTIONS,
    # The minimum backoff is also the connect timeout, so it must cover a handshake under load.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    (
        "grpc.http2.ping_timeout_ms",
        3_000,
    ),  # applies instead while TCP acknowledges, as a relay does
    ("grpc.http2.max_pings_without_data", 0),
)
SERVER_OPTIONS: Final = (
    *OPTIONS,
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.keepalive_permit_without_calls", 1),
)

_SCHEME: Final = "Bearer "

_Call: TypeAlias = "grpc.aio.StreamStreamCall[raft_pb2.ConnectRequest, raft_pb2.ConnectResponse]"


@dataclass(frozen=True, slots=True)
class PeerConfig:
    """Addresses and credentials for connecting to the other replicas.

    Attributes:
        addresses: host:port by peer name.
        credentials: TLS credentials, or a function that returns the current ones; None without TLS.
        metadata: sent with every call; carries the peer token.

    The addresses and the metadata are read again for every connection, so they may be live views.
    """

    addresses: Mapping[str, str]
    credentials: grpc.ChannelCredentials | Callable[[], grpc.ChannelCredentials] | None
    metadata: Sequence[tuple[str, str]]


class Dialer:
    """Connects a node's replicas to their peers, on one stream per peer."""

    def __init__(self) -> None:
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._shared: dict[str, SharedStream] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def connect(self, links: StreamLinks, peer: str) -> PeerConnection | None:
        """Start a connection; None if it is refused. Raises one of `STREAM_ERRORS`."""
        async with self._locks[peer]:
            stream = self._shared.get(peer)
            if stream is None or stream.ended:
                return await self._open_stream(links, peer)
            return stream.connect(links)

    async def _open_stream(self, links: StreamLinks, peer: str) -> PeerConnection | None:
        async with AsyncExitStack() as resources:
            channel = await resources.enter_async_context(links.channel(peer))
            stub: raft_pb2_grpc.RaftServiceAsyncStub = raft_pb2_grpc.RaftServiceStub(channel)
            call = stub.Connect(metadata=links.metadata())
            resources.callback(call.cancel)
            async with asyncio.timeout(_CONNECT_S):
                await call.initial_metadata()
                if call.done():
                    reason = f"{await call.code()}: {await call.details()}"
                    log.debug("raft stream failed: group=%s peer=%s: %s", links.group, peer, reason)
                    return None
            stream = SharedStream(peer, {})
            connection = stream.connect(links)
            if connection is None:
                return None
            self._shared[peer] = stream
            # The stream has its own task, because it may outlast the replica that opened it.
            task = asyncio.ensure_future(self._run(peer, stream, call, resources.pop_all()))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return connection

    @staticmethod
    async def _run(peer: str, stream: SharedStream, call: _Call, resources: AsyncExitStack) -> None:
        async def write(frames: list[bytes], events: list[raft_pb2.ConnectionEvent]) -> None:
            await call.write(raft_pb2.ConnectRequest(frames=frames, events=events))

        async with resources:
            try:
                await stream.run(call, write)
            except STREAM_ERRORS as error:
                log.debug("raft stream failed: peer=%s: %s", peer, error)
            except Exception:  # a replica has halted on a bug; the others connect again
                log.exception("raft stream failed: peer=%s", peer)


class StreamLinks:
    """Implements `Links` for one replica, and `Endpoint` for its connections.

    Attributes:
        dialer: `RaftService.add` replaces it with the one that all groups of the node share.
    """

    def __init__(self, group: str, node: str, peers: PeerConfig, rng: RandomSource) -> None:
        self.group = group
        self.dialer = Dialer()
        self._node = node
        self._peers = peers
        self._rng = rng
        self._handler: LinkHandler | None = None
        self._connections: dict[str, PeerConnection] = {}
        self._dialers: set[asyncio.Task[None]] = set()
        self._epochs = 0
        self._closed = False

    def start(self, handler: LinkHandler) -> None:
        """See `Links`."""
        self._handler = handler
        for peer in self._peers.addresses:
            if self._node < peer:
                task = asyncio.get_running_loop().create_task(self._dial(peer))
                self._dialers.add(task)
                task.add_done_callback(self._on_dial_done)

    def _on_dial_done(self, task: asyncio.Task[None]) -> None:
        self._dialers.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.critical("dial task failed: group=%s", self.group, exc_info=task.exception())

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """See `Links`."""
        connection = self._connections.get(peer)
        if connection is not None and connection.epoch == epoch:
            connection.put(frame)

    def disconnect(self, peer: str, epoch: int) -> None:
        """See `Links`."""
        connection = self._connections.get(peer)
        if connection is not None and connection.epoch == epoch:
            connection.end()

    def close(self) -> None:
        """See `Links`."""
        self._closed = True
        for task in self._dialers:
            task.cancel()
        for connection in self._connections.values():
            connection.end()

    # Connections, whether dialed or accepted.

    def open(self, peer: str, connection: PeerConnection) -> bool:
        """See `Endpoint`. The connection replaces any older one of `peer`."""
        handler = self._handler
        if handler is None or self._closed or peer not in self._peers.addresses:
            return False
        older = self._connections.pop(peer, None)
        if older is not None:
            older.end()
            handler.disconnected(peer, older.epoch)
        self._epochs += 1
        connection.epoch = self._epochs
        self._connections[peer] = connection
        handler.connected(peer, connection.epoch)
        return True

    def deliver(self, peer: str, connection: PeerConnection, frame: bytes) -> None:
        """See `Endpoint`."""
        if self._handler is not None:
            self._handler.received(peer, connection.epoch, frame)

    def release(self, peer: str, connection: PeerConnection) -> None:
        """See `Endpoint`."""
        if self._connections.get(peer) is connection:
            del self._connections[peer]
            if self._handler is not None and not self._closed:
                self._handler.disconnected(peer, connection.epoch)

    # Dialing.

    async def _dial(self, peer: str) -> None:
        while not self._closed:
            try:
                connection = await self.dialer.connect(self, peer)
                if connection is not None:
                    await connection.wait_ended()
            except STREAM_ERRORS as error:
                log.debug("raft stream failed: group=%s peer=%s: %s", self.group, peer, error)
            low, high = _RETRY_S
            await asyncio.sleep(low + (high - low) * self._rng.random())

    def channel(self, peer: str) -> grpc.aio.Channel:
        """Return a new channel to the current address of `peer`."""
        address = self._peers.addresses[peer]
        if self._peers.credentials is None:
            return open_channel(address, None, OPTIONS)
        options = (*OPTIONS, ("grpc.ssl_target_name_override", peer))
        given = self._peers.credentials
        return grpc.aio.secure_channel(address, given() if callable(given) else given, options)

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the metadata of a new stream."""
        return ("kvorum-group", self.group), ("kvorum-node", self._node), *self._peers.metadata


class RaftService(raft_pb2_grpc.RaftServiceServicer):
    """Authenticates incoming Raft streams and routes each connection to its group's replica.

    The server needs `SERVER_OPTIONS` or equivalent. With TLS, `peer_token` is None and the server
    must require client certificates. Without TLS, `is_peer_token` can replace the comparison with
    `peer_token`, to follow token rotation.

    Raises:
        InvalidArgumentError: the token is empty.
    """

    def __init__(
        self, peer_token: str | None, is_peer_token: Callable[[str], bool] | None = None
    ) -> None:
        self._is_peer_token = is_peer_token or (
            lambda token: hmac.compare_digest(token.encode(), (peer_token or "").encode())
        )
        if peer_token == "":
            raise InvalidArgumentError("the peer token is empty", field="peer_token")
        self._peer_token = peer_token
        self._groups: dict[str, StreamLinks] = {}
        self._dialer = Dialer()
        self._last_rejection = ""

    def add(self, links: StreamLinks) -> None:
        """Accept connections for a group, and let it share the streams of the others."""
        if links.group in self._groups:
            raise InvalidArgumentError(
                f"group {links.group} already has a replica in this process", field="group"
            )
        self._groups[links.group] = links
        links.dialer = self._dialer

    def remove(self, links: StreamLinks) -> None:
        """Stop accepting connections for a group."""
        self._groups.pop(links.group, None)

    async def Connect(  # type: ignore[override]
        self,
        request_iterator: AsyncIterator[raft_pb2.ConnectRequest],
        context: grpc.aio.ServicerContext[raft_pb2.ConnectRequest, raft_pb2.ConnectResponse],
    ) -> None:
        """Serve one stream."""
        try:
            links, peer = self._caller(context)
            await context.send_initial_metadata(())  # the caller waits for it
            stream = SharedStream(peer, self._groups)
            if stream.connect(links) is None:
                raise UnavailableError(
                    f"the replica of {links.group} does not accept streams from {peer}"
                )
        except KvorumError as error:
            if str(error) != self._last_rejection:  # rejected callers retry constantly
                log.warning("raft stream rejected: peer=%s: %s", context.peer(), error)
            self._last_rejection = str(error)
            await abort(context, error)

        async def write(frames: list[bytes], events: list[raft_pb2.ConnectionEvent]) -> None:
            await context.write(raft_pb2.ConnectResponse(frames=frames, events=events))

        try:
            await stream.run(request_iterator, write)
        except STREAM_ERRORS as error:
            log.debug("raft stream failed: peer=%s: %s", peer, error)

    def _caller(self, context: grpc.aio.ServicerContext[Any, Any]) -> tuple[StreamLinks, str]:
        metadata = context.invocation_metadata() or ()
        presented = {key: value for key, value in metadata if isinstance(value, str)}
        group, peer = presented.get("kvorum-group", ""), presented.get("kvorum-node", "")
        if self._peer_token is None:
            self._check_certificate(context.auth_context(), peer)
        else:
            self._check_token(presented.get("authorization", ""), context.peer())
        links = self._groups.get(group)
        if links is None:
            raise UnavailableError(
                f"this node has no replica of group {group!r}", field="kvorum-group"
            )
        return links, peer

    @staticmethod
    def _check_certificate(presented: Mapping[str, Iterable[bytes]], peer: str) -> None:
        names = certificate_names(presented)
        if not peer or peer not in names:
            raise PermissionDeniedError(
                f"the caller claims to be {peer!r}, but its certificate is for {sorted(names)}",
                field="kvorum-node",
                limit="a name in the caller's certificate",
            )

    def _check_token(self, header: str, address: str) -> None:
        if not is_local(address):
            raise PermissionDeniedError(
                f"caller {address} is not on loopback and TLS is off", hint="enable TLS"
            )
        if not (header.startswith(_SCHEME) and self._is_peer_token(header[len(_SCHEME) :])):
            raise UnauthenticatedError(
                "missing or invalid peer token",
                field="authorization",
                hint="send 'Bearer <peer token>'",
            )


def certificate_names(presented: Mapping[str, Iterable[bytes]]) -> set[str]:
    """Return a verified certificate's subject alternative names, or else its common name."""
    found = {name.decode() for name in presented.get("x509_subject_alternative_name", ())}
    return found or {name.decode() for name in presented.get("x509_common_name", ())}


def is_local(address: str) -> bool:
    """Return whether a gRPC peer address is a Unix socket or loopback."""
    kind, _, rest = unquote(address).partition(":")
    if kind == "unix":
        return True
    host = rest.rpartition(":")[0].strip("[]")
    try:
        return kind in {"ipv4", "ipv6"} and ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
