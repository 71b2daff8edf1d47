"""Calls that carry payload to other members: over the bulk plane if possible, otherwise gRPC.

These calls are idempotent. If a bulk call fails before the peer has served any of it, its requests
are therefore repeated over gRPC, and the caller does not notice.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import grpc.aio
from google.protobuf.message import DecodeError

from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.ipc.data_settings import OneSidedAccess
from kvorum.node.ipc.messages import PullSource
from kvorum.system.proxy import peer_proxy
from kvorum.v1 import bulk_pb2, bulk_pb2_grpc
from kvorum.v1.context import request_context
from kvorum.v1.frames import Frame, serialize
from kvorum.wire.connections.call import CONNECT_S, AsyncCall, Call
from kvorum.wire.connections.endpoints import Endpoint, resolved
from kvorum.wire.connections.executor import TRANSFER_THREADS_MAX, IoExecutor
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.frames.calls import Method
from kvorum.wire.options import Tls, Transport

_LOG: Final = logging.getLogger(__name__)

BULK: Final = "peer_bulk_bytes"
GRPC: Final = "peer_grpc_bytes"

_RENEW_AT: Final = 0.5
PULL_PAUSE_S: Final = 30.0
"""After a failed pull, the member sends payload in its replication stream for this long."""
_FIRST_S: Final = 0.5
_UNLIMITED_S: Final = 30 * 86_400.0
"""The deadline of a stream without one; a frame header holds up to 49 days."""

GrpcCall: TypeAlias = "Any"  # a gRPC call of any kind that has `read`


class PeerBulk:
    """The bulk session and connections to one member. A hung member blocks only its own threads.

    Args:
        name: the member's name.
        address: returns the gRPC address at which it is dialed.
        channel: a gRPC channel to it.
        metadata: the peer token.
        tls: this node's certificates.
        one_sided_transport: the plug-in to request for pulls; empty for none.
    """

    def __init__(
        self,
        name: str,
        address: Callable[[], str],
        channel: grpc.aio.Channel,
        metadata: Sequence[tuple[str, str]],
        tls: Tls | None,
        *,
        one_sided_transport: str = "",
    ) -> None:
        self._address = address
        self._stub = bulk_pb2_grpc.BulkServiceStub(channel)
        self._metadata = metadata
        self._tls = tls
        self._one_sided_transport = one_sided_transport
        self._one_sided: OneSidedAccess | None = None
        self._incarnation = 0
        self._pool = ConnectionPool(name, TRANSFER_THREADS_MAX, _renew_now)
        self._executor = IoExecutor()
        self._renewal: asyncio.Task[None] | None = None
        self._is_closed = self._has_tried = False
        self._pulls_paused_until = self._expires_at = 0.0

    def is_ready(self) -> bool:
        """Return whether calls can use the bulk plane, and start a renewal that is due."""
        self._renew_if_due()
        return self._pool.takes_calls

    def pull_source(self) -> PullSource | None:
        """Return what the data process needs to read from the member; None if it cannot."""
        pool = self._pool
        self._renew_if_due()
        if not pool.ready or not self._pulls_paused_until <= time.monotonic() < self._expires_at:
            return None
        addresses = tuple((one.address, one.ip) for one in pool.endpoints)
        return PullSource(pool.node, addresses, pool.token, self._one_sided, self._incarnation)

    @contextmanager
    def pulling(self) -> Iterator[None]:
        """Enclose a pull. If it fails or is cancelled, check whether the bulk port is silent."""
        try:
            yield
        except (KvorumError, asyncio.CancelledError):
            self._pool.suspect_port()
            if self._pool.is_suspect:
                self._renew_if_due()
            raise
        self._pool.record_response()

    def pause_pulls(self) -> None:
        """Stop pulling for `PULL_PAUSE_S`, and check the session."""
        self._pulls_paused_until = time.monotonic() + PULL_PAUSE_S
        _renew_now(self._pool)

    async def has_restarted(self, source: PullSource) -> bool:
        """Renew the session, and return whether `source` is of an earlier run of the member."""
        await self.renew(_FIRST_S)
        return self._incarnation != source.incarnation

    async def renew(self, timeout_s: float | None = None) -> None:
        """Open or renew the session now; a failure leaves the member to gRPC."""
        self._start_renewal()
        if self._renewal is not None:
            await asyncio.wait((self._renewal,), timeout=timeout_s)

    async def open(self) -> None:
        """On first use, wait briefly for a session."""
        if not self._has_tried:
            await self.renew(_FIRST_S)
            self._has_tried = True

    async def prepare_pulls(self) -> None:
        """Wait briefly for a session if there is none, as after a long time without a call.

        Retries of a silent port are not awaited, because each would use up a short deadline.
        """
        if self.pull_source() is None and self._renewal is not None and not self._pool.is_suspect:
            await asyncio.wait((self._renewal,), timeout=_FIRST_S)

    def call(self, method: Method, timeout_s: float) -> AsyncCall:
        """Return a new call."""
        deadline = time.monotonic() + min(timeout_s, _UNLIMITED_S)
        return AsyncCall(self._executor, self._pool, method, self._metadata, deadline)

    def forget(self) -> None:
        """Drop the session and the idle connections, because the member's address has changed."""
        self._pool.forget()

    def close(self) -> None:
        """Close all connections; calls in progress fail."""
        self._is_closed = True
        if self._renewal is not None:
            self._renewal.cancel()
        self._pool.close()
        self._executor.close()

    def _renew_if_due(self) -> None:
        if time.monotonic() >= self._pool.hello_at:
            self._start_renewal()

    def _start_renewal(self) -> None:
        if not self._is_closed and (self._renewal is None or self._renewal.done()):
            self._renewal = asyncio.ensure_future(self._renew())

    async def _renew(self) -> None:
        pool = self._pool
        try:
            ttl_s = await self._hello()
        except KvorumError as error:
            _LOG.debug("no bulk session, using gRPC: peer=%s: %s", pool.node, error)
            pool.hello_at = time.monotonic() + pool.hello_backoff.next_s()
        else:
            pool.hello_backoff.reset()
            pool.hello_at = time.monotonic() + ttl_s * _RENEW_AT

    async def _hello(self) -> float:
        """Get a session, open a connection with it, and return the session's lifetime."""
        pool, sent_at, was_ready = self._pool, time.monotonic(), self._pool.ready
        request = bulk_pb2.BulkServiceHelloRequest(
            context=request_context(b""),
            session=pool.token,
            one_sided_transport=self._one_sided_transport,
        )
        with rpc_errors(pool.node):  # a node without calls rejects the peer token
            response = await self._stub.Hello(request, metadata=self._metadata, timeout=CONNECT_S)
        offered = [
            Endpoint(Transport.TCP, self._with_port_of(one.address), self._tls, "", peer_proxy())
            for one in response.endpoints
            if one.transport == bulk_pb2.BULK_TRANSPORT_TCP and one.tls is (self._tls is not None)
        ]
        endpoints = await self._executor.run_lookup(pool.node, partial(resolved, offered))
        ttl_s = response.session_ttl_ms / 1000
        self._expires_at = sent_at + ttl_s
        self._incarnation = response.answerer.incarnation
        self._one_sided = self._offered_access(response)
        pool.set_session(response.session, self._expires_at, endpoints, b"")
        warm_up = partial(pool.warm_up, time.monotonic() + CONNECT_S, CONNECT_S)
        if not await self._executor.run_lookup(pool.node, warm_up):
            if was_ready:
                _LOG.warning("bulk port does not respond, using gRPC: peer=%s", pool.node)
            raise UnavailableError("cannot connect to the bulk port", field="endpoints")
        if not pool.token:  # or the next renewal would be minutes away
            pool.forget()
            raise UnavailableError("the session was dropped during its renewal", field="session")
        return ttl_s

    def _offered_access(self, response: bulk_pb2.BulkServiceHelloResponse) -> OneSidedAccess | None:
        if not (self._one_sided_transport and response.HasField("one_sided")):
            return None
        offer = response.one_sided
        return OneSidedAccess(
            self._one_sided_transport, offer.connection_data, offer.arena_bytes, offer.board_slots
        )

    def _with_port_of(self, offered: str) -> str:
        """Use the host that gRPC dials, so that both verify the certificate for the same name."""
        return f"{self._address().rpartition(':')[0]}:{split_address(offered)[1]}"


