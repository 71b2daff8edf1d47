"""Forwards strong-tier PUTs and COMMITs to the control process, without their payload.

The IPC channel cannot carry descriptors, so that of a staging buffer is sent over a separate socket
before its first write. Once its payload is complete, a write goes on if the client disconnects.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.errors import OverloadedError, TooLargeError, UnavailableError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame, Payload
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.requests.staging import StagingBuffer
from kvorum.node.bulk.role import reply
from kvorum.node.ipc.forwarded_put import AREA, ForwardedPut, ForwardedPutResult
from kvorum.wire.frames.header import Header
from kvorum.wire.frames.writes import PutArgs, PutResult, pack_results

FORWARDED_MAX: Final = 256
"""Forwarded writes that may await a response."""

_Results: TypeAlias = "asyncio.Future[Sequence[PutResult]]"


class _Pending(NamedTuple):
    """A forwarded write and the number of bytes that the control process copies for it."""

    done: _Results
    size: int


class StrongPutReceiver:
    """The payload of a PUT, which stays in the socket until `read_into` asks for it.

    Attributes:
        left: the bytes that were not read yet.
    """

    def __init__(self, size: int) -> None:
        self.left = size
        self._wanted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._target: memoryview | None = None
        self._filled = asyncio.Event()
        self._is_aborted = False

    async def read_into(self, target: memoryview) -> None:
        """Fill `target` with the next bytes; raise `UnavailableError` after `abort`."""
        self._target = target
        if not self._is_aborted:
            self._filled.clear()
            self._wake()
            await self._filled.wait()
        if self._target is not None:
            raise UnavailableError("the store ended before its payload arrived", field="payload")

    def receive(self, done: _Results) -> Job:
        """Serve the calls of `read_into` until the payload is complete or the store is `done`."""
        done.add_done_callback(lambda _: self._wake())
        while self.left and not done.done():
            yield self._wanted
            self._wanted = asyncio.get_running_loop().create_future()
            if self._target is not None:
                yield Payload(len(self._target), (self._target,))
                self.left -= len(self._target)
                self._target = None
                self._filled.set()

    def abort(self) -> None:
        """Fail the current and all later reads."""
        self._is_aborted = True
        self._filled.set()

    def _wake(self) -> None:
        if not self._wanted.done():
            self._wanted.set_result(None)


class StrongPutForwarder:
    """Tracks writes forwarded to the control process.

    `fd_socket` carries descriptors. `send` transmits a write, or the id of a closed buffer.

    Attributes:
        receivers: those of the PUTs in progress, by `ForwardedPut.number`.
    """

    def __init__(
        self, fd_socket: socket.socket, send: Callable[[ForwardedPut | int], None]
    ) -> None:
        fd_socket.setblocking(False)
        self._fd_socket = fd_socket
        self._send = send
        self.receivers: dict[int, StrongPutReceiver] = {}
        self._waiting: dict[int, _Pending] = {}
        self._bytes = self._stores = self._areas = 0

    def forward(
        self,
        source: StagingBuffer | StrongPutReceiver,
        ns: NamespaceHandle,
        put: PutArgs,
        left_s: float,
        bytes_max: int,
    ) -> _Results:
        """Forward a write with timeout `left_s`; return a future of its item results.

        Raises:
            TooLargeError: the items overlap and exceed the buffer size.
            OverloadedError: too many writes, or more than `bytes_max` bytes, are in progress.
        """
        staging = source if isinstance(source, StagingBuffer) else None
        size = 0 if staging is None else sum([item.size for item in put.items])
        if staging is not None and size > staging.size:
            raise TooLargeError(
                f"items total {size} bytes, more than the staging buffer",
                field="items",
                limit=f"{staging.size} bytes",
            )
        if len(self._waiting) >= FORWARDED_MAX:
            raise _overloaded(f"{FORWARDED_MAX} writes")
        if self._bytes + size > bytes_max:
            raise _overloaded(f"{bytes_max} bytes")
        if staging is not None and not staging.number:
            self._send_descriptor(staging)
        self._stores += 1
        number = self._stores
        done: _Results = asyncio.get_running_loop().create_future()
        self._waiting[number] = _Pending(done, size)
        self._bytes += size
        if isinstance(source, StrongPutReceiver):
            self.receivers[number] = source
        self._send(
            ForwardedPut(
                number,
                None if staging is None else staging.number,
                ns.namespace,
                ns.fingerprint_digest,
                put.writer,
                put.condition,
                tuple(put.items),
                round(left_s * 1000),
            )
        )
        return done

    def _send_descriptor(self, staging: StagingBuffer) -> None:
        """Send a buffer's descriptor to the control process, and report its close later."""
        number = self._areas + 1
        descriptor = staging.descriptor()
        try:
            socket.send_fds(self._fd_socket, [AREA.pack(number)], [descriptor])
        except BlockingIOError as error:
            raise _overloaded(f"{FORWARDED_MAX} writes") from error
        finally:
            # The receiver gets its own duplicate.
            os.close(descriptor)
        self._areas = staging.number = number
        staging.on_close = lambda: self._send(number)

    def complete(self, result: ForwardedPutResult) -> None:
        """Resolve a forwarded write with the control process's response."""
        self.receivers.pop(result.number, None)
        store = self._waiting.pop(result.number, None)
        if store is None:
            return
        self._bytes -= store.size
        if not store.done.done():
            store.done.set_result(result.results)


def forward_write(
    context: ServerContext,
    forwarder: StrongPutForwarder,
    ns: NamespaceHandle,
    put: PutArgs,
    header: Header,
    source: StagingBuffer | StrongPutReceiver,
) -> Job:
    """Serve a strong-tier COMMIT or PUT by forwarding it."""
    if isinstance(source, StagingBuffer):
        for index, item in enumerate(put.items):
            source.view(index, item)  # bounds check
    limit_s = context.settings.call_s_max
    left_s = min(header.deadline_ms / 1000, limit_s) if header.deadline_ms else limit_s
    try:
        done = forwarder.forward(source, ns, put, left_s, context.staged.limit)
        if isinstance(source, StrongPutReceiver):
            yield from source.receive(done)
        yield done
    finally:
        if isinstance(source, StrongPutReceiver):
            source.abort()
    results = done.result()
    body = pack_results(results)
    head = reply(context.role, header.opcode, header.request_id, body, count=len(results))
    yield OutgoingFrame(head)


def _overloaded(limit: str) -> OverloadedError:
    return OverloadedError(
        "too many strong-tier writes in progress",
        field="bulk.handed",
        limit=limit,
        hint="retry, or send fewer at once; no setting raises this limit",
        retry_after_s=RETRY_AFTER_S,
    )
