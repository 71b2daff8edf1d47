"""The limits of `BatchService`, and the send queue that both of its sides use."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, Generic, TypeVar

T = TypeVar("T")

CALLS_MAX: Final = 256
"""Calls or results in one message."""
CALL_BYTES_MAX: Final = 128 << 10
"""Total size of the requests of one call."""
PAYLOAD_BYTES_MAX: Final = 64 << 10
"""The largest payload for which a caller tries a batch."""
CALL_SHARE: Final = 1 / 16
"""What a call of that size takes of a concurrency limit that is sized for frames of 1 MiB."""
_MESSAGE_BYTES: Final = 1 << 20
"""A message takes no further item once it has this size."""


class SendQueue(Generic[T]):
    """Collects items while the previous message is being sent. It never waits for more."""

    def __init__(self) -> None:
        self._items: deque[tuple[T, int]] = deque()
        self._has_items = asyncio.Event()

    def put(self, item: T, size_bytes: int) -> None:
        """Queue an item."""
        self._items.append((item, size_bytes))
        self._has_items.set()

    async def take(self) -> tuple[list[T], int]:
        """Wait for an item; return the items of the next message, and their total size."""
        await self._has_items.wait()
        items, total_bytes = list[T](), 0
        while self._items and len(items) < CALLS_MAX and total_bytes < _MESSAGE_BYTES:
            item, size_bytes = self._items.popleft()
            items.append(item)
            total_bytes += size_bytes
        if not self._items:
            self._has_items.clear()
        return items, total_bytes
