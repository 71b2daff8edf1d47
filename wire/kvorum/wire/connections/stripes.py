"""Runs one large transfer over several connections to a node, with a thread for each.

Clouds cap the rate of a TCP flow, and one core limits TLS. The items are split into *windows*,
which the connections take in order. So a transfer that ends early still leaves a prefix.
"""

from __future__ import annotations

import contextlib
import threading
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import DeadlineError, KvorumError, UnavailableError
from kvorum.core.pacing.stripe_width import StripeWidth
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts

Move: TypeAlias = "Callable[[Connection, slice], bool]"
"""Transfers a window's items on a connection; returns whether further windows should start."""

STRIPED_BYTES_MIN: Final = 8 << 20
"""Smaller transfers use one connection."""
STRIPED_ITEM_BYTES_MIN: Final = 32 << 10
"""So do smaller items, for which the work per item is the limit."""
_WINDOW_BYTES_MIN: Final = 1 << 20
_ROUNDS_MIN: Final = 2
"""Windows per connection, if they are larger than `limits.BULK_WINDOW_BYTES`."""
_ABORT_CHECK_S: Final = 0.01


def is_large(count: int, item_bytes: int) -> bool:
    """Return whether `count` items of about this size are worth several connections."""
    is_enough = count * item_bytes >= STRIPED_BYTES_MIN
    return is_enough and count > 1 and item_bytes >= STRIPED_ITEM_BYTES_MIN


def split(sizes: Sequence[int], width: int, bytes_max: int = 0) -> list[slice]:
    """Split items into at least `width` windows if possible; see `window_bytes`."""
    return windows_of(sizes, window_bytes(sum(sizes), width, bytes_max))


