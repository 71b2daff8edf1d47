"""A store at one node over pooled bulk connections; see `exchange` for errors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.buffers.sources import Source, block_sizes
from kvorum.client.transport.bulk.exchange import run_on_connection
from kvorum.client.transport.bulk.put import put, put_one, put_window
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.store_messages import PutBatch, PutContext
from kvorum.client.types.results import StoreOutcome
from kvorum.core import limits
from kvorum.core.keys import Chain
from kvorum.placement.topology import Member
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.executor import CancelHandle
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.connections.stripes import StripedTransfer, is_large, window_bytes, windows_of
from kvorum.wire.frames.writes import REFUSED, PutResult

_RESPONSE_STALLS: Final = 2
_ITEM_BYTES: Final = 256
_FIRST_WINDOW_SHARES: Final = 4
_STAGED_WINDOWS: Final = 4
"""Windows in a large staging area, so that the client fills one while the node copies others."""
_FRAME_BYTES: Final = 8
_BODY_BYTES: Final = limits.BULK_BODY_BYTES_MAX - 1_024
_OUTCOME: Final = attrgetter("outcome")
_UNSENT: Final = PutResult(REFUSED)


def _noop() -> None:
    """Do nothing."""


class BulkPut:
    """One store at one node. `sent` counts payload bytes by transport.

    `is_hung` is as in `Timeouts`, and None if there is no other replica. A caller that may abort
    the store from another thread sets `cancel_handle` first.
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
        self.cancel_handle: CancelHandle | None = None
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
        conn = self._conn = self._bulk.acquire(
            self._member, self._connect_deadline(), is_store=True
        )
        if conn is None:
            return None

        timeouts = Timeouts(self._deadline, self._bulk.stall_s * _RESPONSE_STALLS, self._is_hung)
        pool = None
        if is_large_store(source, indices, self._context.first_block) and not conn.endpoint.is_unix:
            pool = self._bulk.pool(self._member)
        store = partial(self._put, chain, source, indices, timeouts)
        if pool is not None:
            store = partial(self._put_striped, pool, chain, source, indices, timeouts)
        return run_on_connection(self._bulk, self._member, conn, store, self.cancel_handle)

    def _put(
        self,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        timeouts: Timeouts,
        conn: Connection,
    ) -> list[PutResult]:
        meta, context = self._context.meta, self._context
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        if len(indices) == 1 and conn.shared is None:
            batch = context.batch(chain, source, indices, handle, self._count_sent)
            return put_one(conn, batch, timeouts)

        def batches(stage_bytes: int) -> Iterator[PutBatch]:
            for window in self._requests(conn, source, indices, stage_bytes):
                blocks = indices[window]
                yield context.batch(chain, source, blocks, handle, self._count_sent, stage_bytes)

        block_bytes = sum(source.frame_sizes(indices[0] - context.first_block))
        return put(conn, batches, timeouts, block_bytes)

    def _requests(
        self, conn: Connection, source: Source, indices: Sequence[int], stage_bytes: int
    ) -> list[slice]:
        """Split a store over one connection into requests."""
        if len(indices) == 1:
            return [slice(1)]
        sizes = block_sizes(source, indices, self._context.first_block)
        if not stage_bytes:
            return windows_of(sizes, window_bytes(sum(sizes), 1, self._flight_bytes(conn)))
        if isinstance(source, DeferredBlocks):
            return windows_of(sizes, stage_bytes)  # each gather waits for the GPU and the GIL
        bytes_max = max(stage_bytes // _STAGED_WINDOWS, limits.BULK_WINDOW_BYTES)
        # The node gets a request only after a pass over its bytes, so the first ones are smaller.
        first_bytes = bytes_max // _FIRST_WINDOW_SHARES
        return windows_of(sizes, min(stage_bytes, bytes_max), first_bytes)

    def _flight_bytes(self, conn: Connection) -> int:
        """Return how much the node lets this store reserve. All ranks store at the same time."""
        return conn.store_bytes // self._context.meta.parts

    def _put_striped(
        self,
        pool: ConnectionPool,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        timeouts: Timeouts,
        conn: Connection,
    ) -> list[PutResult]:
        """Store windows in parallel, and then everything from the first failure on `conn` alone.

        The node may have rejected a block only because later windows held its memory.
        """
        meta, context = self._context.meta, self._context
        sizes = block_sizes(source, indices, context.first_block)
        transfer = StripedTransfer(
            pool, conn, pool.write_width, sizes, timeouts, flight_bytes=self._flight_bytes(conn)
        )
        results, sent = [_UNSENT] * len(indices), list[int]()

        def move(conn: Connection, window: slice) -> bool:
            if transfer.width == 1:
                results[window] = self._put(chain, source, indices, timeouts, conn)
            else:
                handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
                batch = context.batch(chain, source, indices[window], handle, sent.append)
                turn = _noop if chain.independent else partial(transfer.wait_turn, conn, window)
                results[window] = put_window(conn, batch, timeouts, turn)
            return REFUSED not in map(_OUTCOME, results[window])

        try:
            transfer.run(move)
        finally:
            if sent:
                self._count_sent(sum(sent))
        outcomes = list(map(_OUTCOME, results))
        if REFUSED in outcomes and transfer.width > 1:
            failed = outcomes.index(REFUSED)
            again = self._put(chain, source, indices[failed:], timeouts, conn)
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
