"""Keeps a member from accepting deletes faster than its peers apply them.

A peer that falls behind by more than a log holds must discard a namespace's older blocks. If all
replicas did that, a burst of deletes would end pins that it has not named.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from typing import Final

from kvorum.core import error_fields
from kvorum.core.errors import OverloadedError
from kvorum.node.member.replication.stream import ReplicationStream

BACKLOG_MAX: Final = 16_384
"""Deleted blocks that a connected peer has not acknowledged; a quarter of the default queue."""
_POLL_S: Final = 0.01


class DeleteGate:
    """Admits clients' deletes in order, while no connected peer has a full backlog."""

    def __init__(self, streams: Collection[ReplicationStream]) -> None:
        self._streams = streams
        self._admitted = 0  # blocks whose tombstones are not queued yet
        self._first_in_line = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def admit(self, blocks: int, timeout_s: float) -> AsyncIterator[None]:
        """Enclose a delete.

        Raises:
            OverloadedError: there was no room in time, so the delete must not be applied.
        """
        try:
            async with asyncio.timeout(timeout_s), self._first_in_line:
                while self._is_full():  # noqa: ASYNC110  # it also depends on the heartbeats
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise OverloadedError(
                "too many deletes wait for another member",
                field=error_fields.NODE,
                limit=f"{BACKLOG_MAX} blocks",
                retry_after_s=0.5,
            ) from None
        self._admitted += blocks
        try:
            yield
        finally:
            self._admitted -= blocks

    def _is_full(self) -> bool:
        return any(
            stream.connected
            and stream.is_up
            and stream.queue.deletes + self._admitted >= BACKLOG_MAX
            for stream in self._streams
        )
