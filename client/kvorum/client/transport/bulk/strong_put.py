"""Strong-tier stores against one node, whose result is definite or reported as unknown."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.client.buffers.sources import Source
from kvorum.client.transport.bulk.exchange import run_on_connection
from kvorum.client.transport.bulk.put import put_staged, put_window
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.bulk.store import BulkPut, fits_one_frame
from kvorum.client.transport.errors import bulk_write_error
from kvorum.client.transport.grpc_blocks import put_results
from kvorum.client.transport.store_messages import PutContext
from kvorum.core import error_fields
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OutcomeUnknownError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.keys import Chain
from kvorum.core.pacing.stripe_width import StripeWidth
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import serialize
from kvorum.wire.connections.call import Call
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.connections.stripes import StripedTransfer, windows_of
from kvorum.wire.frames.calls import CALLS_FIELD, Method
from kvorum.wire.frames.writes import REFUSED, PutResult

SMALL_BYTES_MAX: Final = 2 << 20
"""Up to this size, moving the payload costs a control process less than delegating it."""
_ITEM_BYTES_MIN: Final = 32 << 10
"""So it does for smaller items, of which a window holds too few bytes."""
_WINDOW_BYTES: Final = 16 << 20
"""Each window costs a sync in every zone and a log entry."""
_WINDOWS_MAX: Final = 4
"""Windows in flight, shared by all ranks: each counts towards a node's `concurrent_puts_max`."""
_CALL_FIELDS: Final = (error_fields.PAYLOAD_MAX, error_fields.STATE_DIR, error_fields.QUOTA_MARGIN)
"""Refusals of a PUT that a call avoids: it needs no local disk, and takes a quota in order."""


def open_put(
    bulk: BulkTransport,
    member: Member,
    context: PutContext,
    deadline: float,
    is_hung: Callable[[], bool] | None = None,
) -> BulkPut:
    """Return the kind of put that the namespace's tier requires."""
    return (StrongPut if context.meta.strong else BulkPut)(bulk, member, context, deadline, is_hung)


