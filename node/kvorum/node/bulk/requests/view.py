"""Serves VIEW and RELEASE: direct reads of the arena, in shared memory or one-sided.

A view ends on release, disconnect or lease expiry. Its lease-board counter always changes before
its memory can be reused.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import OverloadedError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.limits import RETRY_AFTER_S, ByteLimit
from kvorum.node.bulk.requests.get import BatchRead, GrantedParts
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.shm import LeaseBoard
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.reads import Parts, ReadArgs, pack_parts
from kvorum.wire.frames.session import ViewLease

VIEW_ITEMS: Final = 256
VIEW_BYTES: Final = 64 << 20
SHARES: Final = 2
"""One connection's views may hold 1/SHARES of the grant limit."""

_VIEW: Final = int(Opcode.VIEW)
_LEASE_MS_DEFAULT: Final = round(limits.LEASE_S_DEFAULT * 1000)


class _View(NamedTuple):
    generation: int
    grant_id: int
    granted: int
    ends_ms: int


class ViewLeases:
    """The open views of one connection."""

    def __init__(self, context: ServerContext, board: LeaseBoard) -> None:
        self._context = context
        self._board = board
        self._views: dict[int, _View] = {}
        # Prevents a client that never releases its views from starving the others.
        self._share = ByteLimit("granted_bytes_max", context.granted.limit // SHARES)

    def __len__(self) -> int:
        return len(self._views)

    def open(self, batch: GrantedParts, lease_ms: int) -> tuple[int, int, int, int]:
        """Turn a grant into a view; return (slot, generation, lease_ms, Unix expiry in ms).

        Raises:
            OverloadedError: a view limit is reached; the grant has been released.
        """
        if not batch.grant_id:
            return 0, 0, 0, 0
        try:
            self._share.check(batch.granted)
        except OverloadedError:
            self._context.end_read(batch.grant_id, batch.granted)
            raise
        taken = self._board.acquire()
        if taken is None:
            self._context.end_read(batch.grant_id, batch.granted)
            raise OverloadedError(
                f"too many open views: {self._board.slots}",
                field="bulk.board_slots",
                limit=f"{self._board.slots} views",
                retry_after_s=RETRY_AFTER_S,
            )
        slot, generation = taken
        ends_ms = self._context.driver.clock.now_ms() + lease_ms
        self._share.held += batch.granted
        self._context.counters.shared_bytes_out += batch.size
        self._views[slot] = _View(generation, batch.grant_id, batch.granted, ends_ms)
        return slot, generation, lease_ms, ends_ms

    def release(self, lease: ViewLease) -> None:
        """End a view; stale leases and those of other connections are ignored."""
        view = self._views.get(lease.slot)
        if view is not None and view.generation == lease.generation:
            self._end(lease.slot)

    def expire(self, now_ms: int) -> None:
        """End expired views."""
        over = [slot for slot, view in self._views.items() if now_ms >= view.ends_ms]
        for slot in over:
            self._end(slot)
        self._context.counters.lease_expiries += len(over)

    def close(self) -> None:
        """End all views."""
        for slot in list(self._views):
            self._end(slot)

    def _end(self, slot: int) -> None:
        view = self._views.pop(slot)
        self._share.held -= view.granted
        self._board.release(slot)  # invalidate before releasing the memory
        self._context.end_read(view.grant_id, view.granted)


def view(
    context: ServerContext,
    views: ViewLeases,
    ns: NamespaceHandle,
    request: ReadArgs,
    request_id: int,
) -> Job:
    """Serve VIEW in frames of up to 256 locations, each frame with its own lease."""
    read = BatchRead(context, ns, request)
    start, total = 0, len(read.items)
    while start < total:
        batch = yield from read.begin(start, VIEW_ITEMS, VIEW_BYTES)
        lease = views.open(batch, request.view_ms or _LEASE_MS_DEFAULT)
        end = start + len(batch.parts)
        head = reply(
            context.role,
            _VIEW,
            request_id,
            pack_parts(Parts(start, *lease, batch.parts)),
            is_last=end == total,
            count=len(batch.parts),
        )
        context.counters.items_read += len(batch.parts)
        if not ns.is_tallied:
            context.counters.delivered_bytes += batch.size
        start = end
        yield OutgoingFrame(head, is_last=end == total)
