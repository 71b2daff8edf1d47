"""Forwards strong-tier COMMITs to the control process, which reads the staging buffer.

The IPC channel cannot carry descriptors, so a buffer's descriptor is sent over a separate socket
before its first write. A forwarded write completes even if the client disconnects.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.errors import OverloadedError, TooLargeError
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.get import Job
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.outbox import OutgoingFrame
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.staging import StagingBuffer
from kvorum.node.forwarded_put import AREA, ForwardedPut, ForwardedPutResult
from kvorum.v1 import bulk

FORWARDED_MAX: Final = 256
"""Forwarded writes that may await a response."""

_COMMIT: Final = int(bulk.Opcode.COMMIT)
_Results: TypeAlias = "asyncio.Future[Sequence[bulk.PutResult]]"


class _Pending(NamedTuple):
    """A forwarded write and the number of bytes that the control process copies for it."""

    done: _Results
    size: int


class StrongPutForwarder:
    """Tracks writes forwarded to the control process.

    `fd_socket` carries descriptors. `send` transmits a write, or the id of a closed buffer.
    """

    def __init__(
        self, fd_socket: socket.socket, send: Callable[[ForwardedPut | int], None]
    ) -> None:
        fd_socket.setblocking(False)
        self._fd_socket = fd_socket
        self._send = send
        self._waiting: dict[int, _Pending] = {}
        self._bytes = self._stores = self._areas = 0

    def forward(
        self,
        staging: StagingBuffer,
        ns: NamespaceHandle,
        put: bulk.PutArgs,
        left_s: float,
        bytes_max: int,
    ) -> _Results:
        """Forward a write with timeout `left_s`; return a future of its item results.

        Raises:
            TooLargeError: the items overlap and exceed the buffer size.
            OverloadedError: too many writes, or more than `bytes_max` bytes, are in progress.
        """
        size = sum([item.size for item in put.items])
        if size > staging.size:
            raise TooLargeError(
                f"items total {size} bytes, more than the staging buffer",
                field="items",
                limit=f"{staging.size} bytes",
            )
        if len(self._waiting) >= FORWARDED_MAX:
            raise _overloaded(f"{FORWARDED_MAX} writes")
        if self._bytes + size > bytes_max:
            raise _overloaded(f"{bytes_max} bytes")
        if not staging.number:
            self._send_descriptor(staging)
        self._stores += 1
        number = self._stores
        done: _Results = asyncio.get_running_loop().create_future()
        self._waiting[number] = _Pending(done, size)
        self._bytes += size
        self._send(
            ForwardedPut(
                number,
                staging.number,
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
        store = self._waiting.pop(result.number, None)
        if store is None:
            return
        self._bytes -= store.size
        if not store.done.done():
            store.done.set_result(result.results)


def forward_commit(
    context: ServerContext,
    forwarder: StrongPutForwarder,
    staging: StagingBuffer,
    ns: NamespaceHandle,
    put: bulk.PutArgs,
    header: bulk.Header,
) -> Job:
    """Serve a strong-tier COMMIT by forwarding it."""
    for index, item in enumerate(put.items):
        staging.view(index, item)  # bounds check
    limit_s = context.settings.call_s_max
    left_s = min(header.deadline_ms / 1000, limit_s) if header.deadline_ms else limit_s
    done = forwarder.forward(staging, ns, put, left_s, context.staged.limit)
    yield done
    results = done.result()
    body = bulk.pack_results(results)
    yield OutgoingFrame(reply(context.role, _COMMIT, header.request_id, body, count=len(results)))


def _overloaded(limit: str) -> OverloadedError:
    return OverloadedError(
        "too many strong-tier writes in progress",
        field="bulk.handed",
        limit=limit,
        retry_after_s=RETRY_AFTER_S,
    )
