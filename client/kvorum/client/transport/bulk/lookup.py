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
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.lookup_mode import LookupMode
from kvorum.placement import Member
from kvorum.v1.bulk import (
    DESCRIBE,
    LOCATE,
    MODE_SHIFT,
    QUIET,
    LookupResult,
    Opcode,
    pack_lookup,
    parse_found,
)

UNUSED_LOCATIONS_MAX: Final = 256
"""Stop requesting locations after this many lookups without a read; saves the node 2 us each."""

_LOOKUP: Final = int(Opcode.LOOKUP)
_USE: Final = LookupMode.USE  # an enum member lookup costs 0.3 µs
_PEEK: Final = LookupMode.PEEK
_LOCATED: Final = DESCRIBE | LOCATE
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


def send_lookup(
    conn: Connection, handle: int, query: LookupQuery, timeouts: Timeouts
) -> int | None:
    """Send a lookup; `receive_lookup` must follow unless no response does.

    A node without modes serves it as a plain lookup, and gets no quiet request.

    Returns:
        The number of blocks that the response describes; None if no response follows.
    """
    _, keys, lease_ms, _, mode, successors, quiet, is_partial = query
    if not mode or not conn.supports_modes:
        if quiet:
            return None
        mode, successors = _USE, ()
    describes = mode <= _PEEK
    if describes:
        flags = DESCRIBE if is_partial else _describe_flags(conn)
    else:
        flags = QUIET if quiet else 0
    body, flags = pack_lookup(keys + successors, lease_ms), flags | mode << MODE_SHIFT
    frame = conn.frame(_LOOKUP, flags, handle, len(keys), body, timeouts.deadline)
    conn.stream.send((frame,), timeouts)
    if quiet:
        return None
    return len(keys) if describes else 0


def _describe_flags(conn: Connection) -> int:
    shared = conn.shared
    if shared is None:
        return DESCRIBE
    shared.lookups_since_read += 1
    return _LOCATED if shared.lookups_since_read <= UNUSED_LOCATIONS_MAX else DESCRIBE


def receive_lookup(
    conn: Connection, count: int, timeouts: Timeouts, wait_s: float
) -> LookupResult | None:
    """Receive the lookup response for `count` blocks; None if it takes longer than `wait_s`.

    The connection stays usable after a timeout: the late response is discarded.
    """
    if not conn.wait_for_response(wait_s):
        conn.mark_late()
        return None
    header, response = conn.receive(conn.request_id, _LOOKUP, timeouts)
    conn.check_single_frame(header)
    conn.check_consumed()
    found = conn.parse_body(parse_found, header, response)
    if len(found.states) != count:
        conn.fail(
            ChecksumError(
                f"lookup response from {conn.node}: expected {count} blocks, got "
                f"{len(found.states)}"
            )
        )
    return found


def _timeout_error(conn: Connection, wait_s: float) -> DeadlineError:
    """Return the error for a late lookup response, marked as leaving the connection usable."""
    conn.node_error = error = DeadlineError(f"no response from {conn.node} within {wait_s:g} s")
    return error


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
        count = send_lookup(conn, handle, query, timeouts)
        after_send()
        found = _NO_RESPONSE if count is None else receive_lookup(conn, count, timeouts, wait_s)
        if found is None:
            raise _timeout_error(conn, wait_s)  # noqa: TRY301  # handled like any other error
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
        count = send_lookup(conn, handle, query, timeouts)
        if count is None:
            results[member.name] = RawLookupResponse(
                _NO_RESPONSE, conn.incarnation, conn.transport_name
            )
        else:
            sent.append((member, conn, count))

    def receive(member: Member, conn: Connection, count: int, until: float) -> None:
        found = receive_lookup(
            conn, count, Timeouts(deadline, bulk.stall_s), until - time.monotonic()
        )
        if found is None:
            raise _timeout_error(conn, wait_s)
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