class StrongPut(BulkPut):
    """A strong-tier store: as PUTs if it is large, else through a staging area or as a bulk call.

    Once the request was sent, only the node's response gives a definite result. Any other failure
    raises `OutcomeUnknownError`, and there is no fallback to gRPC.
    """

    _call: Call | None = None
    _has_put = False

    @property
    def available(self) -> bool:
        """Whether the node has a bulk session."""
        return self._bulk.strong_pool(self._member) is not None

    def run(self, chain: Chain, source: Source, indices: Sequence[int]) -> list[PutResult] | None:
        """Store blocks and return one result each; None if the store certainly had no effect."""
        results = self._attempt(chain, source, indices)
        errors = [result.error for result in results or ()]
        again = [at for at, error in enumerate(errors) if error and error.field in _CALL_FIELDS]
        if results is None or not again or not self._has_put:
            return results
        try:
            retried = self._attempt(chain, source, [indices[at] for at in again])
        except KvorumError as error:
            retried = [PutResult(REFUSED, error)] * len(again)
        for at, result in zip(again, retried or (), strict=False):
            results[at] = result
        return results

    def _attempt(
        self, chain: Chain, source: Source, indices: Sequence[int]
    ) -> list[PutResult] | None:
        pool, node = self._bulk.strong_pool(self._member), self._member.name
        if (
            pool is None
            or (conn := pool.acquire(self._connect_deadline(), self._bulk.stall_s)) is None
        ):
            return None
        self._conn = conn
        sizes = [sum(source.frame_sizes(index - self._context.first_block)) for index in indices]
        is_large = sum(sizes) > max(SMALL_BYTES_MAX, _ITEM_BYTES_MIN * len(sizes))
        if is_large and conn.supports_strong_puts and not self._has_put:
            self._has_put = True
            return self._put_windows(pool, conn, chain, source, indices, sizes)

        def store(conn: Connection) -> list[PutResult] | None:
            results = None if self._has_put else self._stage(conn, chain, source, indices)
            if results is None and conn.supports_calls and pool.takes_calls:
                return self._send(conn, chain, source, indices)
            return results

        try:
            results = run_on_connection(self._bulk, self._member, conn, store, self.cancel_handle)
        except KvorumError as error:
            is_node_error = error is (conn.node_error if self._call is None else self._call.error)
            if is_node_error and error.field == CALLS_FIELD:
                pool.pause_calls()
                return None
            classified = bulk_write_error(error, node, is_node_error=is_node_error)
            if classified is error or not self._may_take_effect():
                raise
            raise classified from error
        if results is None and self._may_take_effect():
            raise OutcomeUnknownError(
                f"connection to {node} closed before the write was acknowledged"
            )
        return results

    def _put_windows(
        self,
        pool: ConnectionPool,
        conn: Connection,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        sizes: Sequence[int],
    ) -> list[PutResult] | None:
        """Send each window as a PUT. One that lacks its last byte certainly has no effect."""
        meta, node = self._context.meta, self._member.name
        results, sent = dict[int, PutResult](), list[int]()
        sending = Timeouts(self._deadline, self._bulk.strong_stall_s, self._is_hung)

        def move(conn: Connection, window: slice) -> bool:
            timeouts, blocks = replace(sending), indices[window]

            def before_last_byte() -> None:
                error = OutcomeUnknownError(f"{node} did not acknowledge the write")
                results.update(dict.fromkeys(blocks, PutResult(REFUSED, error)))
                timeouts.stall_s = self._response_s()

            handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
            batch = self._context.batch(chain, source, blocks, handle, sent.append)
            try:
                received = put_window(conn, batch, timeouts, before_last_byte)
            except KvorumError as error:
                if error is not conn.node_error or not conn.open:
                    raise
                refusal = PutResult(REFUSED, bulk_write_error(error, node, is_node_error=True))
                received = [refusal] * len(blocks)
            results.update(zip(blocks, received, strict=True))
            return received[-1].outcome != REFUSED

        widths = StripeWidth(max(_WINDOWS_MAX // meta.fingerprint.parts, 1))
        windows = windows_of(sizes, _WINDOW_BYTES)
        run = StripedTransfer(pool, conn, widths, sizes, sending, windows).run
        try:
            run_on_connection(
                self._bulk, self._member, conn, lambda _: run(move), self.cancel_handle
            )
        except KvorumError:
            if not results:
                raise
        finally:
            self._count_sent(sum(sent))
        errors = [one.error for one in results.values() if one.error is not None]
        definite = [error for error in errors if not isinstance(error, OutcomeUnknownError)]
        reason = definite[0] if definite else UnavailableError(f"the store at {node} ended early")
        unsent = PutResult(REFUSED, reason)
        return [results.get(index, unsent) for index in indices] if results else None

    def _may_take_effect(self) -> bool:
        call = self._call
        if call is None:
            return bool(self.sent) and not self._has_put
        return call.is_closed and not isinstance(call.error, UnauthenticatedError)

    def _response_s(self) -> float:
        return max(self._deadline - time.monotonic(), self._bulk.stall_s)

    def _stage(
        self, conn: Connection, chain: Chain, source: Source, indices: Sequence[int]
    ) -> list[PutResult] | None:
        meta = self._context.meta
        if conn.shared is None or not fits_one_frame(source, indices, self._context.first_block):
            return None
        timeouts = Timeouts(self._deadline, self._response_s(), self._is_hung)
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        batch = self._context.batch(chain, source, indices, handle, self._count_sent)
        return put_staged(conn, batch, timeouts)

    def _send(
        self, conn: Connection, chain: Chain, source: Source, indices: Sequence[int]
    ) -> list[PutResult]:
        timeouts = Timeouts(self._deadline, self._bulk.strong_stall_s, self._is_hung)
        call = self._call = Call(conn, Method.PUT, self._bulk.metadata, timeouts)
        opening = self._context.blocking_open_message(chain, source, indices)
        call.send(serialize(opening), quiet=True)
        frames = list(self._context.payload(source, indices))
        for frame in frames:
            call.send(serialize(frame), last=frame is frames[-1])
            self.sent[call.transport] = self.sent.get(call.transport, 0) + frame.payload_bytes
        timeouts.stall_s = self._response_s()
        call.wait()
        try:
            response = cache_pb2.PutResponse.FromString(bytes(call.responses.pop()))
        except (IndexError, DecodeError):
            conn.fail(InternalError(f"unparsable response from {conn.node}", field="response"))
        if not call.is_over:
            conn.close()
        return put_results(response, len(indices), conn.node)
