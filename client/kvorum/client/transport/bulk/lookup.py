"""Lookups at one or several nodes over pooled bulk connections; see `exchange` for errors."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.client.buffers.shm import PartLocations, ShmLocations
from kvorum.client.transport.bulk.exchange import is_node_error
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse
from kvorum.client.types.results import NodeLease
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.lookups.block_states import STATE_BYTES
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.placement.topology import Member
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.header import (
    DESCRIBE,
    EACH_PART,
    LAST,
    LOCATE,
    QUIET,
    REPEATED,
    Header,
    Opcode,
)
from kvorum.wire.frames.lookups import MODE_FLAGS, pack_lookup, split_found
from kvorum.wire.frames.shm_locations import PARTS_HEAD

UNUSED_LOCATIONS_MAX: Final = 256
"""Stop requesting locations after this many lookups without a read; saves the node 2 us each."""

_LOOKUP: Final = int(Opcode.LOOKUP)
_PEEK: Final = LookupMode.PEEK
_SENT: Final = LookupResponse(b"", 0, None, "")
"""The result of a quiet request."""
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


def lookup(
    bulk: BulkTransport,
    member: Member,
    pool: ConnectionPool,
    query: LookupQuery,
    deadline: float,
    wait_s: float,
) -> LookupResponse | None:
    """Send a lookup and wait up to `wait_s` for the response; None to fall back to gRPC."""
    conn = pool.acquire(deadline, bulk.stall_s)
    if conn is None:
        return None
    meta, timeouts = query.meta, Timeouts(deadline, bulk.stall_s)
    try:  # `run_on_connection`, inlined because every lookup passes here
        name = meta.namespace, meta.fingerprint_digest
        handle = conn.handles.get(name) or conn.handle(*name, timeouts)
        if query.quiet:
            send_lookup(conn, handle, query, timeouts)
            return _SENT
        flags, body, described = _encode(conn, query)
        frame = conn.request(_LOOKUP, flags, handle, len(query.keys), body, timeouts, wait_s)
        if frame is None:
            conn.mark_late()
            _time_out(conn, wait_s)
        return _decode(conn, frame, described)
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
) -> list[LookupResponse | KvorumError | None]:
    """Send all requests, then receive the responses, so that the nodes work in parallel.

    `wait_s` bounds a blocked send and the wait after the last request. Returns the response or
    error of each request, or None if it has to be repeated over gRPC.
    """
    results: list[LookupResponse | KvorumError | None] = [None] * len(requests)
    held: dict[int, tuple[ConnectionPool, Connection]] = {}
    counts: dict[int, int] = {}
    try:
        for at, (member, query) in enumerate(requests):
            pool, until = bulk.pool(member), min(deadline, time.monotonic() + wait_s)
            if pool is not None and (conn := pool.acquire(until, bulk.stall_s)) is not None:
                held[at], timeouts = (pool, conn), Timeouts(until, wait_s)
                try:
                    handle = conn.handle(
                        query.meta.namespace, query.meta.fingerprint_digest, timeouts
                    )
                    count = send_lookup(conn, handle, query, timeouts)
                    results[at] = _SENT
                except KvorumError as error:
                    count = None
                    results[at] = error if is_node_error(bulk, member, conn, error) else None
                if count is None:
                    pool.release(held.pop(at)[1])
                else:
                    counts[at] = count
            if time.monotonic() >= until:
                break  # at most one blocked node delays the caller
        until, timeouts = min(deadline, time.monotonic() + wait_s), Timeouts(deadline, bulk.stall_s)
        for at, count in counts.items():
            pool, conn = held[at]
            try:
                response = receive_lookup(conn, count, timeouts, until - time.monotonic())
                results[at] = response or _time_out(conn, wait_s)
            except KvorumError as error:
                results[at] = error if is_node_error(bulk, requests[at][0], conn, error) else None
            pool.release(held.pop(at)[1])
    finally:
        for pool, conn in held.values():  # after an interrupt, a response may be unread
            conn.close()
            pool.release(conn)
    return results


def _time_out(conn: Connection, wait_s: float) -> NoReturn:
    """Raise the error for a late response, marked as leaving the connection usable."""
    conn.node_error = DeadlineError(f"no response from {conn.node} within {wait_s:g} s")
    raise conn.node_error


def send_lookup(
    conn: Connection, handle: int, query: LookupQuery, timeouts: Timeouts
) -> int | None:
    """Send a lookup; `receive_lookup` must follow unless no response does.

    Returns:
        The number of blocks that the response describes; None if no response follows.
    """
    flags, body, described = _encode(conn, query)
    frame = conn.frame(_LOOKUP, flags, handle, len(query.keys), body, timeouts.deadline)
    conn.stream.send((frame,), timeouts)
    return None if query.quiet else described


def receive_lookup(
    conn: Connection, count: int, timeouts: Timeouts, wait_s: float
) -> LookupResponse | None:
    """Receive the lookup response for `count` blocks; None if it takes longer than `wait_s`.

    The connection stays usable after a timeout: the late response is discarded.
    """
    if not conn.wait_for_response(wait_s):
        conn.mark_late()
        return None
    return _decode(conn, conn.receive(conn.request_id, _LOOKUP, timeouts), count)


def _encode(conn: Connection, query: LookupQuery) -> tuple[int, bytes, int]:
    """Return a request's flags and body, and the number of blocks that its response describes."""
    _, keys, lease_ms, _, mode, successors, quiet, is_partial, is_repeated, locates_parts = query
    flags = MODE_FLAGS[mode]
    if mode > _PEEK:
        return flags | QUIET if quiet else flags, pack_lookup(keys + successors, lease_ms), 0
    if is_repeated:
        flags |= REPEATED
    if (shared := conn.shared) is not None and not is_partial:
        shared.lookups_since_read += 1
        if locates_parts:
            flags |= LOCATE | EACH_PART
        elif shared.lookups_since_read <= UNUSED_LOCATIONS_MAX:
            flags |= LOCATE
    return flags | DESCRIBE, pack_lookup(keys, lease_ms), len(keys)


def _decode(conn: Connection, frame: tuple[Header, bytes], count: int) -> LookupResponse:
    """Parse a response that must describe `count` blocks."""
    header, body = frame
    if header.payload_bytes or not header.flags & LAST or conn.stream.has_buffered_bytes:
        conn.check_single_frame(header)
        conn.check_consumed()
    try:
        present, lease_ms, expires, states, places = split_found(header, body)
    except KvorumError as error:
        conn.fail(error)
    if len(states) != count * STATE_BYTES:
        conn.fail(
            ChecksumError(
                f"lookup response from {conn.node}: expected {count} blocks, got "
                f"{len(states) // STATE_BYTES}"
            )
        )
    lease = _NEW(NodeLease, (conn.node, expires, lease_ms, conn.incarnation)) if lease_ms else None
    located: ShmLocations | PartLocations | None = None
    if header.flags & EACH_PART and len(places) > PARTS_HEAD.size:
        parts, valid_ms = PARTS_HEAD.unpack_from(places)
        packed = places[PARTS_HEAD.size :]
        located = PartLocations(conn.node, conn.incarnation, valid_ms / 1000, parts, packed)
    elif places and conn.shared is not None:
        located = ShmLocations(conn.shared, places, count)
    return _NEW(LookupResponse, (states, present, lease, conn.transport_name, located, 0.0, None))
