"""Raft transport over gRPC: one bidirectional stream per pair of replicas in a group.

The replica whose name sorts first dials. With TLS, each side checks that the other's certificate
contains the expected node name. Without TLS, both addresses must be loopback and the caller sends
the cluster's peer token.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import logging
from collections import deque
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from typing import Any, Final, Protocol
from urllib.parse import unquote

import grpc
import grpc.aio

from kvorum.consensus.embedded.ports import LinkHandler, RandomSource
from kvorum.consensus.embedded.settings import FRAME_BYTES_MAX
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.system.proxy import proxy_option
from kvorum.v1 import raft_pb2, raft_pb2_grpc
from kvorum.v1.status import abort

log = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = 32 << 20
"""Send queue limit per peer. Beyond it, the connection is closed."""
_BATCH_BYTES_MAX: Final = 2 << 20
_MESSAGE_BYTES_MAX: Final = _BATCH_BYTES_MAX + FRAME_BYTES_MAX + (64 << 10)
_CONNECT_S: Final = 2.0
_RETRY_S: Final = (0.05, 0.5)
STREAM_ERRORS: Final = (grpc.RpcError, TimeoutError, asyncio.InvalidStateError, grpc.aio.UsageError)
"""Exceptions raised by a broken stream."""

OPTIONS: Final = (
    ("grpc.max_receive_message_length", _MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", _MESSAGE_BYTES_MAX),
    # One group's heartbeats must not queue behind another group's snapshot.
    ("grpc.use_local_subchannel_pool", 1),
    proxy_option(),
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


class Frames(Protocol):
    """A stream message in either direction."""

    @property
    def frames(self) -> Iterable[bytes]:
        """The frames in the message."""


class PeerConnection:
    """The send queue of one stream."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self._frames: deque[bytes] = deque()
        self._bytes = 0
        self._more = asyncio.Event()
        self._ended = asyncio.Event()

    @property
    def ended(self) -> bool:
        """Whether the connection is closed."""
        return self._ended.is_set()

    def put(self, frame: bytes) -> None:
        """Queue a frame, and close the connection if the queue overflows."""
        self._frames.append(frame)
        self._bytes += len(frame)
        if self._bytes > QUEUED_BYTES_MAX:
            self.end()
        self._more.set()

    def end(self) -> None:
        """Close the connection."""
        self._ended.set()
        self._more.set()

    async def wait_ended(self) -> None:
        """Wait until the connection is closed."""
        await self._ended.wait()

    async def batches(self) -> AsyncIterator[list[bytes]]:
        """Yield batches of queued frames until the connection is closed."""
        while not self.ended:
            if not self._frames:
                self._more.clear()
                await self._more.wait()
                continue
            batch, size = [], 0
            while self._frames and size < _BATCH_BYTES_MAX:
                batch.append(self._frames.popleft())
                size += len(batch[-1])
            self._bytes -= size
            yield batch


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


class StreamLinks:
    """Implements `Links` for one replica."""

    def __init__(self, group: str, node: str, peers: PeerConfig, rng: RandomSource) -> None:
        self.group = group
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

    # Streams, whether dialed or accepted.

    def open(self, peer: str) -> PeerConnection | None:
        """Register a stream of `peer`, replacing any older one; None if it is not accepted."""
        handler = self._handler
        if handler is None or self._closed or peer not in self._peers.addresses:
            return None
        older = self._connections.pop(peer, None)
        if older is not None:
            older.end()
            handler.disconnected(peer, older.epoch)
        self._epochs += 1
        connection = self._connections[peer] = PeerConnection(self._epochs)
        handler.connected(peer, connection.epoch)
        return connection

    def deliver(self, peer: str, connection: PeerConnection, frames: list[bytes]) -> None:
        """Pass received frames to the handler."""
        for frame in frames:
            if connection.ended or self._handler is None:
                return
            self._handler.received(peer, connection.epoch, frame)

    def release(self, peer: str, connection: PeerConnection) -> None:
        """Unregister a stream that has ended."""
        connection.end()
        if self._connections.get(peer) is connection:
            del self._connections[peer]
            if self._handler is not None and not self._closed:
                self._handler.disconnected(peer, connection.epoch)

    # Dialing.

    async def _dial(self, peer: str) -> None:
        while not self._closed:
            try:
                async with self._channel(peer) as channel:
                    await self._run_stream(peer, raft_pb2_grpc.RaftServiceStub(channel))
            except STREAM_ERRORS as error:
                log.debug("raft stream failed: group=%s peer=%s: %s", self.group, peer, error)
            low, high = _RETRY_S
            await asyncio.sleep(low + (high - low) * self._rng.random())

    def _channel(self, peer: str) -> grpc.aio.Channel:
        address = self._peers.addresses[peer]
        if self._peers.credentials is None:
            return grpc.aio.insecure_channel(address, options=OPTIONS)
        options = (*OPTIONS, ("grpc.ssl_target_name_override", peer))
        given = self._peers.credentials
        return grpc.aio.secure_channel(address, given() if callable(given) else given, options)

    async def _run_stream(self, peer: str, stub: raft_pb2_grpc.RaftServiceAsyncStub) -> None:
        metadata = (
            ("kvorum-group", self.group),
            ("kvorum-node", self._node),
            *self._peers.metadata,
        )
        call = stub.Connect(metadata=metadata)
        try:
            async with asyncio.timeout(_CONNECT_S):
                await call.initial_metadata()
                if call.done():
                    reason = f"{await call.code()}: {await call.details()}"
                    log.debug("raft stream failed: group=%s peer=%s: %s", self.group, peer, reason)
                    return
            connection = self.open(peer)
            if connection is None:
                return

            async def write(frames: list[bytes]) -> None:
                await call.write(raft_pb2.ConnectRequest(frames=frames))

            try:
                await pump(connection, call, write, lambda f: self.deliver(peer, connection, f))
            finally:
                self.release(peer, connection)
        finally:
            call.cancel()


