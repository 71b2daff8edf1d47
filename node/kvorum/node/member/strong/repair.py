"""Fetches the payloads that this zone lacks, and records in the log which zones hold them.

A commit waits for two zones. The others fetch the payload shortly after they apply the commit, or
when a periodic scan finds it missing. A corrupt copy is fetched again, and the zone is recorded as
having lost it if that fails. `Scrubber` finds corruption before the loss of another zone makes it
permanent.

Migrated entries arrive through the log without payloads. `MigrationFetcher` copies those from the
source shard; until then, reads are served from there.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import aclosing
from dataclasses import replace
from typing import Final, NoReturn, TypeAlias

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.shard import slot_export
from kvorum.consensus.machines.shard.commands import ConfirmItem, encode_confirm
from kvorum.consensus.machines.shard.manifests import PARTS, Manifest, manifest_of, split_key
from kvorum.consensus.machines.shard.slot_export import BLOCK, NAMED
from kvorum.core import limits
from kvorum.core.errors import ArenaFullError, ChecksumError, KvorumError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.member.strong.context import StrongContext, named_records, payload_ids
from kvorum.node.member.strong.get import PayloadReader
from kvorum.node.member.strong.named_values import as_manifest, named_payload
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.store.payload_store import CHUNK_BYTES
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event

QUEUED_MAX: Final = 65_536
"""Maximum queued repairs. The periodic scan finds any that are dropped."""

EntryKey: TypeAlias = tuple[int, bytes]
"""An entry's kind, `BLOCK` or `NAMED`, and its key in the shard's state machine."""

_LOG: Final = logging.getLogger(__name__)

WAIT_S: Final = 0.6
"""How long confirmations are batched, since each command costs every replica an fsync.

A zone that is still unconfirmed after `DELAY_S` confirms itself.
"""
CONFIRMATIONS_MAX: Final = 16_384
"""Maximum pending confirmations; further ones are dropped."""
_SUBMIT_S: Final = 10.0

DELAY_S: Final = 1.0
"""Delay after a commit, during which its coordinator may still deliver the payload."""
ROUND_S: Final = 30.0
"""Pause between scans of all manifests."""
STEP_S: Final = 0.02
"""Pause between the partitions of a scan."""
FETCH_S: Final = 60.0
_POLL_S: Final = 0.25
_CHANGES: Final = 1_024

FETCH_CONCURRENCY: Final = 8
"""Entries fetched concurrently during a migration."""
STEP_ENTRIES: Final = 4_096
"""Entries scanned between yields to the event loop."""
_PROBE_S: Final = 5.0
_PACE_S: Final = 0.25
"""The longest wait of a migration before it reads its rate limit again."""

SCRUB_INTERVAL_S: Final = 1_800.0
"""Delay before the first scrub and between scrubs."""


class RepairQueue:
    """Entries to repair and the monotonic time at which each is due."""

    def __init__(self) -> None:
        self._times: dict[EntryKey, float] = {}

    def add(self, entry: EntryKey) -> None:
        """Queue an entry as due now, unless it is already scheduled."""
        self._set(entry, self._times.get(entry, 0.0))

    def put(self, entry: EntryKey, due: float | None) -> None:
        """Reschedule an entry, or remove it if `due` is None."""
        self._times.pop(entry, None)
        if due is not None:
            self._set(entry, due)

    def _set(self, entry: EntryKey, due: float) -> None:
        if entry in self._times or len(self._times) < QUEUED_MAX:
            self._times[entry] = due

    def due(self, now: float) -> list[EntryKey]:
        """Return the due entries. They stay queued until `put` removes them."""
        return [entry for entry, due in self._times.items() if due <= now]

    def __len__(self) -> int:
        return len(self._times)


class ZoneConfirmer:
    """Records in the log, in batches, which zones have gained or lost payloads.

    Confirmations affect only the under-replication count and the order in which readers try zones.
    A failed one is dropped, and the next scan repeats it.
    """

    def __init__(self, context: StrongContext) -> None:
        self._context = context
        self._waiting: dict[tuple[int, bytes, int], ConfirmItem] = {}
        self._wake = asyncio.Event()

    def add(self, items: Iterable[ConfirmItem]) -> None:
        """Queue confirmations, merging those for the same version."""
        for item in items:
            key = (item.namespace, item.key, item.version)
            known = self._waiting.get(key)
            if known is None and len(self._waiting) >= CONFIRMATIONS_MAX:
                continue
            if known is not None:
                gained = (known.gained & ~item.lost) | item.gained
                lost = (known.lost & ~item.gained) | item.lost
                item = item._replace(gained=gained, lost=lost)  # noqa: PLW2901
            self._waiting[key] = item
            self._wake.set()

    async def run(self) -> NoReturn:
        """Submit confirmations until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            await asyncio.sleep(WAIT_S)
            while self._waiting:
                await self._flush()

    async def _flush(self) -> None:
        batch = list(self._waiting)[: limits.BATCH_ITEMS_MAX]
        items = [self._waiting.pop(key) for key in batch]
        try:
            await self._context.group.submit(Kind.CONFIRM, encode_confirm(items), _SUBMIT_S)
        except KvorumError as error:
            _LOG.info("zone confirmation failed: blocks=%d: %s", len(items), error)