def window_bytes(total: int, width: int, bytes_max: int) -> int:
    """Return the size of the windows of a transfer over `width` connections.

    They exceed `limits.BULK_WINDOW_BYTES` only up to `bytes_max`. Larger windows cost less per
    byte, but a transfer that ends early loses those in flight.
    """
    share = total // width
    if share <= limits.BULK_WINDOW_BYTES:
        return max(share, _WINDOW_BYTES_MIN)
    large = min(share // _ROUNDS_MIN, bytes_max, limits.BULK_WINDOW_BYTES_MAX)
    return max(large, limits.BULK_WINDOW_BYTES)


def windows_of(sizes: Sequence[int], bytes_max: int, first_bytes: int = 0) -> list[slice]:
    """Split items into windows of at most `bytes_max`, or of one item.

    With `first_bytes`, the limit starts there and doubles with each window.
    """
    offsets, limit = [0, *accumulate(sizes)], min(first_bytes or bytes_max, bytes_max)
    windows, start = [], 0
    while start < len(sizes):
        fitting = bisect_right(offsets, offsets[start] + limit, start) - 1
        end = min(max(fitting, start + 1), start + limits.BULK_WINDOW_ITEMS)
        windows.append(slice(start, end))
        start, limit = end, min(2 * limit, bytes_max)
    return windows


class StripedTransfer:
    """One transfer of items with `sizes`, on the caller's `conn` and on spare ones from `pool`.

    Aborting `conn` aborts all of them. The default `windows` exceed the usual size only as far as
    one for each connection fits `flight_bytes`.

    Attributes:
        width: the number of connections to use. With 1, the default `windows` are a single one.
    """

    def __init__(  # noqa: PLR0913  # the transfer, and how to split it
        self,
        pool: ConnectionPool,
        conn: Connection,
        widths: StripeWidth,
        sizes: Sequence[int],
        timeouts: Timeouts,
        windows: list[slice] | None = None,
        *,
        flight_bytes: int = 0,
    ) -> None:
        self.width = widths.choose()
        self._pool = pool
        self._conn = conn
        self._widths = widths
        self._size = sum(sizes)
        self._timeouts = timeouts
        if windows is None:
            windows = [slice(0, len(sizes))]
            if self.width > 1:
                windows = split(sizes, self.width, flight_bytes // self.width)
        self._waiting = windows[::-1]
        self._active: dict[int, Connection] = {}  # by the first item of their window
        self._lock = threading.RLock()
        # Notified when the key becomes the first of `_active`; None when that is empty.
        self._turns = defaultdict[int | None, threading.Condition](
            partial(threading.Condition, self._lock)
        )
        self._progress_at = 0.0
        self._move: Move | None = None
        self._error: BaseException | None = None
        self._is_sample = len(windows) >= self.width  # whether its rate shows the width's gain

    @property
    def progress_at(self) -> float:
        """When any connection last sent or received bytes."""
        with self._lock:
            return max([self._progress_at, *[c.stream.progress_at for c in self._active.values()]])

    def run(self, move: Move) -> None:
        """Transfer the windows, and return or raise only when none is being transferred.

        After an error that striping may have caused, such as a broken spare connection or a
        rejected request, this returns early and `conn` remains usable for the remaining items.

        Raises:
            KvorumError: `conn` failed, or any connection timed out.
        """
        started_at, self._move = time.monotonic(), move
        try:
            self._serve(self._conn, self.width - 1)
            self._wait(self._conn, None)
        finally:
            with self._lock:
                self._abort(None)
                while self._active:
                    with contextlib.suppress(KeyboardInterrupt):  # they use the caller's memory
                        self._turns[None].wait()
                # Neither a thread that is still connecting nor a cycle may keep that memory alive.
                error, self._move, self._error = self._error, None, None
        try:
            if error is not None:
                raise error
        finally:
            del error
        if self._is_sample:
            self._widths.record(self.width, self._size / (time.monotonic() - started_at))

    def wait_turn(self, conn: Connection, window: slice) -> None:
        """Within `move`, wait until all earlier windows have ended."""
        self._wait(conn, window.start)

    def _wait(self, conn: Connection, first: int | None) -> None:
        with self._lock:
            while min(self._active, default=None) != first:
                self._turns[first].wait(_ABORT_CHECK_S if conn is self._conn else None)
                if conn is self._conn and not conn.open:
                    self._abort(UnavailableError(f"transfer with {conn.node} was aborted"))

    def _serve(self, conn: Connection, more: int) -> None:
        """Transfer windows until none is left, and start up to `more` further stripes."""
        while True:
            with self._lock:
                if not self._waiting or (move := self._move) is None:
                    return
                window = self._waiting.pop()
                self._active[window.start] = conn
            try:
                # Two at a time, or the handshakes of new connections would follow one another.
                for count in (more - more // 2, more // 2)[: len(self._waiting)]:
                    if count:
                        self._start_stripe(count - 1)
                more = 0
                if not move(conn, window):
                    self._stop()
            except BaseException as error:  # noqa: BLE001  # raised by `run`
                self._fail(conn, error)
            finally:
                with self._lock:
                    del self._active[window.start], move
                    self._progress_at = max(self._progress_at, conn.stream.progress_at)
                    if turn := self._turns.get(min(self._active, default=None)):
                        turn.notify()

    def _start_stripe(self, more: int) -> None:
        def stripe() -> None:
            deadline, stall_s = self._timeouts.deadline, self._timeouts.stall_s
            conn = self._pool.acquire(deadline, stall_s, is_stripe=True)
            if conn is None:
                self._is_sample = False
                return
            try:
                self._serve(conn, more)
            finally:
                self._pool.release(conn)

        with contextlib.suppress(RuntimeError):  # no thread can start
            threading.Thread(target=stripe, name="kvorum-stripe", daemon=True).start()

    def _fail(self, conn: Connection, error: BaseException) -> None:
        is_usable, is_own = error is conn.node_error, conn is self._conn
        if not is_usable and not is_own:
            conn.abort()  # part of the response may be unread
        is_local = isinstance(error, KvorumError) and not isinstance(error, DeadlineError)
        if is_local and self.width > 1 and (is_usable or not is_own):
            error.__traceback__ = None  # the connection keeps the error
            self._stop()
        else:
            self._abort(error, keep=conn)

    def _stop(self) -> None:
        with self._lock:
            self._waiting.clear()
            self._is_sample = False

    def _abort(self, error: BaseException | None, keep: Connection | None = None) -> None:
        """Start no more windows, and end the running ones except that of `keep`."""
        with self._lock:
            self._waiting.clear()
            self._error = self._error or error
            for conn in self._active.values():
                if conn is not keep:
                    conn.abort()
