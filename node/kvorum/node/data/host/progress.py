"""Applies the logs' changes to a host's blocks, and saves how far its drives reflect them.

At a start, the control process sends `LoadProgress`, the changes since the saved position, and then
`BeginRestore`. The progress is kept in the file of `ChangeHistory`'s cursors.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from itertools import compress
from typing import Final

from kvorum.core import limits
from kvorum.core.owners import tags_of
from kvorum.node.data.change_history import ChangeHistory
from kvorum.node.data.host.engine import DISCARD_BLOCKS, ApplyHostChange, DiscardBlocks
from kvorum.node.data.host.outbox import HostOutbox, has_versions
from kvorum.node.data.restore_filter import ANY_CLOCK
from kvorum.node.data.tombstone_log import decode_page, namespace_digest
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.ipc.change_messages import BeginRestore, ChangeKind
from kvorum.node.ipc.host_messages import ApplyHostChanges, LoadProgress, SavedProgress, WaitErasure
from kvorum.node.ipc.server import Handlers
from kvorum.node.runtime.driver import Driver
from kvorum.placement.hosts.changes import Action, HostChange, Position

# No member can have these names.
_EPOCH: Final = "/epoch"
_NUMBER: Final = "/number"
_PENDING: Final = "/pending"
_LOGGED: Final = "/logged"
_MARKS_MAX: Final = 64


class HostProgress:
    """A host's `Progress`: its position in the hosts' log, and which overwrites that log has.

    `sync_pins` is None on a host without drives.

    Attributes:
        position: the changes up to here are applied, or are running erasures.
        before_erasures: the position before each of those, by its number, oldest first.
    """

    def __init__(
        self, driver: Driver, outbox: HostOutbox, sync_pins: Callable[[], Awaitable[None]] | None
    ) -> None:
        self.position = Position(0, 0)
        self.before_erasures: dict[int, Position] = {}
        self._driver = driver
        self._outbox = outbox
        self._sync_pins = sync_pins
        # The members' logs have this host's overwrites from before this time.
        self._logged_ms: int | None = None
        self._marks: deque[tuple[int, int]] = deque(maxlen=_MARKS_MAX)  # outbox numbers and times
        self._requeued: set[tuple[bytes, int]] = set()

    def load(self, cursors: dict[str, int]) -> SavedProgress:
        """Continue from the cursors that the previous run has saved."""
        if not cursors.get(_EPOCH):  # release 0.5.0 sets unknown cursors to 0
            return SavedProgress(None, {name: ms for name, ms in cursors.items() if ms})
        self._logged_ms = cursors.get(_LOGGED)
        self.position = Position(cursors[_EPOCH], cursors[_NUMBER], cursors[_PENDING])
        return SavedProgress(self.position, {})

    def cursors(self, _peer_cursors: dict[str, int]) -> dict[str, int]:
        """See `Progress`."""
        self._marks.append((self._outbox.added, self._driver.clock.now_ms()))
        self._requeued.clear()  # the restore has ended
        while self._marks and self._marks[0][0] <= self._outbox.logged:
            _, self._logged_ms = self._marks.popleft()
        epoch, number, pending = next(iter(self.before_erasures.values()), self.position)
        return {_EPOCH: epoch, _NUMBER: number, _PENDING: pending, _LOGGED: self._logged_ms or 0}

    async def sync(self) -> None:
        """Sync the pins, because the position also covers unpins."""
        if self._sync_pins is not None:
            await self._sync_pins()

    async def queue_unlogged(self, history: ChangeHistory) -> None:
        """Queue the overwrites that the previous run may not have logged."""
        if (since_ms := self._logged_ms) is None:
            self._logged_ms = self._driver.clock.now_ms()
            return
        records = {namespace_digest(one): one for one in self._driver.engine.namespaces()}
        log, position = history.log(ChangeKind.OVERWRITE), 0
        while True:
            page, position, _ = await log.read(since_ms, position)
            overwrites, _ = decode_page(page)
            for space, (key, slot, clock, _) in overwrites:
                if space in records and slot < limits.SLOTS:
                    self._outbox.add_overwrite(records[space], key, slot, clock)
                    self._requeued.add((key, clock))
            if not position:
                return

    def on_found(self, record: NamespaceRecord, rows: ColdRows) -> None:
        """Queue the overwrites that only the drives have, because `state_dir` was full."""
        if rows.created != record.created or not has_versions(record):
            return
        for at in compress(range(len(rows.keys)), rows.overwrites):
            key, clock = rows.keys[at], rows.clocks[at]
            if rows.stored_ms[at] >= (self._logged_ms or 0) and (key, clock) not in self._requeued:
                self._outbox.add_overwrite(record, key, rows.slots[at], clock)


class HostChanges:
    """A host's handlers of changes. `discard_pulls` is `ReplicaPuller.discard`."""

    def __init__(
        self,
        driver: Driver,
        history: ChangeHistory,
        progress: HostProgress,
        discard_pulls: Callable[[Collection[int], Callable[[ReplicaBlock], bool]], None],
    ) -> None:
        self._driver = driver
        self._history = history
        self._progress = progress
        self._discard_pulls = discard_pulls
        self._erasures: dict[int, asyncio.Task[int]] = {}

    def handlers(self) -> Handlers:
        """Return its handlers, which replace those of `ChangeHistory`."""
        return {
            LoadProgress: self._load,
            ApplyHostChanges: self._apply,
            WaitErasure: self._wait_erasure,
            BeginRestore: self._begin_restore,
        }

    async def _load(self, _: LoadProgress) -> SavedProgress:
        return self._progress.load(await self._history.begin_catch_up())

    async def _apply(self, request: ApplyHostChanges) -> None:
        for change in request.changes:
            record = self._driver.engine.namespace(NamespaceId(*change.name))
            if record is None or record.deleted:
                continue
            if (missed := self._history.restore_filter) is not None:
                missed.add_logged(namespace_digest(record), change)
            if change.action is Action.DISCARD:
                await self._discard(record.id)
            elif change.action is Action.ERASE:
                self._start_erasure(record.id, change)
            elif change.action is not Action.EXPIRE:  # blocks in the index expire by themselves
                self._change_blocks(change)
        self._progress.position = request.position
        # After a crash, a delete that is applied again would also remove a later store.
        self._history.checkpoint_soon()

    def _start_erasure(self, name: NamespaceId, change: HostChange) -> None:
        def is_covered(block: ReplicaBlock) -> bool:
            return block.namespace == name and change.tag in tags_of(block.owner)

        async def erase() -> int:
            erased = await self._history.erase(name, change.tag, ANY_CLOCK)
            del self._progress.before_erasures[change.number]
            self._history.checkpoint_soon()
            return erased.blocks

        if change.number not in self._erasures:  # a page is applied again after a timeout
            self._discard_pulls(range(limits.SLOTS), is_covered)
            self._progress.before_erasures[change.number] = self._progress.position
            self._erasures[change.number] = asyncio.create_task(erase(), name="erasure")

    async def _wait_erasure(self, request: WaitErasure) -> int:
        if request.number not in self._erasures:  # its namespace is deleted
            return 0
        count = await self._erasures[request.number]
        self._erasures.pop(request.number, None)
        return count

    def _change_blocks(self, change: HostChange) -> None:
        removed = self._driver.apply(ApplyHostChange(change))
        if change.action is Action.UNPIN:
            return
        keys = {*change.split_keys(), *removed}

        def is_covered(block: ReplicaBlock) -> bool:
            return block.namespace == change.name and (block.key in keys or block.parent in keys)

        self._discard_pulls((change.slot,), is_covered)

    async def _discard(self, name: NamespaceId) -> None:
        """Drop blocks in steps, so that other namespaces are served meanwhile."""
        self._discard_pulls(range(limits.SLOTS), lambda block: block.namespace == name)
        remaining = self._driver.apply(DiscardBlocks(name))
        for _ in range(0, remaining, DISCARD_BLOCKS):
            await asyncio.sleep(0)
            self._driver.apply(DiscardBlocks(name))

    async def _begin_restore(self, _: BeginRestore) -> None:
        await self._progress.queue_unlogged(self._history)
        self._history.begin_restore()
