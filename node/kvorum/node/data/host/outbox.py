"""Queues a node's changes of host namespaces that no request logs: overwrites and expiries."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from itertools import islice
from typing import Final

from kvorum.core import limits
from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.ipc.host_messages import ReadUnlogged
from kvorum.placement.hosts.changes import Action, HostChange

_LOG: Final = logging.getLogger(__name__)

QUEUED_MAX: Final = 1 << 17


def has_versions(record: NamespaceRecord) -> bool:
    """Return whether an overwrite outdates hosts' copies. Equal keys of an engine mean equal KV."""
    return record.policy.on_hosts and not record.fingerprint.adapter.startswith(KEYED_ADAPTER)


class HostOutbox:
    """Keeps each change until the control process reports that it is logged."""

    def __init__(self) -> None:
        self._queue: deque[HostChange] = deque()
        self._number = 0
        self._added = asyncio.Event()

    @property
    def added(self) -> int:
        """The number of the latest change."""
        return self._number

    @property
    def logged(self) -> int:
        """The number up to which all changes are logged."""
        return self._queue[0].number - 1 if self._queue else self._number

    def add(self, change: HostChange) -> None:
        """Queue a change."""
        self._append(change)
        if len(self._queue) > QUEUED_MAX:
            self._collapse()

    def add_overwrite(self, record: NamespaceRecord, key: bytes, slot: int, clock: int) -> None:
        """Queue a client's overwrite, if other hosts must know of it."""
        if has_versions(record):
            self.add(HostChange(*record.id, Action.OVERWRITE, slot, clock, key))

    async def read(self, request: ReadUnlogged) -> list[HostChange]:
        """Handle `ReadUnlogged`."""
        while self._queue and self._queue[0].number <= request.logged:
            self._queue.popleft()
        if request.may_wait and not self._queue:
            self._added.clear()
            await self._added.wait()
        return list(islice(self._queue, limits.BATCH_ITEMS_MAX))

    def _append(self, change: HostChange) -> None:
        self._number += 1
        self._queue.append(change._replace(number=self._number))
        self._added.set()

    def _collapse(self) -> None:
        """Replace the busiest namespace's changes with a discard, so that no old version stays."""
        ((name, count),) = Counter(change.name for change in self._queue).most_common(1)
        message = "too many overwrites are not logged, so all nodes will discard %s/%s: count=%d"
        _LOG.warning(message, *name, count)
        clock = max(change.clock for change in self._queue if change.name == name)
        first = self._queue.popleft()  # it keeps `logged` from advancing
        self._queue = deque([first, *(change for change in self._queue if change.name != name)])
        self._append(HostChange(*name, Action.DISCARD, clock=clock))
