"""Reports a member's changes that concern host nodes to its control process.

Those are changes of its blocks of host namespaces, and for `host/drive_migration.py` its own
deletes, overwrites and unpins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.node.data.change_history import ChangeHistory
from kvorum.node.data.host.engine import ApplyHostChange
from kvorum.node.data.tombstone_log import (
    ALL_NAMESPACES,
    LogWatermarks,
    TombstoneLog,
    decode_page,
    namespace_digest,
)
from kvorum.node.engine.events.blocks import Pin
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.tombstones import Tombstone
from kvorum.node.ipc.change_messages import ChangeKind
from kvorum.node.ipc.host_messages import ApplyUnpins, OwnChanges, ReadOwnChanges, WaitHeldChange
from kvorum.node.runtime.driver import Driver
from kvorum.placement.hosts.changes import Action, HostChange

_BYTES_MAX: Final = 256 << 10
"""Records of one log after which a reply ends."""


class HeldChanges:
    """Signals that a member's blocks of host namespaces have changed."""

    def __init__(self, driver: Driver) -> None:
        self._changed = asyncio.Event()
        driver.engine.watch_keys(self._on_keys)

    def on_namespace(self) -> None:
        """Record a change of a namespace, whose blocks may have got another locality."""
        self._changed.set()

    async def wait(self, _: WaitHeldChange) -> None:
        """Handle `WaitHeldChange`."""
        await self._changed.wait()
        self._changed.clear()

    def _on_keys(self, namespace: Namespace, _keys: Sequence[bytes], _is_present: bool) -> None:
        if namespace.record.policy.on_hosts:
            self._changed.set()


class DriveMigrationFeed:
    """Serves the changes that the drives of a 0.5.0 host may lack, and owns the log of unpins."""

    def __init__(self, driver: Driver, directory: Path, history: ChangeHistory) -> None:
        self._driver = driver
        self._history = history
        self._unpins = TombstoneLog(directory, name="unpins")

    def close(self) -> None:
        """Close the log."""
        self._unpins.close()

    def record_unpin(self, request: Pin) -> bool:
        """Log a client's request if it unpins blocks on hosts; return whether it does."""
        record = self._driver.namespace(request.namespace)
        if request.pinned or not request.slots or not record.policy.on_hosts:
            return False
        clock, now_ms = self._driver.engine.timestamp(), self._driver.clock.now_ms()
        for key, slot in zip(request.keys, request.slots, strict=True):
            self._open_unpins().append(record, Tombstone(key, slot, clock, now_ms))
        return True

    def apply_unpins(self, request: ApplyUnpins) -> None:
        """Handle `ApplyUnpins` on a host."""
        names = {namespace_digest(one): one.id for one in self._driver.engine.namespaces()}
        unpins, _ = decode_page(request.records)
        for space, (key, slot, clock, _) in unpins:
            if space in names:
                change = HostChange(*names[space], Action.UNPIN, slot, clock, key)
                self._driver.apply(ApplyHostChange(change))

    async def sync(self) -> None:
        """Wait until the unpins are durable."""
        await self._unpins.sync()

    async def read(self, request: ReadOwnChanges) -> OwnChanges:
        """Handle `ReadOwnChanges`."""
        log_ms = self._driver.clock.now_ms()
        logs = [*map(self._history.log, ChangeKind), self._open_unpins()]
        starts = request.positions if len(request.positions) == len(logs) else (0,) * len(logs)
        since_ms = request.since_ms if request.since_ms <= log_ms else 0  # the clock was set back
        pages = [await _read(log, since_ms, start) for log, start in zip(logs, starts, strict=True)]
        records, positions = zip(*pages, strict=True)
        return OwnChanges(
            records,
            positions,
            any(len(one) >= _BYTES_MAX for one in records),
            self._missed(request.complete_ms),
        )

    def _missed(self, since_ms: int) -> bytes:
        """Return the watermarks of the hosts' namespaces that are later than a time."""
        deleted = self._history.log(ChangeKind.DELETE).forgotten_since(since_ms)
        overwritten = self._history.log(ChangeKind.OVERWRITE).forgotten_since(since_ms)
        if not deleted and not overwritten:
            return b""
        # Among the overwrites, `ALL_NAMESPACES` marks slots that moved. Hosts follow all shards.
        clocks = {ALL_NAMESPACES: deleted.get(ALL_NAMESPACES, 0)}
        for record in self._driver.engine.namespaces():
            if not record.policy.on_hosts or record.deleted:
                continue
            space = namespace_digest(record)
            clocks[space] = deleted.get(space, 0)
            if not record.fingerprint.adapter.startswith(KEYED_ADAPTER):
                clocks[space] = max(clocks[space], overwritten.get(space, 0))
        return LogWatermarks(
            {}, {space: clock for space, clock in clocks.items() if clock}
        ).encode()

    def _open_unpins(self) -> TombstoneLog:
        if not self._unpins.is_open:
            self._unpins.open(self._driver.clock.now_ms(), restores=False)
        return self._unpins


async def _read(log: TombstoneLog, since_ms: int, position: int) -> tuple[bytes, int]:
    """Return the next records, and the position after them."""
    end, records = log.end, b""
    while position < end and len(records) < _BYTES_MAX:
        page = await log.read(since_ms, position)
        if not page.following:
            return records, end
        if not page.has_watermarks:
            records += page.records
        position = page.following
    return records, position
