"""Ration: how much may go into a pipe beside what is stored anew, and how fast."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events import Replicate, ReplicateTombstone
from kvorum.node.replication.stream import ReplicationStream

QUEUED_MAX: Final = 1_024
QUEUED_BYTES: Final = 16 << 20
"""Entries and bytes of a pipe with which it waits, so that new stores don't wait behind it.

At most a quarter of what the pipe holds: what was there before must never push anything new out.
"""

PLACE_S: Final = 20.0
"""Seconds that a pipe may take until it has a place: its peer may be gone for long."""
_POLL_S: Final = 0.01
_LATE_S_MAX: Final = 0.05
"""Seconds of a pause that took too long which are made up for: a busy loop wakes late each time."""


class BackfillThrottle:
    """Puts into pipes what was there before.

    Args:
        config: bounds of the pipes.
        bytes_per_s: what it may put into all of them together.
    """

    def __init__(self, config: NodeConfig, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._entries_max = min(QUEUED_MAX, max(config.pipe_entries_max // 4, 1))
        self._bytes_max = min(QUEUED_BYTES, config.pipe_bytes_max // 4)
        self._owed_s = 0.0

    async def offer(self, link: ReplicationStream, effect: Replicate | ReplicateTombstone) -> None:
        """Put a block or a delete into a pipe as soon as it may be.

        Raises:
            UnavailableError: the peer takes nothing in.
        """
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + PLACE_S
        while self.is_used_up(link):
            if loop.time() >= ends_s:
                raise UnavailableError(f"{link.peer.name} takes nothing in", field="pipe")
            await asyncio.sleep(_POLL_S)
        link.offer(effect)
        if isinstance(effect, Replicate):
            self._owed_s += effect.size_bytes / self._bytes_per_s
        if self._owed_s > _POLL_S:
            owed_s, self._owed_s = self._owed_s, 0.0
            due_s = loop.time() + owed_s
            await asyncio.sleep(owed_s)
            self._owed_s -= min(loop.time() - due_s, _LATE_S_MAX)

    def is_used_up(self, link: ReplicationStream) -> bool:
        """Whether a pipe holds so much that nothing is added to it."""
        lag = link.pipe.lag(0)
        return lag.entries >= self._entries_max or lag.bytes >= self._bytes_max
