"""Records deletes, overwrites and erasures in `state_dir`, and applies those that were missed.

At a start, the control process sends `BeginCatchUp`, the peers' changes since their cursors, and
then `BeginRestore`. Cursors are saved only once the drives reflect the changes before them, so an
interrupted start reads the same changes again. The node's own logs have a cursor too, because a
drive may lose its latest tombstones in a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from heapq import nsmallest
from itertools import compress
from pathlib import Path
from typing import Final, Protocol

import msgspec

from kvorum.core import error_fields, limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.core.structures.fair_record import FairShares
from kvorum.node.data.invalidations import InvalidationLog
from kvorum.node.data.last_use import LastUseFile
from kvorum.node.data.pin_log import PinLog
from kvorum.node.data.restore_filter import ANY_CLOCK, RestoreFilter
from kvorum.node.data.tombstone_log import (
    ALL_NAMESPACES,
    ERASURE_SLOT,
    IDLE_TTL_SLOT,
    NO_KEY,
    TTL_SLOT,
    LogWatermarks,
    TombstoneLog,
    decode_page,
    namespace_digest,
)
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyTombstone, EraseBlocks, ErasedPage
from kvorum.node.engine.events.cluster import (
    Block,
    DropOlder,
    DropSuspects,
    ListLastUse,
    SetLastUse,
)
from kvorum.node.engine.events.tiers import ColdRows, RestoreColdBatch
from kvorum.node.engine.index.tombstones import RestoreTombstones, Tombstone
from kvorum.node.ipc.change_messages import (
    ApplyChanges,
    BeginCatchUp,
    BeginRestore,
    ChangeKind,
    ChangePage,
    EraseOwner,
    ReadChanges,
    SetCursor,
    SetIsolated,
)
from kvorum.node.ipc.host_messages import DiscardMissed
from kvorum.node.ipc.server import Handlers
from kvorum.node.runtime.driver import Driver
from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.node.tiers.tiers import Tiers
from kvorum.placement.hosts.changes import key_of_tag, tag_of_key
from kvorum.placement.tenancy import EVENTUAL
from kvorum.system import periodic
from kvorum.system.files import read_checksummed, write_checksummed
from kvorum.system.paths import exists
from kvorum.system.periodic import wait_for_event

_LOG: Final = logging.getLogger(__name__)

OVERWRITES_MAX: Final = 262_144
"""Overwrites in each of the two files."""
ISOLATED_DELETES_MAX: Final = 32_768
"""Blocks that a member deletes without its peers. Its log holds twice as many, for their return."""
_MAGIC: Final = b"KVW1"
_OWN: Final = ""
"""Name of the cursor of this node's own logs."""
_OWN_MARGIN_MS: Final = 120_000
"""Longer than a drive can hold back a tombstone before it is taken out of use."""
_SYNC_S: Final = 0.25
_CHECKPOINT_S: Final = 5.0
_CHECKPOINT_PAUSE_S: Final = 0.05
_LAST_USE_MS: Final = 60_000


class Progress(Protocol):
    """What a checkpoint saves, so that the next start knows which changes the drives reflect."""

    def cursors(self, peer_cursors: dict[str, int], /) -> dict[str, int]:
        """Return the cursors to save, given those in the logs of the shard's members."""

    async def sync(self) -> None:
        """Make everything besides the drives durable that those cursors cover."""

    def on_found(self, record: NamespaceRecord, rows: ColdRows) -> None:
        """Receive blocks on the drives, whether or not they are restored."""


class MemberProgress:
    """A member's `Progress`, which is its cursors in its peers' logs and nothing else."""

    def cursors(self, peer_cursors: dict[str, int], /) -> dict[str, int]:
        """See `Progress`."""
        return peer_cursors

    async def sync(self) -> None:
        """See `Progress`."""

    def on_found(self, record: NamespaceRecord, rows: ColdRows) -> None:
        """See `Progress`."""


