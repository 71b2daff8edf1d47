"""Links over gRPC: one stream for each pair of replicas of a group, in both directions.

The replica whose name sorts first opens it. Who the other side is comes from its certificate:
the caller checks that the server's names this peer, the server that the caller's names the node
that it says it is. Without certificates both addresses are loopback ones and the caller shows
the cluster's peer token.

The gRPC service that replicas of this process are reached by, whatever group they are of.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import logging
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import unquote

import grpc
import grpc.aio

from kvorum.consensus.embedded.settings import FRAME_BYTES_MAX
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.v1 import raft_pb2, raft_pb2_grpc
from kvorum.v1.proxy import proxy_option
from kvorum.v1.status import abort

if TYPE_CHECKING:
    from collections.abc import Mapping

    from kvorum.consensus.embedded.ports import LinkHandler, RandomSource

log = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = 32 << 20
"""Bytes that wait to be sent to one peer; when more do, the connection is given up."""
_BATCH_BYTES_MAX: Final = 2 << 20
_MESSAGE_BYTES_MAX: Final = _BATCH_BYTES_MAX + FRAME_BYTES_MAX + (64 << 10)
_CONNECT_S: Final = 2.0
_RETRY_S: Final = (0.05, 0.5)
BROKEN: Final = (grpc.RpcError, TimeoutError, asyncio.InvalidStateError, grpc.aio.UsageError)
"""What a stream raises when it breaks."""

OPTIONS: Final = (
    ("grpc.max_receive_message_length", _MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", _MESSAGE_BYTES_MAX),
    # Heartbeats of one group must not wait behind the snapshot of another one.
    ("grpc.use_local_subchannel_pool", 1),
    proxy_option(),
    # The least is also what one attempt to connect may take: time for a handshake under load.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.max_pings_without_data", 0),
)
SERVER_OPTIONS: Final = (
    *OPTIONS,
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.keepalive_permit_without_calls", 1),
)

_SCHEME: Final = "Bearer "


class Frames(Protocol):
    """A message of a stream, whichever way it goes."""

    @property
    def frames(self) -> Iterable[bytes]:
        """The frames in it."""
        ...


class Connection:
    """What waits to be sent over one stream, until it ends."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self._frames: deque[bytes] = deque()
        self._bytes = 0
        self._more = asyncio.Event()
        self._ended = asyncio.Event()

    @property
    def ended(self) -> bool:
        """Whether it has been given up."""
        return self._ended.is_set()

    def put(self, frame: bytes) -> None:
        """Send a frame soon."""
        self._frames.append(frame)
        self._bytes += len(frame)
        if self._bytes > QUEUED_BYTES_MAX:
            self.end()
        self._more.set()

    def end(self) -> None:
        """Give the connection up."""
        self._ended.set()
        self._more.set()

    async def wait_ended(self) -> None:
        """Wait until it has been given up."""
        await self._ended.wait()

    async def batches(self) -> AsyncIterator[list[bytes]]:
        """Yield what waits, as it comes, until the connection ends."""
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
    """How to reach the other replicas, and how to prove who one is.

    Attributes:
        addresses: host and port of each peer, by name.
        credentials: of TLS; None without it.
        metadata: what is shown with every call; without TLS, the peer token.
    """

    addresses: dict[str, str]
    credentials: grpc.ChannelCredentials | None
    metadata: tuple[tuple[str, str], ...]


class StreamLinks:
    """The links of one replica; see `Links`."""

    def __init__(self, group: str, node: str, peers: PeerConfig, chance: RandomSource) -> None:
        self.group = group
        self._node = node
        self._peers = peers
        self._chance = chance
        self._handler: LinkHandler | None = None
        self._connections: dict[str, Connection] = {}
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
                task.add_done_callback(self._dialled)

    def _dialled(self, task: asyncio.Task[None]) -> None:
        self._dialers.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.critical("dialer died: group=%s", self.group, exc_info=task.exception())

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

    # One connection, whoever opened it.

    def open(self, peer: str) -> Connection | None:
        """Begin with a stream of `peer`, in the place of an older one; None if nobody listens."""
        handler = self._handler
        if handler is None or self._closed or peer not in self._peers.addresses:
            return None
        older = self._connections.pop(peer, None)
        if older is not None:
            older.end()
            handler.disconnected(peer, older.epoch)
        self._epochs += 1
        connection = self._connections[peer] = Connection(self._epochs)
        handler.connected(peer, connection.epoch)
        return connection

    def take(self, peer: str, connection: Connection, frames: list[bytes]) -> None:
        """Hand over what came."""
        for frame in frames:
            if connection.ended or self._handler is None:
                return
            self._handler.received(peer, connection.epoch, frame)

    def over(self, peer: str, connection: Connection) -> None:
        """End with a stream."""
        connection.end()
        if self._connections.get(peer) is connection:
            del self._connections[peer]
            if self._handler is not None and not self._closed:
                self._handler.disconnected(peer, connection.epoch)

    # Opening one.

    async def _dial(self, peer: str) -> None:
        while not self._closed:
            try:
                async with self._channel(peer) as channel:
                    await self._converse(peer, raft_pb2_grpc.RaftServiceStub(channel))
            except BROKEN as error:
                log.debug("no stream: group=%s peer=%s: %s", self.group, peer, error)
            low, high = _RETRY_S
            await asyncio.sleep(low + (high - low) * self._chance.random())

    def _channel(self, peer: str) -> grpc.aio.Channel:
        address = self._peers.addresses[peer]
        if self._peers.credentials is None:
            return grpc.aio.insecure_channel(address, options=OPTIONS)
        options = (*OPTIONS, ("grpc.ssl_target_name_override", peer))
        return grpc.aio.secure_channel(address, self._peers.credentials, options=options)

    async def _converse(self, peer: str, stub: raft_pb2_grpc.RaftServiceAsyncStub) -> None:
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
                    why = f"{await call.code()}: {await call.details()}"
                    log.debug("no stream: group=%s peer=%s: %s", self.group, peer, why)
                    return
            connection = self.open(peer)
            if connection is None:
                return

            async def write(frames: list[bytes]) -> None:
                await call.write(raft_pb2.ConnectRequest(frames=frames))

            try:
                await pump(connection, call, write, lambda f: self.take(peer, connection, f))
            finally:
                self.over(peer, connection)
        finally:
            call.cancel()