class PayloadRepair:
    """Follows the log and scans the manifests for payloads that this zone lacks."""

    def __init__(
        self, context: StrongContext, reader: PayloadReader, confirmer: ZoneConfirmer
    ) -> None:
        self.fetched = 0
        self._context = context
        self._machine = context.group.machine
        self._reader = reader
        self._confirmer = confirmer
        self._revision = self._machine.revision
        self._queue = RepairQueue()
        self._wake = asyncio.Event()
        self._rounds = 0

    async def catch_up(self) -> None:
        """Return once every payload that is missing now was fetched, or could not be."""
        while True:
            fetched = self.fetched
            missing = await self._scan()
            if not missing:
                return
            await asyncio.sleep(DELAY_S)  # some may have been scheduled for later
            rounds = self._rounds + 2  # the current round may have begun before the scan
            while self._rounds < rounds:  # a round is not awaitable
                self._wake.set()
                await asyncio.sleep(_POLL_S)
            if missing < QUEUED_MAX or self.fetched == fetched:
                return

    async def run(self) -> NoReturn:
        """Repair until cancelled."""
        unsubscribe = self._context.group.subscribe(lambda _: self._wake.set())
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._scan_loop(), name="strong repair scan")
                await self._repair_loop()
        finally:
            unsubscribe()

    async def _repair_loop(self) -> NoReturn:
        """Run a round per `_POLL_S` while entries are applied or repairs are queued."""
        while True:
            self._wake.clear()
            self._poll_changes()
            await self._repair_due()
            self._rounds += 1
            if not self._queue:
                await self._wake.wait()
            await periodic.tick(_POLL_S)

    # Finding missing payloads

    async def _scan_loop(self) -> NoReturn:
        while True:
            self._context.needs_scan.clear()
            await self._scan()
            await wait_for_event(self._context.needs_scan, ROUND_S)

    async def _scan(self) -> int:
        """Queue every entry that needs repair, and return their number."""
        count = 0
        for part in range(PARTS if len(self._machine.manifests) else 0):
            for key, manifest in list(self._machine.manifests.items(part)):
                if self._needs_repair(manifest):
                    self._add((BLOCK, key))
                    count += 1
            await asyncio.sleep(STEP_S if len(self._machine.manifests) > PARTS else 0)
        for key, record in named_records(self._machine):
            if self._named_needs_repair(record):
                self._add((NAMED, key))
                count += 1
        return count

    def _add(self, entry: EntryKey) -> None:
        self._queue.add(entry)
        self._wake.set()

    def _poll_changes(self) -> None:
        """Queue repairs for the changes applied since the last call."""
        # The machine's revision can go back when a snapshot replaces its state.
        self._revision = min(self._revision, self._machine.revision)
        while True:
            changes = self._machine.feed.since(self._revision, _CHANGES)
            if changes is None:
                self._revision = self._machine.revision
                self._context.needs_scan.set()
                return
            if not changes:
                return
            for change in changes:
                self._on_change(change)
            self._revision = changes[-1].revision

    def _on_change(self, change: Change) -> None:
        if change.kind == BLOCK:
            needs_repair = self._needs_repair(manifest_of(change.value))
        else:
            needs_repair = bool(change.value) and self._named_needs_repair(change.value)
        # A newer version restarts the delay: its payload is still being delivered too.
        due = time.monotonic() + DELAY_S if needs_repair else None
        self._queue.put((change.kind, change.name), due)

    def _needs_repair(self, manifest: Manifest) -> bool:
        if manifest.deleted or not self._owns(manifest):
            return False
        return not manifest.zones & self._context.own_bit or bool(self.missing(manifest))

    def _owns(self, manifest: Manifest) -> bool:
        """Whether this shard owns the slot. Incoming slots are fetched at the migration's rate."""
        return self._machine.ownership.owns(manifest.slot)

    def missing(self, manifest: Manifest) -> list[PayloadId]:
        """Return the parts of a manifest that are not stored locally."""
        store = self._context.store
        return [each for each in payload_ids(manifest) if store.find(each) is None]

    def _named_needs_repair(self, record: bytes) -> bool:
        found = named_payload(NAMED, record)
        return found is not None and self._owns(found) and bool(self.missing(found))

    # Fetching them

    async def _repair_due(self) -> None:
        for kind, key in self._queue.due(time.monotonic()):
            self._queue.put((kind, key), None)
            try:
                await self.repair(kind, key)
            except ArenaFullError as error:
                _LOG.warning("payload repair stopped, the store is full: %s", error)
                return
            except KvorumError as error:
                _LOG.info("payload repair failed: %s", error)

    async def repair(self, kind: int, key: bytes) -> None:
        """Fetch the missing payloads of a block or named value.

        Raises:
            ArenaFullError: the store is full.
            KvorumError: no zone could provide a payload.
        """
        await (self._repair_block(key) if kind == BLOCK else self._repair_named(key))

    async def _repair_block(self, key: bytes) -> None:
        manifest = self._machine.manifests.find(key)
        if manifest is None:
            return
        namespace, block = split_key(key)
        own = self._context.own_bit
        for payload_id in self.missing(manifest):
            try:
                await self._fetch_payload(manifest, payload_id)
            except ArenaFullError:
                raise
            except KvorumError:
                if manifest.zones & own:
                    lost = ConfirmItem(namespace, block, manifest.version, 0, own)
                    self._confirmer.add([lost])
                raise
        if not manifest.zones & own:
            self._confirmer.add([ConfirmItem(namespace, block, manifest.version, own)])

    async def _repair_named(self, key: bytes) -> None:
        namespace, name = split_key(key)
        value = self._machine.value(namespace, name.decode())
        reference = None if value is None else value.reference
        if value is None or reference is None:
            return
        manifest = as_manifest(value, reference)
        for payload_id in self.missing(manifest):
            await self._fetch_payload(manifest, payload_id)

    async def _fetch_payload(self, manifest: Manifest, payload_id: PayloadId) -> None:
        """Fetch one payload into the local store."""
        is_large = manifest.size_bytes > CHUNK_BYTES * manifest.parts
        if is_large and await self._pull(manifest, payload_id):
            self.fetched += 1
            return
        store, incoming = self._context.store, None
        end = time.monotonic() + FETCH_S
        payload: Payload | None = None
        try:
            async for piece in self._reader.read(manifest, payload_id.part, end):
                if isinstance(piece, Payload):
                    payload = _with_local_deadline(piece, self._context.group.now_ms)
                    incoming = store.begin(payload)
                elif incoming is not None:
                    await store.write(incoming, piece)
            if incoming is not None and payload is not None:
                await store.finish(incoming, payload.digest)
                self.fetched += 1
        finally:
            if incoming is not None:
                store.abort(incoming)

    async def _pull(self, manifest: Manifest, payload_id: PayloadId) -> bool:
        """Have the data process copy a payload; False to fall back to streaming it."""
        for peer in self._reader.peers_for(manifest):
            try:
                payload, location = await peer.locate(payload_id)
                await self._reader.check_manifest(payload, manifest, payload_id.part)
            except KvorumError:
                continue
            payload = _with_local_deadline(payload, self._context.group.now_ms)
            (error,) = await peer.pull(self._context.store, [payload], [location], hashed=True)
            self._reader.remote_bytes += 0 if error else payload.size_bytes
            return error is None
        return False


