"""Lookups at one or several nodes over pooled bulk connections; see `exchange` for errors."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from kvorum.client.buffers.shm import SharedMemory, ShmLocations
from kvorum.client.errors import parse_miss_reason
from kvorum.client.results import NodeLease
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.exchange import is_node_error
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.lookup_messages import BlockInfo, LookupQuery, LookupResponse
from kvorum.core.errors import (
    KvorumError,
)
from kvorum.placement import Member
from kvorum.v1.bulk import LookupResult

_NO_RESPONSE: Final = LookupResult(0, 0, 0, [])
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


def _noop() -> None:
    """Do nothing."""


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
