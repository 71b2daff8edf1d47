"""Lookups and stores against one node over a pooled bulk connection.

A broken connection is not a node failure: these functions return None, and the caller repeats the
request over gRPC. They raise only timeouts and errors that the node sent.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

from kvorum.client.buffers.shm import SharedMemory, ShmLocations
from kvorum.client.buffers.sources import Source
from kvorum.client.errors import parse_miss_reason
from kvorum.client.results import NodeLease, StoreOutcome
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.executor import CancelHandle
from kvorum.client.transport.bulk.pool import ConnectionPool
from kvorum.client.transport.bulk.put import put, put_window
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.bulk.stripes import StripedTransfer, is_large
from kvorum.client.transport.exceptions import clear_tracebacks
from kvorum.client.transport.messages import (
    BlockInfo,
    LookupQuery,
    LookupResponse,
    PutBatch,
    PutContext,
)
from kvorum.core import limits
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    UnauthenticatedError,
)
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1.bulk import REFUSED, LookupResult, PutResult

T = TypeVar("T")

_RESPONSE_STALLS: Final = 2
_ITEM_BYTES: Final = 256
_FIRST_BYTES: Final = 1 << 20
_FRAME_BYTES: Final = 8
_BODY_BYTES: Final = limits.BULK_BODY_BYTES_MAX - 1_024
_UNSENT: Final = PutResult(REFUSED)
_NO_RESPONSE: Final = LookupResult(0, 0, 0, [])
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


def _noop() -> None:
    """Do nothing."""


def run_on_connection(
    bulk: BulkTransport,
    member: Member,
    conn: Connection,
    task: Callable[[Connection], T],
    cancel_handle: CancelHandle | None = None,
) -> T | None:
    """Run `task` and release `conn`; return None if the connection broke or was aborted."""
    try:
        return task(conn) if cancel_handle is None else cancel_handle.use(conn, task)
    except KvorumError as error:
        if is_node_error(bulk, member, conn, error):
            raise
        return None
    except BaseException:
        conn.close()  # part of the response may be unread
        raise
    finally:
        bulk.release(member, conn)


def is_node_error(
    bulk: BulkTransport, member: Member, conn: Connection, error: KvorumError
) -> bool:
    """Return whether to raise `error` to the caller instead of falling back to gRPC.

    Also closes a connection that is no longer usable and renews a rejected session.
    """
    clear_tracebacks(error)
    if error is not conn.node_error:
        conn.close()  # part of the response may be unread
    if isinstance(error, UnauthenticatedError):
        bulk.forget(member)
        return False
    return conn.open or isinstance(error, DeadlineError)


class RawLookupResponse(NamedTuple):
    """A bulk lookup response as parsed, with the shared memory that its locations refer to."""

    found: LookupResult
    incarnation: int
    transport: str
    shared: SharedMemory | None = None

    def to_response(self, member: Member) -> LookupResponse:
        """Convert to the transport-independent form."""
        shard = member.shard
        seen = [
            _NEW(BlockInfo, (parse_miss_reason(miss) if miss else None, group, size, parts, ()))
            if at == shard or not miss
            else None
            for miss, at, parts, size, group in self.found.states
        ]
        shared, places = self.shared, self.found.places
        located = ShmLocations(shared, places, len(seen)) if places and shared is not None else None
        return LookupResponse(
            seen, self.lease(member), self.transport, located=located, present=self.found.present
        )

    def lease(self, member: Member) -> NodeLease | None:
        """Return the granted lease, if any."""
        _, lease_ms, expires, _, _ = self.found
        if not lease_ms:
            return None
        return NodeLease(member.name, expires, lease_ms, self.incarnation)


def lookup(
    bulk: BulkTransport,
    member: Member,
    query: LookupQuery,
    deadline: float,
    wait_s: float,
    after_send: Callable[[], None] = _noop,
) -> RawLookupResponse | None:
    """Send a lookup and wait up to `wait_s` for the response; None to fall back to gRPC.

    `after_send` runs while the node processes the request.
    """
    pool = bulk.pool(member)
    conn = None if pool is None else pool.acquire(deadline, bulk.stall_s)
    if pool is None or conn is None:
        return None
    meta, timeouts = query.meta, Timeouts(deadline, bulk.stall_s)
    try:  # `run_on_connection`, inlined because every lookup passes here
        handle = conn.handles.get((meta.namespace, meta.fingerprint_digest))
        if handle is None:
            handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        count = conn.send_lookup(handle, query, timeouts)
        after_send()
        found = _NO_RESPONSE if count is None else conn.receive_lookup(count, timeouts, wait_s)
        if found is None:
            raise conn.timeout_error(wait_s)  # noqa: TRY301  # handled like any other error
        return _NEW(RawLookupResponse, (found, conn.incarnation, conn.transport_name, conn.shared))
    except KvorumError as error:
        if is_node_error(bulk, member, conn, error):
            raise
        return None
    except BaseException:
        conn.close()  # part of the response may be unread
        raise
    finally:
        pool.release(conn)


def lookup_all(
    bulk: BulkTransport,
    requests: Sequence[tuple[Member, LookupQuery]],
    deadline: float,
    wait_s: float,
) -> dict[str, RawLookupResponse | KvorumError]:
    """Send all requests, then receive the responses, so that the nodes work in parallel.

    `wait_s` bounds a blocked send and the wait after the last request. Returns the response or
    error by node; a node is absent if its request has to be repeated over gRPC.
    """
    results: dict[str, RawLookupResponse | KvorumError] = {}
    sent: list[tuple[Member, Connection, int]] = []

    def send(member: Member, query: LookupQuery, conn: Connection, until: float) -> None:
        meta, timeouts = query.meta, Timeouts(until, wait_s)
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        count = conn.send_lookup(handle, query, timeouts)
        if count is None:
            results[member.name] = RawLookupResponse(
                _NO_RESPONSE, conn.incarnation, conn.transport_name
            )
        else:
            sent.append((member, conn, count))

    def receive(member: Member, conn: Connection, count: int, until: float) -> None:
        found = conn.receive_lookup(
            count, Timeouts(deadline, bulk.stall_s), until - time.monotonic()
        )
        if found is None:
            raise conn.timeout_error(wait_s)
        results[member.name] = RawLookupResponse(
            found, conn.incarnation, conn.transport_name, conn.shared
        )

    with contextlib.ExitStack() as stack:
        for member, query in requests:
            until = min(deadline, time.monotonic() + wait_s)
            if (conn := bulk.acquire(member, until)) is not None:
                stack.enter_context(_releasing(bulk, member, conn))
                with _collect_error(results, bulk, member, conn):
                    send(member, query, conn, until)
            if time.monotonic() >= until:
                break  # at most one blocked node delays the caller
        until = min(deadline, time.monotonic() + wait_s)
        for member, conn, count in sent:
            with _collect_error(results, bulk, member, conn):
                receive(member, conn, count, until)
    return results


@contextlib.contextmanager
def _releasing(bulk: BulkTransport, member: Member, conn: Connection) -> Iterator[None]:
    try:
        yield
    except BaseException:
        conn.close()  # a response may be unread
        raise
    finally:
        bulk.release(member, conn)


@contextlib.contextmanager
def _collect_error(
    results: dict[str, RawLookupResponse | KvorumError],
    bulk: BulkTransport,
    member: Member,
    conn: Connection,
) -> Iterator[None]:
    try:
        yield
    except KvorumError as error:
        if is_node_error(bulk, member, conn, error):
            results[member.name] = error


class BulkPut:
    """One store at one node. `sent` counts payload bytes by transport.

    `is_hung` is as in `Timeouts`, and None if there is no other replica.
    """

    def __init__(
        self,
        bulk: BulkTransport,
        member: Member,
        context: PutContext,
        deadline: float,
        is_hung: Callable[[], bool] | None = None,
    ) -> None:
        self.sent: dict[str, int] = {}
        self.cancel_handle = CancelHandle()
        self._bulk = bulk
        self._member = member
        self._context = context
        self._deadline = deadline
        self._is_hung = is_hung
        self._conn: Connection | None = None

    @property
    def available(self) -> bool:
        """Whether the node has a bulk session."""
        return self._bulk.pool(self._member) is not None

    def run(self, chain: Chain, source: Source, indices: Sequence[int]) -> list[PutResult] | None:
        """Store blocks and return one result each; None to fall back to gRPC."""
        conn = self._conn = self._bulk.acquire(self._member, self._connect_deadline())
        if conn is None:
            return None

        timeouts = Timeouts(self._deadline, self._bulk.stall_s * _RESPONSE_STALLS, self._is_hung)
        pool = None
        if is_large_store(source, indices, self._context.first_block) and not conn.endpoint.is_unix:
            pool = self._bulk.pool(self._member)

        def store(conn: Connection) -> list[PutResult]:
            if pool is None:
                return self._put(conn, chain, source, indices, timeouts)
            return self._put_striped(pool, conn, chain, source, indices, timeouts)

        return run_on_connection(self._bulk, self._member, conn, store, self.cancel_handle)

    def _put(
        self,
        conn: Connection,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        timeouts: Timeouts,
    ) -> list[PutResult]:
        meta, context = self._context.meta, self._context
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)

        def batches(bytes_max: int) -> Iterator[PutBatch]:
            for chunk in _split_requests(source, indices, context.first_block, bytes_max):
                yield context.batch(chain, source, chunk, handle, self._count_sent)

        return put(conn, batches, timeouts)

    def _put_striped(
        self,
        pool: ConnectionPool,
        conn: Connection,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        timeouts: Timeouts,
    ) -> list[PutResult]:
        """Store windows in parallel, and then everything from the first failure on `conn` alone.

        The node may have rejected a block only because later windows held its memory.
        """
        meta, context = self._context.meta, self._context
        sizes = [sum(source.frame_sizes(index - context.first_block)) for index in indices]
        transfer = StripedTransfer(pool, conn, pool.write_width, sizes, timeouts)
        results, sent = [_UNSENT] * len(indices), list[int]()

        def move(conn: Connection, window: slice) -> bool:
            if transfer.width == 1:
                results[window] = self._put(conn, chain, source, indices, timeouts)
            else:
                handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
                batch = context.batch(chain, source, indices[window], handle, sent.append)
                turn = _noop if chain.independent else partial(transfer.wait_turn, conn, window)
                results[window] = put_window(conn, batch, timeouts, turn)
            return all(result.outcome != REFUSED for result in results[window])

        try:
            transfer.run(move)
        finally:
            if sent:
                self._count_sent(sum(sent))
        failed = next((at for at, one in enumerate(results) if one.outcome == REFUSED), None)
        if failed is not None and transfer.width > 1:
            again = self._put(conn, chain, source, indices[failed:], timeouts)
            for at, result in enumerate(again, failed):
                if result.outcome != StoreOutcome.ALREADY_STORED or results[at].outcome == REFUSED:
                    results[at] = result
        return results

    def _connect_deadline(self) -> float:
        deadline = self._deadline
        return deadline if self._is_hung is None else self._bulk.connect_deadline(deadline)

    def _count_sent(self, size: int) -> None:
        if self._conn is not None:
            transport = self._conn.transport_name
            self.sent[transport] = self.sent.get(transport, 0) + size


def is_large_store(source: Source, indices: Sequence[int], first_block: int) -> bool:
    """Return whether a store may be striped, judging by its first block."""
    count = len(indices)
    return count > 1 and is_large(count, sum(source.frame_sizes(indices[0] - first_block)))


def fits_one_frame(source: Source, indices: Sequence[int], first_block: int) -> bool:
    """Return whether one frame can describe all blocks of a store."""
    frames = sum([len(source.frame_sizes(index - first_block)) for index in indices])
    return len(indices) * _ITEM_BYTES + frames * _FRAME_BYTES <= _BODY_BYTES


def _split_requests(
    source: Source, indices: Sequence[int], first_block: int, bytes_max: int
) -> Iterator[Sequence[int]]:
    """Split a store into requests that fit a frame body and `bytes_max` of payload.

    The first requests are smaller, so that the node starts working early.
    """
    begin, body_left, request_bytes = 0, _BODY_BYTES, min(_FIRST_BYTES, bytes_max)
    left = request_bytes
    for at, index in enumerate(indices):
        sizes = source.frame_sizes(index - first_block)
        size, payload = _ITEM_BYTES + _FRAME_BYTES * len(sizes), sum(sizes)
        if at > begin and (body_left < size or left < payload):
            yield indices[begin:at]
            request_bytes = min(2 * request_bytes, bytes_max)
            begin, body_left, left = at, _BODY_BYTES, request_bytes
        body_left -= size
        left -= payload
    yield indices[begin:]