async def pump(
    connection: PeerConnection,
    incoming: AsyncIterable[Frames],
    write: Callable[[list[bytes]], Awaitable[object]],
    deliver: Callable[[list[bytes]], None],
) -> None:
    """Send and receive frames until the stream ends or the connection is closed.

    Raises:
        grpc.RpcError, asyncio.InvalidStateError, grpc.aio.UsageError: the stream broke.
    """

    async def read() -> None:
        async for message in incoming:
            deliver(list(message.frames))

    async def send() -> None:
        async for frames in connection.batches():
            await write(frames)

    tasks = [asyncio.ensure_future(each) for each in (read(), send(), connection.wait_ended())]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class RaftService(raft_pb2_grpc.RaftServiceServicer):
    """Authenticates incoming Raft streams and routes each to its group's replica.

    The server needs `SERVER_OPTIONS` or equivalent. With TLS, `peer_token` is None and the server
    must require client certificates. Without TLS, `is_peer_token` can be replaced to follow
    token rotation.

    Raises:
        InvalidArgumentError: the token is empty.
    """

    def __init__(self, peer_token: str | None) -> None:
        self.is_peer_token: Callable[[str], bool] = lambda token: hmac.compare_digest(
            token.encode(), (peer_token or "").encode()
        )
        if peer_token == "":
            raise InvalidArgumentError("the peer token is empty", field="peer_token")
        self._peer_token = peer_token
        self._groups: dict[str, StreamLinks] = {}
        self._last_rejection = ""

    def add(self, links: StreamLinks) -> None:
        """Accept streams for a group."""
        if links.group in self._groups:
            raise InvalidArgumentError(
                f"group {links.group} already has a replica in this process", field="group"
            )
        self._groups[links.group] = links

    def remove(self, links: StreamLinks) -> None:
        """Stop accepting streams for a group."""
        self._groups.pop(links.group, None)

    async def Connect(  # type: ignore[override]
        self,
        request_iterator: AsyncIterator[raft_pb2.ConnectRequest],
        context: grpc.aio.ServicerContext[raft_pb2.ConnectRequest, raft_pb2.ConnectResponse],
    ) -> None:
        """Serve one stream."""
        try:
            links, peer = self._caller(context)
            await context.send_initial_metadata(())
            connection = links.open(peer)
            if connection is None:
                raise UnavailableError(
                    f"the replica of {links.group} does not accept streams from {peer}"
                )
        except KvorumError as error:
            if str(error) != self._last_rejection:  # rejected callers retry constantly
                log.warning("raft stream rejected: peer=%s: %s", context.peer(), error)
            self._last_rejection = str(error)
            await abort(context, error)

        async def write(frames: list[bytes]) -> None:
            await context.write(raft_pb2.ConnectResponse(frames=frames))

        try:
            await pump(
                connection, request_iterator, write, lambda f: links.deliver(peer, connection, f)
            )
        except STREAM_ERRORS as error:
            log.debug("raft stream failed: group=%s peer=%s: %s", links.group, peer, error)
        finally:
            links.release(peer, connection)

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
        if not (header.startswith(_SCHEME) and self.is_peer_token(header[len(_SCHEME) :])):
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
