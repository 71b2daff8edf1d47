"""Runs a request on a pooled bulk connection, and decides what its errors mean.

A broken connection is not a node failure: requests then return None, and the caller repeats the
request over gRPC. They raise only timeouts and errors that the node sent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    UnauthenticatedError,
)
from kvorum.placement.topology import Member
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.executor import CancelHandle
from kvorum.wire.exceptions import clear_tracebacks

T = TypeVar("T")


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