async def pump(
    connection: Connection,
    incoming: AsyncIterable[Frames],
    write: Callable[[list[bytes]], Awaitable[object]],
    take: Callable[[list[bytes]], None],
) -> None:
    """Carry frames both ways until one side ends the stream or the connection is given up.

    Raises:
        grpc.RpcError, asyncio.InvalidStateError, grpc.aio.UsageError: the stream broke.
    """

    async def read() -> None:
        async for message in incoming:
            take(list(message.frames))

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
    """Finds the group that a stream is for, and makes sure who opened it.

    The server that it is added to needs `SERVER_OPTIONS`, and credentials that demand a
    certificate of every caller unless there is a token.

    Args:
        peer_token: what callers show without TLS; None if every caller shows a certificate.

    Raises:
        InvalidArgumentError: the token is empty.
    """

    def __init__(self, peer_token: str | None) -> None:
        if peer_token == "":
            raise InvalidArgumentError("the peer token is empty", field="peer_token")
        self._peer_token = peer_token
        self._groups: dict[str, StreamLinks] = {}
        self._refused_last = ""

    def add(self, links: StreamLinks) -> None:
        """Let streams of a group in.

        Raises:
            InvalidArgumentError: the process has a replica of that group already.
        """
        if links.group in self._groups:
            raise InvalidArgumentError(f"two replicas of group {links.group}", field="group")
        self._groups[links.group] = links

    def remove(self, links: StreamLinks) -> None:
        """Let no more streams of a group in."""
        self._groups.pop(links.group, None)

    async def Connect(  # type: ignore[override]
        self,
        request_iterator: AsyncIterator[raft_pb2.ConnectRequest],
        context: grpc.aio.ServicerContext[raft_pb2.ConnectRequest, raft_pb2.ConnectResponse],
    ) -> None:
        """Carry the frames of one stream."""
        try:
            links, peer = self._caller(context)
            await context.send_initial_metadata(())
            connection = links.open(peer)
            if connection is None:
                raise UnavailableError(f"no replica of {links.group} talks to {peer} here")
        except KvorumError as error:
            if str(error) != self._refused_last:  # whoever is refused tries again, and again
                log.warning("stream refused: peer=%s: %s", context.peer(), error)
            self._refused_last = str(error)
            await abort(context, error)

        async def write(frames: list[bytes]) -> None:
            await context.write(raft_pb2.ConnectResponse(frames=frames))

        try:
            await pump(
                connection, request_iterator, write, lambda f: links.take(peer, connection, f)
            )
        except BROKEN as error:
            log.debug("stream broke: group=%s peer=%s: %s", links.group, peer, error)
        finally:
            links.over(peer, connection)

    def _caller(self, context: grpc.aio.ServicerContext[Any, Any]) -> tuple[StreamLinks, str]:
        metadata = context.invocation_metadata() or ()
        shown = {key: value for key, value in metadata if isinstance(value, str)}
        group, peer = shown.get("kvorum-group", ""), shown.get("kvorum-node", "")
        if self._peer_token is None:
            self._check_certificate(context.auth_context(), peer)
        else:
            self._check_token(shown.get("authorization", ""), context.peer())
        links = self._groups.get(group)
        if links is None:
            raise UnavailableError(f"no replica of {group!r} is here", field="kvorum-group")
        return links, peer

    @staticmethod
    def _check_certificate(shown: Mapping[str, Iterable[bytes]], peer: str) -> None:
        names = names_of(shown)
        if not peer or peer not in names:
            raise PermissionDeniedError(
                f"the certificate is of {sorted(names)} and the caller says that it is {peer!r}",
                field="kvorum-node",
                limit="a name in the caller's certificate",
            )

    def _check_token(self, header: str, address: str) -> None:
        if not is_local(address):
            raise PermissionDeniedError(
                f"{address} is another machine and there is no TLS", limit="TLS"
            )
        expected = f"{_SCHEME}{self._peer_token}".encode()
        if not hmac.compare_digest(header.encode(), expected):
            raise UnauthenticatedError(
                "the caller doesn't show the peer token",
                field="authorization",
                limit="Bearer <peer token>",
            )


def names_of(shown: Mapping[str, Iterable[bytes]]) -> set[str]:
    """Return the names in a caller's verified certificate, as gRPC's authentication context has it.

    Those are its subject alternative names, and its common name only if it has none.
    """
    found = {name.decode() for name in shown.get("x509_subject_alternative_name", ())}
    return found or {name.decode() for name in shown.get("x509_common_name", ())}


def is_local(address: str) -> bool:
    """Tell whether a caller's address, as gRPC has it, is on this machine for sure."""
    kind, _, rest = unquote(address).partition(":")
    if kind == "unix":
        return True
    host = rest.rpartition(":")[0].strip("[]")
    try:
        return kind in {"ipv4", "ipv6"} and ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