def _renew_now(pool: ConnectionPool) -> None:
    pool.hello_at = 0.0


class PeerMethod(NamedTuple):
    """How to call one method of one member.

    Attributes:
        bulk: None to use gRPC only.
        parse: deserializes a response.
        traffic: counts the payload sent and received, by transport.
    """

    method: Method
    bulk: PeerBulk | None
    parse: Callable[[Any], Any]
    traffic: Counter[str]


class PeerCall:
    """One streaming call. One task may write while another reads. `cancel` must follow.

    It raises `KvorumError` on the bulk plane, and the errors of a gRPC call on gRPC.

    Attributes:
        grpc_call: the result of `open_grpc`, once the call uses gRPC.
    """

    def __init__(
        self, target: PeerMethod, open_grpc: Callable[[], GrpcCall], timeout_s: float = math.inf
    ) -> None:
        self._target = target
        self._open_grpc = open_grpc
        bulk = target.bulk
        self._bulk = bulk.call(target.method, timeout_s) if bulk and bulk.is_ready() else None
        self.grpc_call: GrpcCall = None if self._bulk else open_grpc()
        self._unserved: list[Frame[Any]] = []
        self._changed = asyncio.Event()
        self._is_drained = False

    @property
    def needs_new_keys(self) -> bool:
        """Whether the call should be replaced; see `Connection.needs_new_keys`."""
        call = None if self._bulk is None else self._bulk.call
        return call is not None and call.conn.needs_new_keys

    async def write(self, frame: Frame[Any], *, last: bool = False) -> None:
        """Send a request, whose payload must not change before the peer's first response.

        After the `last` one a gRPC stream stays open, so that it can be reused.
        """
        if self._bulk is None:
            await self._write_grpc(frame)
            return
        self._unserved.append(frame)
        await self._step(lambda bulk: bulk.send(serialize(frame), last=last))

    async def request(self, frame: Frame[Any]) -> None:
        """Send the request of a method that takes only one, which `open_grpc` sends itself."""
        await self._step(lambda bulk: bulk.send(serialize(frame), last=True))

    async def wait_acknowledged(self) -> None:
        """Make the responses to all requests so far available to `read`."""
        call = None if self._bulk is None else self._bulk.call
        if call is not None and call.unacknowledged:
            await self._step(lambda bulk: bulk.run(Call.wait))

    async def done_writing(self) -> None:
        """End the requests."""
        if not await self._step(lambda bulk: bulk.send(None, last=True)):
            await self.grpc_call.done_writing()

    async def read(self) -> Any:  # noqa: ANN401  # the method's response type
        """Return the next response, or `grpc.aio.EOF`."""
        while (bulk := self._bulk) is not None:
            if self._is_drained or (bulk.call is not None and bulk.call.responses):
                return self._count(BULK, self._parse(await bulk.receive()))
            self._changed.clear()
            await self._changed.wait()
        return self._count(GRPC, await self.grpc_call.read())

    def cancel(self) -> None:
        """Release the call, and cancel it unless it has ended."""
        if self._bulk is None:
            self.grpc_call.cancel()
        else:
            self._bulk.close()

    async def _step(self, step: Callable[[AsyncCall], Awaitable[Call]]) -> bool:
        """Run a step of the bulk call; return False if the call has moved to gRPC instead."""
        bulk = self._bulk
        if bulk is None:
            return False
        try:
            call = await step(bulk)
        except KvorumError as error:
            if bulk.is_served:
                raise
            await self._fall_back(bulk, error)
            return False
        if call.is_served:
            self._target.traffic[BULK] += sum([one.payload_bytes for one in self._unserved])
            self._unserved.clear()
        self._is_drained = call.is_closed or call.is_over
        self._changed.set()
        return True

    async def _fall_back(self, bulk: AsyncCall, error: KvorumError) -> None:
        _LOG.debug("bulk call failed, using gRPC: method=%s: %s", self._target.method.name, error)
        bulk.close()
        self.grpc_call, self._bulk = self._open_grpc(), None
        self._changed.set()
        frames, self._unserved = self._unserved, []
        for frame in frames:
            await self._write_grpc(frame)

    async def _write_grpc(self, frame: Frame[Any]) -> None:
        await self.grpc_call.write(frame)
        self._target.traffic[GRPC] += frame.payload_bytes

    def _parse(self, data: bytearray | None) -> object:
        try:
            return grpc.aio.EOF if data is None else self._target.parse(data)
        except DecodeError as error:
            raise ChecksumError(f"unparsable response: {error}", field="response") from error

    def _count(self, transport: str, response: object) -> object:
        if isinstance(response, Frame):
            self._target.traffic[transport] += response.payload_bytes
        return response
