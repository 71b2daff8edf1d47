"""Writes blocks over one bulk connection: PUT with a payload, or COMMIT from shared memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

from kvorum.client.transport.store_messages import PutBatch
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.system.memory.huge_pages import HUGE_PAGE_BYTES
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.shared_memory import StagingArea
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.frame_sizes import CRC_BYTES
from kvorum.wire.frames.header import LAST, TRAILER, Header, Opcode
from kvorum.wire.frames.writes import PutResult, pack_put, parse_results, store_bytes_of

PENDING_MAX: Final = 8
"""Batches in flight; the node accepts 32 requests at once."""

STAGE_BYTES: Final = 16 << 20
"""The least staging area that a connection requests, unless one block is larger."""

TRAILER_BYTES_MIN: Final = 512 << 10
"""Below this size, checksumming first is cheaper than the two extra system calls."""

_PUT: Final = int(Opcode.PUT)
_COMMIT: Final = int(Opcode.COMMIT)


def put_staged(conn: Connection, batch: PutBatch, timeouts: Timeouts) -> list[PutResult] | None:
    """Store one batch through the staging area; None, with nothing sent, if it does not fit."""
    stage = _stage(conn, timeouts)
    if stage is None or batch.size > stage.array.nbytes:
        return None
    return put(conn, lambda _: (batch,), timeouts)


def put(
    conn: Connection,
    batches: Callable[[int], Iterable[PutBatch]],
    timeouts: Timeouts,
    block_bytes: int = 0,
) -> list[PutResult]:
    """Store items in pipelined batches and return one result per item.

    `batches` takes the size of the staging area, or 0. It is consumed lazily, so the client
    prepares one batch while the node processes the previous ones. A batch uses the staging area if
    it fits, and a new area has room for `block_bytes`. Raises the error of the first rejected
    batch.
    """
    stage = _stage(conn, timeouts, block_bytes)
    pipeline = _PutPipeline(conn, stage, timeouts)
    for batch in batches(0 if stage is None else stage.array.nbytes):
        pipeline.put(batch)
    return pipeline.finish()


def put_one(conn: Connection, batch: PutBatch, timeouts: Timeouts) -> list[PutResult]:
    """Store one batch over the socket, as one request and its response."""
    size, count, sums, trailer_bytes = batch.size, len(batch.items), None, 0
    if size >= TRAILER_BYTES_MIN and batch.may_use_trailer:
        items, flags = batch.items, TRAILER
        sums, trailer_bytes = FrameSums(batch.frames), CRC_BYTES * len(batch.frames)
    else:
        items, flags = batch.with_checksums(), 0
    body = pack_put(items, batch.writer, batch.condition)
    response = conn.request(
        _PUT, flags, batch.handle, count, body, timeouts, None, batch.pieces, sums, trailer_bytes
    )
    assert response is not None  # noqa: S101  # only with a `wait_s`
    batch.sent(size)
    results = _results(conn, *response, count)
    conn.check_consumed()
    return results


def put_window(
    conn: Connection, batch: PutBatch, timeouts: Timeouts, wait_turn: Callable[[], None]
) -> list[PutResult]:
    """Store one window of a striped transfer, sending its last byte after `wait_turn`.

    The node commits the window on that byte. A block that it committed before its parent would be
    the first to be evicted, and a full arena evicts for every window.
    """
    pipeline = _PutPipeline(conn, None, timeouts)
    pipeline.put(batch, wait_turn)
    return pipeline.finish()


class _PutPipeline:
    """Batches in flight on one connection; their responses may arrive in any order."""

    def __init__(self, conn: Connection, stage: StagingArea | None, timeouts: Timeouts) -> None:
        self._results: dict[int, list[PutResult]] = {}
        self._conn = conn
        self._stage = stage
        self._timeouts = timeouts
        self._pending: dict[int, tuple[int, int]] = {}  # opcode and item count by request id
        self._stage_offset = 0  # start of the free part of the staging area

    def put(self, batch: PutBatch, before_end: Callable[[], None] | None = None) -> None:
        """Send a batch, first waiting for responses if too many are in flight."""
        while len(self._pending) >= PENDING_MAX:
            self._receive()
        size, count, stage = batch.size, len(batch.items), self._stage
        if stage is None or size > stage.array.nbytes:
            request = _send(self._conn, batch, size, self._timeouts, before_end)
            self._pending[request] = (_PUT, count)
            return
        if size >= HUGE_PAGE_BYTES:
            stage.use_huge_pages()
        if self._stage_offset + size > stage.array.nbytes:
            while self._pending:  # the area is reusable once all its batches are acknowledged
                self._receive()
            self._stage_offset = 0
        request = _commit(self._conn, batch, stage, self._stage_offset, self._timeouts)
        self._stage_offset += size
        self._pending[request] = (_COMMIT, count)

    def finish(self) -> list[PutResult]:
        """Wait for all responses and return the results in item order."""
        while self._pending:
            self._receive()
        self._conn.check_consumed()
        return list(chain.from_iterable(map(self._results.__getitem__, sorted(self._results))))

    def _receive(self) -> None:
        """Receive one response. On an error, drain the others so the connection stays usable."""
        error = self._receive_one()
        if error is not None:
            while self._pending:
                self._receive_one()
            self._conn.check_consumed()
            self._conn.node_error = error
            raise error

    def _receive_one(self) -> KvorumError | None:
        """Receive one response; return the error that the node sent, if any."""
        conn = self._conn
        header, response = conn.next_frame(self._timeouts)
        request_id = header.request_id
        opcode, count = self._pending.pop(request_id, (_PUT, 0))
        try:
            conn.check(header, response, request_id if count else 0, opcode)
        except KvorumError as error:
            if error is not conn.node_error:
                raise
            return error
        self._results[request_id] = _results(conn, header, response, count)
        return None


def _results(conn: Connection, header: Header, body: bytes, count: int) -> list[PutResult]:
    """Parse the response to `count` items."""
    if header.payload_bytes or not header.flags & LAST or header.count != count:
        conn.fail(
            InternalError(
                f"invalid put response from {conn.node}: expected {count} results in one frame, "
                f"got {header.count}",
                field="results",
            )
        )
    results = conn.parse_body(parse_results, header, body)
    conn.store_bytes = store_bytes_of(body)
    return results


def _send(
    conn: Connection,
    batch: PutBatch,
    size: int,
    timeouts: Timeouts,
    before_end: Callable[[], None] | None,
) -> int:
    """Send a batch and return the request id. `before_end` runs before the last byte is sent."""
    try:
        if size >= TRAILER_BYTES_MIN and batch.may_use_trailer:
            _send_with_trailer(conn, batch, size, timeouts, before_end)
        else:
            body = pack_put(batch.with_checksums(), batch.writer, batch.condition)
            frame = conn.frame(
                _PUT, 0, batch.handle, len(batch.items), body, timeouts.deadline, size
            )
            if before_end is None:
                conn.stream.send((frame, *batch.pieces), timeouts)
            else:
                *pieces, last = filter(len, batch.pieces)
                if last.ndim > 1:
                    pieces, last = [*pieces, last[:-1]], last[-1:].cast("B")
                conn.stream.send((frame, *pieces, last[:-1]), timeouts)
                before_end()
                conn.stream.send((last[-1:],), timeouts)
    except (DeadlineError, UnavailableError):
        conn.raise_node_error()
        raise
    batch.sent(size)
    return conn.request_id


def _send_with_trailer(
    conn: Connection,
    batch: PutBatch,
    size: int,
    timeouts: Timeouts,
    before_end: Callable[[], None] | None,
) -> None:
    """Send a batch followed by its checksums, computed while the node receives."""
    items, send = batch.items, conn.stream.send
    body = pack_put(items, batch.writer, batch.condition)
    size += CRC_BYTES * len(batch.frames)
    frame = conn.frame(_PUT, TRAILER, batch.handle, len(items), body, timeouts.deadline, size)
    # Send the header alone: the node allocates while the kernel copies the first bytes.
    send((frame,), timeouts)
    sums = FrameSums(batch.frames)
    send(batch.pieces, timeouts, sums)
    if before_end is not None:
        before_end()
    send((sums.packed,), timeouts)


def _commit(
    conn: Connection, batch: PutBatch, stage: StagingArea, at: int, timeouts: Timeouts
) -> int:
    """Copy a batch to the staging area, send COMMIT and return the request id."""
    items = batch.copy_to_stage(stage, at)
    body = pack_put(items, batch.writer, batch.condition)
    frame = conn.frame(_COMMIT, 0, batch.handle, len(items), body, timeouts.deadline)
    conn.stream.send((frame,), timeouts)
    batch.sent(batch.size)
    return conn.request_id


def _stage(conn: Connection, timeouts: Timeouts, block_bytes: int = 0) -> StagingArea | None:
    """Return the connection's staging area, or None to send payload over the socket.

    Exhausted staging memory is no reason to fail over, which would split a block's parts across
    nodes.
    """
    if conn.shared is None:
        return None
    is_large = STAGE_BYTES < block_bytes <= conn.welcome.stage_bytes_max
    try:
        return conn.open_stage(block_bytes if is_large else STAGE_BYTES, timeouts)
    except OverloadedError:
        return None