def _with_local_deadline(payload: Payload, now_ms: int) -> Payload:
    """Cap a fetched payload's deadline at the current log time.

    It is already committed, and its original deadline may be in another shard's log time.
    """
    return replace(payload, deadline_ms=max(min(payload.deadline_ms, now_ms), 1))


class MigrationFetcher:
    """Fetches the payloads of migrated slots at the migration's rate limit."""

    def __init__(self, context: StrongContext, repair: PayloadRepair) -> None:
        self._context = context
        self._repair = repair

    async def fetch(
        self,
        slots: Collection[int],
        rate: Callable[[], int],
        end: float,
        on_fetched: Callable[[int], object] = lambda _: None,
    ) -> int:
        """Fetch the missing payloads of `slots` until the monotonic deadline `end`.

        `rate` returns the current limit in bytes per second, and `on_fetched` receives the bytes
        of each batch.

        Returns:
            The number of entries that still lack a payload, excluding those lost everywhere.
        """
        machine, bits = self._context.group.machine, slot_export.encode_slot_set(slots)
        limiter, left, scanned = RateLimiter(rate()), 0, 0
        for number in range(slot_export.SECTIONS):
            kind, rows = slot_export.read_section(machine, number, bits)
            found = ((key, named_payload(kind, record)) for key, record in rows)
            lacking = [(key, one) for key, one in found if one and self._repair.missing(one)]
            for start in range(0, len(lacking), FETCH_CONCURRENCY):
                batch, begun = lacking[start : start + FETCH_CONCURRENCY], time.monotonic()
                if begun >= end:
                    left += len(batch)
                    continue
                done = await asyncio.gather(*(self._fetch(kind, *one, end) for one in batch))
                left += done.count(False)
                size_bytes = sum(one.size_bytes for _, one in batch)
                on_fetched(size_bytes)
                await _pace(limiter, rate, size_bytes, begun, end)
            scanned += slot_export.section_size(machine, number)
            if scanned >= STEP_ENTRIES:
                scanned = 0
                await asyncio.sleep(0)
        return left

    async def _fetch(self, kind: int, key: bytes, named: Manifest, end: float) -> bool:
        """Fetch one entry's missing payloads; return False if a retry may succeed."""
        try:
            async with asyncio.timeout(max(end - time.monotonic(), 0.001)):
                await self._repair.repair(kind, key)
        except ChecksumError:
            if not await self._is_lost(named):
                return False
            _LOG.warning("payload lost in all zones: write=%s", named.write_id.hex())
        except (KvorumError, TimeoutError) as error:
            _LOG.info("payload fetch failed, will retry: write=%s: %s", named.write_id.hex(), error)
            return False
        return True

    async def _is_lost(self, named: Manifest) -> bool:
        """Whether every member of both shards reports that it lacks the payload."""
        peers = (*self._context.peers, *self._context.source_peers(named.slot))
        missing = self._repair.missing(named)
        lacking_by_peer = [await _lacks(peer, missing[0]) for peer in peers if missing]
        return bool(lacking_by_peer) and all(lacking_by_peer)