class ChangeHistory:
    """A node's logs of changes, and its cursors in those of its shard.

    Overwrites are logged only if this node has a disk, or another node has requested them.
    """

    def __init__(  # noqa: PLR0913, PLR0917  # the parts of the data process
        self,
        driver: Driver,
        directory: Path,
        deletes: TombstoneLog,
        invalidations: InvalidationLog,
        tiers: Tiers | None,
        progress: Progress,
        pin_log: PinLog | None = None,
    ) -> None:
        self._pin_log = pin_log
        self._progress = progress
        self._driver = driver
        self._invalidations = invalidations
        self._tiers = tiers
        self._overwrites = TombstoneLog(directory, OVERWRITES_MAX, "overwrites", can_wait=True)
        self._logs = {ChangeKind.DELETE: deletes, ChangeKind.OVERWRITE: self._overwrites}
        self._ballast = state_ballast(directory)
        self._path = directory / "cursors"
        self._previous_path = directory / "cursors.previous"
        self._cursors: dict[str, int] = {}
        self._is_checkpoint_due = asyncio.Event()
        self._last_contact_ms: int | None = None  # before this start; None without saved cursors
        self._last_use = LastUseFile(directory)
        self._last_use_due_ms = 0
        self._filter = None if tiers is None else RestoreFilter()
        self._has_current_view = False
        self._is_isolated = False
        # The deletes since the last contact with a majority; None if they need none.
        self._unshared: FairShares[NamespaceId] | None = None
        self._closing = asyncio.Event()
        self._is_sync_due = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def restore_filter(self) -> RestoreFilter | None:
        """The changes for the drives; None without any, or once they are restored."""
        return self._filter

    def handlers(self) -> Handlers:
        """Return the handlers of `change_messages`."""
        return {
            BeginCatchUp: lambda _: self.begin_catch_up(),
            ReadChanges: self._read,
            ApplyChanges: self._apply,
            EraseOwner: self._erase_owner,
            DiscardMissed: self._discard_missed,
            SetCursor: lambda request: self._cursors.update({request.peer: request.time_ms}),
            SetIsolated: self._set_isolated,
            BeginRestore: lambda _: self.begin_restore(),
        }

    def start(self) -> None:
        """Open the log of overwrites if it is needed; may raise `InvalidArgumentError`."""
        if self._tiers is not None or self._overwrites.exists():
            self._open_overwrites()

    async def close(self) -> None:
        """Save everything and close the log of overwrites. Call it before the tiers close."""
        self._closing.set()
        self._is_sync_due.set()
        self._is_checkpoint_due.set()
        await asyncio.gather(*self._tasks)
        self._overwrites.close()

    # This node's changes

    def check_delete(self, namespace: NamespaceId) -> None:
        """Raise `UnavailableError` if the other members might never learn of a client's delete."""
        if self._is_isolated and self._unshared and not self._unshared.has_room(namespace):
            raise UnavailableError(
                "too many deletes wait for the other members of the shard",
                field=error_fields.NODE,
                limit=f"{ISOLATED_DELETES_MAX} blocks",
                hint="use another member, or try again when this one reaches most of them",
            )

    def record(
        self, kind: ChangeKind, namespace: NamespaceId, keys: Sequence[bytes], slot: int, clock: int
    ) -> None:
        """Log a delete or an overwrite, whether a client or a peer has sent it."""
        if kind is ChangeKind.OVERWRITE and not self._overwrites.is_open:
            return
        record = self._driver.engine.namespace(namespace)
        if record is None:
            return
        now_ms = self._driver.clock.now_ms()
        changes = [Tombstone(key, slot, clock, now_ms) for key in keys]
        self._logs[kind].append(record, *changes)
        if kind is ChangeKind.OVERWRITE:
            self._is_sync_due.set()
        if kind is ChangeKind.DELETE and self._unshared is not None:
            self._unshared.add(namespace, len(keys))
        if self._filter is not None:
            for change in changes:
                self._filter.add(kind, namespace_digest(record), change)

    async def _erase_owner(self, request: EraseOwner) -> ErasedPage:
        name, tag = request.namespace, request.tag
        clock = request.clock or self._driver.engine.timestamp()
        self.record(ChangeKind.OVERWRITE, name, (key_of_tag(tag),), ERASURE_SLOT, clock)
        erased = await self.erase(name, tag, clock)
        if self._tiers is not None and not request.clock:
            await self._tiers.erase_remote(name, tag)
            if not await self._tiers.sync():
                raise UnavailableError("a drive has not recorded the erasure yet", field="cold_dir")
            await self._overwrites.sync()  # for the blocks that are not restored yet
        later = (block for block in erased.pinned if block[0] >= request.first_key)
        return erased._replace(pinned=nsmallest(limits.ERASURE_PAGE_BLOCKS + 1, later))

    async def erase(self, name: NamespaceId, tag: int, clock: int) -> ErasedPage:
        """Remove a tag's blocks up to a timestamp from the index, in steps; return the totals.

        A host passes `ANY_CLOCK`. Its position in the log keeps it from copying them again.
        """
        record = self._driver.engine.namespace(name)
        if record is None:
            return ErasedPage(0, [], None)
        event = EraseBlocks(name, tag, clock, 0, clock != ANY_CLOCK, self._unrestored_pins(record))
        blocks, pinned = 0, list[tuple[bytes, int]]()
        while True:
            page = self._driver.apply(event)
            blocks += page.blocks
            pinned += page.pinned
            if page.following is None:
                break
            event = replace(event, start=page.following)
            await asyncio.sleep(0)
        if self._driver.engine.has_owners(name):  # mirrors may have what this node has evicted
            self._invalidations.discard(name)
        return ErasedPage(blocks, pinned, None)

    def _unrestored_pins(self, record: NamespaceRecord) -> frozenset[bytes]:
        return frozenset() if self._pin_log is None else self._pin_log.unrestored_pins(record)

    def record_policy(self, before: NamespaceRecord, policy: Policy) -> dict[int, int]:
        """If a TTL was raised or removed, log which blocks had expired by then.

        Returns:
            The timestamps of those records, by their slot.
        """
        expired: dict[int, int] = {}
        if not self._has_current_view:  # the change may be an old one
            return expired
        now_ms = self._driver.clock.now_ms()
        ttls = [(TTL_SLOT, before.policy.ttl_ms, policy.ttl_ms)]
        if not before.policy.adaptive_ttl:
            ttls.append((IDLE_TTL_SLOT, before.policy.idle_ttl_ms, policy.idle_ttl_ms))
        for slot, old_ms, new_ms in ttls:
            if 0 < old_ms < now_ms and (new_ms > old_ms or not new_ms):
                clock = expired[slot] = (now_ms - old_ms) << COUNTER_BITS
                self.record(ChangeKind.OVERWRITE, before.id, (NO_KEY,), slot, clock)
        return expired

    def record_departure(self, slots: Iterable[int]) -> None:
        """Log that slots have left this shard, which does not see their further changes."""
        watermarks, clock = LogWatermarks(), self._driver.clock.now_ms() << COUNTER_BITS
        for slot in slots:
            watermarks.add(ALL_NAMESPACES, slot, clock)
        if self._overwrites.is_open:
            self._forget_overwrites(watermarks)

    def log(self, kind: ChangeKind) -> TombstoneLog:
        """Return a log for another node to read. That of overwrites is written from then on."""
        if kind is ChangeKind.OVERWRITE and not self._overwrites.is_open:
            self._open_overwrites()
        return self._logs[kind]

    async def _read(self, request: ReadChanges) -> ChangePage:
        return await self.log(request.kind).read(request.since_ms, request.position)

    def _open_overwrites(self) -> None:
        self._overwrites.open(self._driver.clock.now_ms(), restores=False)
        self._tasks.append(asyncio.create_task(self._sync_overwrites(), name="overwrite log"))

    def _forget_overwrites(self, watermarks: LogWatermarks) -> None:
        self._overwrites.forget(watermarks)
        self._is_sync_due.set()

    async def _sync_overwrites(self) -> None:
        """Sync the log `_SYNC_S` after a change, and again until that succeeds."""
        is_last = False
        while not is_last:
            if not self._overwrites.needs_sync:
                await self._is_sync_due.wait()
            self._is_sync_due.clear()
            is_last = await wait_for_event(self._closing, _SYNC_S)
            with contextlib.suppress(KvorumError):  # the next sync writes watermarks instead
                await self._overwrites.sync()

    # Missed changes

    async def begin_catch_up(self) -> dict[str, int]:
        """Handle `BeginCatchUp`."""
        self._has_current_view = True
        if self._filter is None:
            return {}
        self._cursors = await asyncio.to_thread(self._load_cursors)
        await asyncio.to_thread(self._last_use.load)
        own_ms = self._cursors.pop(_OWN, None)
        self._last_contact_ms = max(self._cursors.values(), default=own_ms)
        for kind in ChangeKind:
            await self._load_own(self._filter, kind, own_ms)
        return self._cursors

    def _load_cursors(self) -> dict[str, int]:
        try:
            if not exists(self._path):
                return {}
            # Earlier cursors only repeat some changes, whereas none cost a host all its blocks.
            body = read_checksummed(self._path, _MAGIC)
            body = body or read_checksummed(self._previous_path, _MAGIC)
            return msgspec.json.decode(body or b"", type=dict[str, int])
        except (OSError, msgspec.DecodeError) as error:
            _LOG.warning("cannot read the cursors, so all changes count as missed: %s", error)
            return {_OWN: 0}

    async def _load_own(self, missed: RestoreFilter, kind: ChangeKind, own_ms: int | None) -> None:
        since_ms, position = max((own_ms or 0) - _OWN_MARGIN_MS, 0), 0
        while True:
            records, position, _ = await self._logs[kind].read(since_ms, position)
            changes, watermarks = decode_page(records)
            for space, change in changes:
                missed.add(kind, space, change)
            if own_ms is not None:
                missed.add_watermarks(kind, watermarks.since(own_ms))
            if not position:
                return

    def _set_isolated(self, request: SetIsolated) -> None:
        self._is_isolated = request.is_isolated
        if self._unshared is None or not request.is_isolated:
            self._unshared = FairShares(ISOLATED_DELETES_MAX)

    async def _apply(self, request: ApplyChanges) -> None:
        changes, watermarks = decode_page(request.records)
        names = {namespace_digest(one): one.id for one in self._driver.engine.namespaces()}
        current_ms = 0
        if request.lag_ms is not None:
            current_ms = self._driver.clock.now_ms() + self._driver.engine.skew_ms - request.lag_ms
        for space, change in changes:
            is_new = self._filter is None or self._filter.add(request.kind, space, change)
            if is_new and space in names and change.slot == ERASURE_SLOT:
                await self._apply_erasure(names[space], change)
            elif is_new and space in names:
                # A deleted namespace or a wrong clock must not hold up the other changes.
                with contextlib.suppress(KvorumError):
                    self._apply_change(request.kind, names[space], change, current_ms)
        if request.has_missed:
            await self._drop_suspects(request.kind, watermarks.since(current_ms))
        if self._filter is None:
            return
        self._forget_overwrites(watermarks)  # for a member that returns after this one
        if self._last_contact_ms is not None and (
            missed := watermarks.since(self._last_contact_ms)
        ):
            message = "missed changes are not on record, so older blocks are discarded: slots=%d"
            _LOG.warning(message, len(missed.slots))
            self._filter.add_watermarks(request.kind, missed)

    async def _apply_erasure(self, name: NamespaceId, change: Tombstone) -> None:
        tag = tag_of_key(change.key)
        if self._filter is not None:  # only the filter can tell that the log lacks it
            self.record(ChangeKind.OVERWRITE, name, (change.key,), change.slot, change.clock)
        if self._driver.engine.erased_at(name, tag) < change.clock:
            await self.erase(name, tag, change.clock)

    async def _drop_suspects(self, kind: ChangeKind, missed: LogWatermarks) -> None:
        """Apply changes whose keys are unknown to the blocks in the index.

        `ALL_NAMESPACES` does not count: it marks the peer's own loss, or slots that have moved.
        """
        missed.namespaces.pop(ALL_NAMESPACES, None)
        if missed.namespaces:
            self._logs[kind].forget(missed)
        for record in self._driver.engine.namespaces():
            latest = missed.namespaces.get(namespace_digest(record))
            is_keyed = record.fingerprint.adapter.startswith(KEYED_ADAPTER)
            if record.deleted or not latest or (is_keyed and kind is ChangeKind.OVERWRITE):
                continue
            message = "missed changes are not on record, so older blocks are discarded: %s/%s"
            _LOG.warning(message, *record.id)
            clocks = {x: min(at, latest) for x, at in missed.slots.items() if x < limits.SLOTS}
            self._driver.apply(RestoreTombstones(record.id, (), tuple(clocks.items())))
            self._invalidations.discard(record.id)
            event = DropSuspects(record.id, tuple(clocks), tuple(clocks.values()))
            while self._driver.apply(event):  # noqa: ASYNC110  # requests are served between steps
                await asyncio.sleep(0)

    def _discard_missed(self, request: DiscardMissed) -> None:
        if self._filter is None:
            return
        clocks = {ALL_NAMESPACES: ANY_CLOCK}
        if request.watermarks is not None:
            clocks = decode_page(request.watermarks)[1].namespaces
        self._filter.discard(clocks)

    def _apply_change(
        self, kind: ChangeKind, namespace: NamespaceId, change: Tombstone, current_ms: int
    ) -> None:
        key, slot, clock, _ = change
        is_delete = kind is ChangeKind.DELETE
        # A first start reads whole logs, which would overflow the engine and block the refill.
        is_first_start = self._filter is not None and self._last_contact_ms is None
        # A peer that was away logs the deletes that this node has had. Logging them again would
        # displace later ones, and send them back to that peer.
        is_known = self._filter is None and clock >> COUNTER_BITS < current_ms
        if is_delete and not is_first_start and not is_known:
            self._driver.apply(ApplyTombstone(namespace, (key,), slot, clock))
            return
        if slot < limits.SLOTS and self._driver.apply(DropOlder(namespace, key, clock, is_delete)):
            self._invalidations.append(Block(namespace, key, slot))
            if is_delete and is_known:
                self._driver.apply(ApplyTombstone(namespace, (key,), slot, clock))
        if self._filter is not None:  # only the filter can tell that the log lacks it
            self.record(kind, namespace, (key,), slot, clock)

    # The restore

    def begin_restore(self) -> None:
        """Handle `BeginRestore`."""
        if self._tiers is not None:
            self._tiers.begin_restore(self._offer)
            self._tasks.append(asyncio.create_task(self._checkpoints(self._tiers), name="cursors"))

    def _offer(self, rows: ColdRows) -> list[bool]:
        """Restore the blocks that are current; return which ones the engine has accepted."""
        record, missed = self._driver.engine.namespace(rows.namespace), self._filter
        if missed is None or record is None or record.deleted or record.policy.tier != EVENTUAL:
            return [False] * len(rows.keys)
        now_ms = self._driver.clock.now_ms()
        self._progress.on_found(record, rows)
        used_ms = self._last_use.used_ms(rows, now_ms)
        deleted = missed.deleted(record, rows)
        mask = missed.are_unchanged(record, rows)
        mask &= missed.are_unexpired(record, rows, used_ms, now_ms)
        if erased := missed.erased(record, rows):
            pinned = self._unrestored_pins(record)
            mask[[at for at in erased if rows.keys[at] not in pinned]] = False
        accepted = self._restore(rows, mask.tolist())
        for key, clock in deleted.items():  # newer files come first, and may have descendants
            self._driver.apply(DropOlder(record.id, key, clock, is_delete=True))
        if record.policy.idle_ttl_ms:
            times_ms = dict(compress(zip(rows.keys, used_ms, strict=True), accepted))
            self._driver.apply(SetLastUse(record.id, times_ms))
        return accepted

    def _restore(self, rows: ColdRows, wanted: Sequence[bool]) -> list[bool]:
        selected = rows if all(wanted) else rows.selected(wanted)
        answers = iter(self._driver.apply(RestoreColdBatch(selected)))
        return [is_wanted and next(answers) for is_wanted in wanted]

    def checkpoint_soon(self) -> None:
        """Save the cursors without waiting for the next interval."""
        self._is_checkpoint_due.set()

    async def _checkpoints(self, tiers: Tiers) -> None:
        is_last = is_failing = False
        while not is_last:
            interval_s = _CHECKPOINT_S if self._filter is None else _SYNC_S
            await wait_for_event(self._closing, _CHECKPOINT_PAUSE_S)
            await periodic.wait(self._is_checkpoint_due, interval_s)
            is_last = self._closing.is_set()
            if tiers.is_restoring:
                continue
            self._filter = None
            try:
                await self._checkpoint(tiers, is_last=is_last)
                is_failing = False
            except (KvorumError, OSError) as error:
                if not is_failing:
                    _LOG.warning("cannot save the cursors: %s", error)
                is_failing = True

    async def _checkpoint(self, tiers: Tiers, *, is_last: bool) -> None:
        now_ms = self._driver.clock.now_ms()
        if is_last or now_ms >= self._last_use_due_ms:
            self._last_use_due_ms = now_ms + _LAST_USE_MS
            save = partial(self._last_use.save, *self._driver.apply(ListLastUse()))
            await asyncio.to_thread(self._ballast.with_room, save, can_wait=True)
        body = msgspec.json.encode({**self._progress.cursors(self._cursors), _OWN: now_ms})
        if not await tiers.sync():
            raise UnavailableError("a drive has not recorded its deletes yet", field="cold_dir")
        await self._progress.sync()
        await asyncio.to_thread(self._save_cursors, body)

    def _save_cursors(self, body: bytes) -> None:
        with contextlib.suppress(OSError):  # there are none yet, or the file system has no links
            self._previous_path.unlink(missing_ok=True)
            self._previous_path.hardlink_to(self._path)
        self._ballast.with_room(partial(write_checksummed, self._path, _MAGIC, body))
