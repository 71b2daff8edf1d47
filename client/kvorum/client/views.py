"""KvView: the blocks of a hit where they lie, in memory that the node shares; nothing is copied.

A view is good for as long as its leases are. Who reads it looks afterwards whether it still was:
`check()` raises if not, and leaving the `with` statement checks, too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Self

from kvorum.client.bulk.shared import SharedMemory
from kvorum.client.tensors import Array
from kvorum.core.errors import LeaseExpiredError
from kvorum.core.miss_reason import MissReason
from kvorum.v1.bulk import ViewLease


class Loan:
    """Leases of one node's shared memory; they end with `end`, or when the node ends them.

    Args:
        shared: the memory.
        leases: the slots of the board.
        until: when the leases end by themselves, in seconds of the monotonic clock.
        end: tells the node that the views are over.
    """

    def __init__(
        self,
        shared: SharedMemory,
        leases: Sequence[ViewLease],
        until: float,
        end: Callable[[], None],
    ) -> None:
        self.until = until
        self._shared = shared
        self._leases = tuple(leases)
        self._end: Callable[[], None] | None = end
        self._pid = os.getpid()

    @property
    def valid(self) -> bool:
        """Whether all leases hold, and their time is not over."""
        if self._end is None or time.monotonic() >= self.until:
            return False
        return self._shared.valid(self._leases)

    def end(self) -> None:
        """Give the memory back; it may be called again.

        A forked child has nothing to give back: the leases, and the connection, are its parent's.
        """
        end, self._end = self._end, None
        if end is not None and os.getpid() == self._pid:
            end()


class KvView:
    """The contiguous prefix of a hit, read-only, where it lies; falsy if there is nothing.

    Where the node's memory cannot be shared, the blocks are copies of the client's own: such a view
    is valid for ever, and `shared` says so.

    Use it as a context manager, or call `close`. Arrays must not be used afterwards, nor once
    `valid` is False: the memory may then hold other bytes. What was computed from them counts only
    if `check()` passes after the last read.

    Attributes:
        tokens: tokens of the prefix.
        reason: why it ends before the hit does; None if it is whole.
        blocks: the bytes of each block, in order: an array [layers, 2, kv_heads, block_tokens,
            head_size] in the fingerprint's element type, with bfloat16 as uint16 and float8 as
            uint8, or one of bytes for opaque blocks.
        shared: whether the blocks lie in shared memory.
        until: when the shortest lease ends by itself, on the clock of `time.monotonic()`.
    """

    def __init__(
        self,
        tokens: int,
        reason: MissReason | None,
        blocks: Sequence[Array],
        loans: Sequence[Loan] = (),
    ) -> None:
        self.tokens = tokens
        self.reason = reason
        self.blocks = tuple(blocks)
        self.shared = bool(loans)
        self.until = min([loan.until for loan in loans], default=float("inf"))
        self._loans = tuple(loans)
        self._closed = False

    def __bool__(self) -> bool:
        return self.tokens > 0

    def __repr__(self) -> str:
        reason = self.reason.name if self.reason else None
        return f"KvView(tokens={self.tokens}, shared={self.shared}, reason={reason})"

    @property
    def valid(self) -> bool:
        """Whether the blocks are still what the view was made of."""
        if self._closed:
            return False
        for loan in self._loans:  # noqa: SIM110  # `all` takes as long as all it asks for
            if not loan.valid:
                return False
        return True

    def check(self) -> None:
        """Check that all that was read so far was what the view was made of.

        Raises:
            LeaseExpiredError: a lease has ended; some of it may have been other bytes.
        """
        if not self.valid:
            raise LeaseExpiredError(
                "the view is closed" if self._closed else "the lease of the view has ended",
                field="view",
                limit="the lease that the node granted",
            )

    def close(self) -> None:
        """Give the memory back to the node; it may be called again."""
        self._closed = True
        for loan in self._loans:
            loan.end()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                self.check()
        finally:
            self.close()