async def _pace(
    limiter: RateLimiter, rate: Callable[[], int], size_bytes: int, begun: float, end: float
) -> None:
    """Wait until a batch is within the rate limit, in steps, because the limit may change."""
    while size_bytes and time.monotonic() < end:
        limiter.bytes_per_s = rate()
        step_bytes = min(size_bytes, math.ceil(limiter.bytes_per_s * _PACE_S))
        size_bytes -= step_bytes
        due = begun + limiter.reserve(step_bytes, begun)
        await asyncio.sleep(max(min(due, end) - time.monotonic(), 0))


async def _lacks(peer: PeerClient, payload_id: PayloadId) -> bool:
    """Whether a member definitely has no intact copy of a payload."""
    try:
        async with aclosing(peer.fetch(payload_id, _PROBE_S)) as pieces:
            async for _ in pieces:
                pass
    except ChecksumError:
        return True
    except KvorumError:
        return False
    return False


class Scrubber:
    """Periodically verifies all local payloads, and removes the corrupt ones."""

    def __init__(self, context: StrongContext, bytes_per_s: int) -> None:
        self._context = context
        self._store = context.store
        self._limiter = RateLimiter(bytes_per_s)

    async def run(self) -> NoReturn:
        """Go on until cancelled."""
        while True:
            await asyncio.sleep(SCRUB_INTERVAL_S)
            try:
                corrupt = await self.pass_once()
            except KvorumError as error:
                _LOG.info("payload scrub failed: %s", error)
                continue
            if corrupt:
                _LOG.warning("scrub found corrupt payloads: count=%d", corrupt)

    async def pass_once(self) -> int:
        """Verify every payload and return the number of corrupt ones."""
        corrupt = 0
        for payload_id in self._store.index.ids():
            if self._store.find(payload_id) is None:
                continue  # removed during the scan
            try:
                async for piece in self._store.read_chunks(payload_id):
                    await asyncio.sleep(self._limiter.reserve(len(piece), time.monotonic()))
            except ChecksumError:
                if await self._context.remove_corrupt(payload_id):
                    corrupt += 1
        return corrupt
