"""The caller's side of CALL: a gRPC method's messages over a bulk connection.

One thread uses the connection at a time, so responses are received only while a request waits for
the window, and when the caller asks for them.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias

from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.executor import CancelHandle, IoExecutor
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import LONG_SLICE_S, Timeouts
from kvorum.wire.frames.calls import CALLS_FIELD, MESSAGE_BYTES_MAX, WINDOW, Method, pack_call
from kvorum.wire.frames.header import LAST, QUIET, Opcode
from kvorum.wire.options import Transport

Metadata: TypeAlias = "Iterable[tuple[str, str]]"

CONNECT_S: Final = 1.0
"""Timeout for a new connection, after which the call is left to gRPC."""


class Call:
    """One call on a connection, with blocking methods. `metadata` is that of the gRPC call.

    Attributes:
        transport: as `ClientStats` names it. A call does not use shared memory.
        responses: the serialized messages received so far, for the caller to remove.
        unacknowledged: requests that the node has not finished.
        is_closed: whether the last request may have been sent.
        is_over: whether the node has ended the call, so that the connection is free.
        error: the error with which the node ended it.
        is_served: whether the node has responded other than by declining to start the call.
    """

    def __init__(
        self, conn: Connection, method: Method, metadata: Metadata, timeouts: Timeouts
    ) -> None:
        self.conn = conn
        self.transport = (Transport.UNIX if conn.endpoint.is_unix else Transport.TCP).value
        self.responses: deque[bytearray] = deque()
        self.is_closed = self.is_over = self.is_served = False
        self.error: KvorumError | None = None
        self._opening = pack_call(method, dict(metadata).get("authorization", ""))
        self._timeouts = timeouts
        self._request_id = self.unacknowledged = 0

    def send(
        self, message: Sequence[memoryview] | None, *, last: bool = False, quiet: bool = False
    ) -> None:
        """Send the pieces of a message, or only the end; nothing if the call is over.

        `quiet` saves the acknowledgement of a first message that another follows directly.
        """
        count = int(message is not None)
        while self.unacknowledged + count > WINDOW and not self.is_over:
            self._receive()
        if self.is_over or self.is_closed:
            return
        self.is_closed = last
        request_id = self.conn.send(
            Opcode.CALL,
            b"" if self._request_id else self._opening,
            self._timeouts,
            count=count,
            flags=(LAST if last else 0) | (QUIET if quiet else 0),
            payload=message or (),
            payload_bytes=sum([piece.nbytes for piece in message or ()]),
        )
        self._request_id = self._request_id or request_id
        self.unacknowledged += count

    def wait(self) -> None:
        """Receive until all requests are acknowledged or, after the last one, a message arrives."""
        while not self.is_over and (not self.responses if self.is_closed else self.unacknowledged):
            self._receive()

    def _receive(self) -> None:
        conn = self.conn
        try:
            header, _ = conn.receive(self._request_id, Opcode.CALL, self._timeouts)
        except KvorumError as error:
            if error is conn.node_error:
                self.error, self.is_over = error, True
                self.is_served |= error.field != CALLS_FIELD
            raise
        self.is_served = True
        size_max = MESSAGE_BYTES_MAX if header.count == 1 else 0
        if header.payload_bytes > size_max or header.handle > self.unacknowledged:
            conn.fail(ChecksumError(f"invalid call response from {conn.node}", field="header"))
        if header.count:
            message = bytearray(header.payload_bytes)
            conn.fill([memoryview(message)] if message else [], self._timeouts)
            self.responses.append(message)
        self.unacknowledged -= header.handle
        self.is_over = bool(header.flags & LAST)


class AsyncCall:
    """Runs a `Call` in transfer threads, on a connection of `pool`. `close` must follow.

    It ends at the monotonic `deadline`, or when it is cancelled or closed.

    Attributes:
        call: None until there is a connection.
    """

    def __init__(
        self,
        executor: IoExecutor,
        pool: ConnectionPool,
        method: Method,
        metadata: Metadata,
        deadline: float,
    ) -> None:
        self.call: Call | None = None
        self._executor = executor
        self._pool = pool
        self._method = method
        self._metadata = metadata
        stall_s = max(deadline - time.monotonic(), CONNECT_S)
        self._timeouts = Timeouts(deadline, stall_s, slice_s=LONG_SLICE_S)
        self._cancel_handle = CancelHandle()
        self._lock = threading.Lock()
        self._conn: Connection | None = None
        self._is_running = self._is_closed = False

    @property
    def is_served(self) -> bool:
        """See `Call`. Until then, a failed call may be repeated over gRPC if it is idempotent."""
        return self.call is not None and self.call.is_served

    def is_error_of_handler(self, error: KvorumError) -> bool:
        """Return whether gRPC would have failed with `error` too."""
        call = self.call
        return call is not None and call.is_served and error is call.error

    async def send(self, message: Sequence[memoryview] | None, *, last: bool = False) -> Call:
        """See `Call.send`. After the last request, also wait for the first response."""

        def step(call: Call) -> None:
            call.send(message, last=last)
            if last:  # saves a second handoff to a thread
                call.wait()

        return await self.run(step)

    async def run(self, step: Callable[[Call], None]) -> Call:
        """Run one step at a time. A cancelled step stops using the caller's memory first.

        Raises:
            UnavailableError: there is no connection to a node that supports calls.
            KvorumError: the call failed.
        """
        return await self._executor.run_transfer(lambda: self._run(step), self._cancel_handle)

    async def receive(self) -> bytearray | None:
        """Return the next response after the last request; None at the end of the call."""
        call = self.call
        if call is None or not (call.responses or call.is_over):
            call = await self.run(Call.wait)
        return call.responses.popleft() if call.responses else None

    def close(self) -> None:
        """Cancel the call unless it is over, and give up the connection."""
        with self._lock:
            self._is_closed = True
            if self._is_running:
                self._cancel_handle.abort()
            else:
                self._release()

    def _run(self, step: Callable[[Call], None]) -> Call:
        with self._lock:
            if self._is_closed:
                raise self._unavailable()
            self._is_running = True
        try:
            call = self.call = self.call or self._connect()
            if not call.is_over:
                self._cancel_handle.use(call.conn, lambda _: step(call))
        except KvorumError as error:
            if error.field == CALLS_FIELD:
                self._pool.pause_calls()
            raise
        else:
            return call
        finally:
            with self._lock:
                self._is_running = False
                if self._is_closed or (self.call is not None and self.call.is_over):
                    self._release()

    def _connect(self) -> Call:
        deadline = min(self._timeouts.deadline, time.monotonic() + CONNECT_S)
        conn = self._conn = self._pool.acquire(deadline, CONNECT_S)
        if conn is None:
            raise self._unavailable()
        if not conn.supports_calls:
            raise UnavailableError(f"{conn.node} does not support calls", field=CALLS_FIELD)
        return Call(conn, self._method, self._metadata, self._timeouts)

    def _release(self) -> None:
        conn, self._conn = self._conn, None
        if conn is not None:
            if self.call is not None and not self.call.is_over:
                conn.abort()  # the node cancels the call
            self._pool.release(conn)

    def _unavailable(self) -> UnavailableError:
        return UnavailableError(f"no bulk connection to {self._pool.node}", field="endpoints")
