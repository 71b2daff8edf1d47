"""Repair: fetches the payloads that this zone should hold and does not, and says so in the log.

Whoever commits a block waits for two zones. What the others missed they fetch from those: soon
after they hear of the commit, or when a round over all manifests comes to it. A copy that turned
out to be damaged is fetched anew; if nobody has another one, the log is told that it is lost.

Agenda: which blocks and named values are to be looked at, and when.

Confirmer: tells the shard's log which zones have fetched, or lost, payloads; many at once.

Nothing depends on a confirmation but the count of blocks that too few zones hold, and where readers
look first: one that fails is forgotten, and made again by whoever looks at the block next.

Arrivals: fetches the payloads of slots that come from another shard, where they were.

The entries come through the log, and nobody here has their payloads at first. Until it has one, a
member hands out what it gets from the slot's former owner.

Scrubber: reads payloads that nobody asks for, slowly, and has damaged ones fetched again.

What one zone has lost without knowing, the loss of another would make final.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import aclosing
from dataclasses import replace
from typing import Final, NoReturn, TypeAlias

from kvorum.consensus.machines import Kind
from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.shard import slot_export
from kvorum.consensus.machines.shard.commands import ConfirmItem, encode_confirm
from kvorum.consensus.machines.shard.manifests import PARTS, Manifest, manifest_of, split_key
from kvorum.consensus.machines.shard.slot_export import BLOCK, NAMED
from kvorum.core import limits
from kvorum.core.errors import ArenaFullError, ChecksumError, KvorumError
from kvorum.node.strong.context import StrongContext, named_records, payload_ids
from kvorum.node.strong.get import PayloadReader
from kvorum.node.strong.named_values import as_manifest, named_payload
from kvorum.node.strong.payload import Payload, PayloadId
from kvorum.node.strong.peer_client import PeerClient
from kvorum.node.strong.store.payload_store import IncomingPayload, PayloadStore

QUEUED_MAX: Final = 65_536
"""What waits at most; rounds find what is beyond."""

Subject: TypeAlias = tuple[int, bytes]
"""What kind of thing it is, and its key in the shard's machine."""

_LOG: Final = logging.getLogger(__name__)

WAIT_S: Final = 0.6
"""Seconds for which confirmations are collected: every command costs each replica a sync of its
disk. A zone that has not been confirmed after `repair.DELAY_S` does so itself."""
CONFIRMATIONS_MAX: Final = 16_384
"""Confirmations that wait; those beyond are forgotten."""
_SUBMIT_S: Final = 10.0

DELAY_S: Final = 1.0
"""Seconds after a commit in which its coordinator may still bring the payload."""
ROUND_S: Final = 30.0
"""Seconds from the end of one round over all manifests to the next."""
STEP_S: Final = 0.02
"""Seconds between two parts of a round."""
FETCH_S: Final = 60.0
"""Seconds that one fetch may take."""
_POLL_S: Final = 0.25
_CHANGES: Final = 1_024

TOGETHER: Final = 8
"""Entries whose payloads are fetched at one time."""
STEP_ENTRIES: Final = 4_096
"""Entries of all slots that are looked at in one go."""
_ASK_S: Final = 5.0

REST_S: Final = 1_800.0
"""Seconds from the start, and from the end of a pass, until the next one begins."""


class RepairQueue:
    """See the module. Times are seconds of any clock that does not go back."""

    def __init__(self) -> None:
        self._times: dict[Subject, float] = {}

    def add(self, subject: Subject) -> None:
        """Have something looked at now, unless it waits for its time."""
        self._set(subject, self._times.get(subject, 0.0))

    def put(self, subject: Subject, due: float | None) -> None:
        """Have something looked at when it is due, whatever was said before; None for never."""
        self._times.pop(subject, None)
        if due is not None:
            self._set(subject, due)

    def _set(self, subject: Subject, due: float) -> None:
        if subject in self._times or len(self._times) < QUEUED_MAX:
            self._times[subject] = due

    def due(self, now: float) -> list[Subject]:
        """Return what is to be looked at by now; it stays until `put` says otherwise."""
        return [subject for subject, due in self._times.items() if due <= now]


class ZoneConfirmer:
    """See the module.

    Args:
        ground: what the tier stands on.
    """

    def __init__(self, ground: StrongContext) -> None:
        self._ground = ground
        self._waiting: dict[tuple[int, bytes, int], ConfirmItem] = {}
        self._wake = asyncio.Event()

    def add(self, items: Iterable[ConfirmItem]) -> None:
        """Have zones confirmed soon; what is known of the same version is put together."""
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
        """Confirm until cancelled."""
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
            await self._ground.group.submit(Kind.CONFIRM, encode_confirm(items), _SUBMIT_S)
        except KvorumError as error:
            _LOG.info("%d blocks were not confirmed: %s", len(items), error)


class PayloadRepair:
    """See the module.

    Attributes:
        fetched: payloads that were fetched.

    Args:
        ground: what the tier stands on.
        source: reads payloads of other zones.
        confirmer: tells the log.
    """

    def __init__(
        self, ground: StrongContext, source: PayloadReader, confirmer: ZoneConfirmer
    ) -> None:
        self.fetched = 0
        self._ground = ground
        self._machine = ground.group.machine
        self._source = source
        self._confirmer = confirmer
        self._revision = self._machine.revision
        self._agenda = RepairQueue()
        self._again = asyncio.Event()

    def soon(self) -> None:
        """Look at all manifests again now: a payload of this zone is gone."""
        self._again.set()

    async def run(self) -> NoReturn:
        """Repair until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._rounds(), name="strong rounds")
            while True:
                self._hear()
                await self._work()
                await asyncio.sleep(_POLL_S)

    # ------------------------------------------------------------ what is to be looked at

    async def _rounds(self) -> NoReturn:
        while True:
            self._again.clear()
            for part in range(PARTS):
                for key, manifest in list(self._machine.manifests.items(part)):
                    if self._is_wanting(manifest):
                        self._agenda.add((BLOCK, key))
                await asyncio.sleep(STEP_S if len(self._machine.manifests) > PARTS else 0)
            for key, record in named_records(self._machine):
                if self._wants_named(record):
                    self._agenda.add((NAMED, key))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ROUND_S):
                    await self._again.wait()

    def _hear(self) -> None:
        """Note what the log has brought since."""
        # It is greater where another state was put in the place of this one.
        self._revision = min(self._revision, self._machine.revision)
        while True:
            changes = self._machine.feed.since(self._revision, _CHANGES)
            if changes is None:
                self._revision = self._machine.revision
                self._again.set()
                return
            if not changes:
                return
            for change in changes:
                self._take(change)
            self._revision = changes[-1].revision

    def _take(self, change: Change) -> None:
        if change.kind == BLOCK:
            is_wanting = self._is_wanting(manifest_of(change.value))
        else:
            is_wanting = bool(change.value) and self._wants_named(change.value)
        # A later version is given as long as the one before it: its payload is on its way, too.
        due = time.monotonic() + DELAY_S if is_wanting else None
        self._agenda.put((change.kind, change.name), due)

    def _is_wanting(self, manifest: Manifest) -> bool:
        if manifest.deleted or not self._is_settled(manifest):
            return False
        return not manifest.zones & self._ground.own_bit or bool(self.missing(manifest))

    def _is_settled(self, manifest: Manifest) -> bool:
        """Whether a slot doesn't move: payloads that come are fetched at the pace of their move."""
        return self._machine.ownership.owns(manifest.slot)

    def missing(self, manifest: Manifest) -> list[PayloadId]:
        """Return which parts of a payload are not here."""
        store = self._ground.store
        return [each for each in payload_ids(manifest) if store.find(each) is None]

    def _wants_named(self, record: bytes) -> bool:
        found = named_payload(NAMED, record)
        return found is not None and self._is_settled(found) and bool(self.missing(found))

    # ------------------------------------------------------------ what is done about it

    async def _work(self) -> None:
        for kind, key in self._agenda.due(time.monotonic()):
            self._agenda.put((kind, key), None)
            try:
                await self.mend(kind, key)
            except ArenaFullError as error:
                _LOG.warning("this zone has no room for what it should hold: %s", error)
                return
            except KvorumError as error:
                _LOG.info("a payload is still missing: %s", error)

    async def mend(self, kind: int, key: bytes) -> None:
        """Fetch what this zone lacks of the block, or the named value, under a key.

        Raises:
            ArenaFullError: there is no room.
            KvorumError: no zone could hand it out.
        """
        await (self._mend_block(key) if kind == BLOCK else self._mend_named(key))

    async def _mend_block(self, key: bytes) -> None:
        manifest = self._machine.manifests.find(key)
        if manifest is None:
            return
        namespace, block = split_key(key)
        own = self._ground.own_bit
        for payload_id in self.missing(manifest):
            try:
                await self._bring(manifest, payload_id)
            except ArenaFullError:
                raise
            except KvorumError:
                if manifest.zones & own:
                    lost = ConfirmItem(namespace, block, manifest.version, 0, own)
                    self._confirmer.add([lost])
                raise
        if not manifest.zones & own:
            self._confirmer.add([ConfirmItem(namespace, block, manifest.version, own)])

    async def _mend_named(self, key: bytes) -> None:
        namespace, name = split_key(key)
        value = self._machine.value(namespace, name.decode())
        reference = None if value is None else value.reference
        if value is None or reference is None:
            return
        manifest = as_manifest(value, reference)
        for payload_id in self.missing(manifest):
            await self._bring(manifest, payload_id)

    async def _bring(self, manifest: Manifest, payload_id: PayloadId) -> None:
        """Fetch one payload into the store.

        Raises:
            ArenaFullError: there is no room.
            KvorumError: no zone could hand it out.
        """
        store, incoming = self._ground.store, None
        end = time.monotonic() + FETCH_S
        payload: Payload | None = None
        try:
            async for piece in self._source.read(manifest, payload_id.part, end):
                if isinstance(piece, Payload):
                    payload = _arrived(piece, self._ground.group.now_ms)
                    incoming = store.begin(payload)
                elif incoming is not None:
                    await store.write(incoming, piece)
            if incoming is not None and payload is not None:
                await self._keep(incoming, payload)
        finally:
            if incoming is not None:
                store.abort(incoming)

    async def _keep(self, incoming: IncomingPayload, payload: Payload) -> None:
        await self._ground.store.finish(incoming, payload.digest)
        self.fetched += 1


def _arrived(payload: Payload, now_ms: int) -> Payload:
    """Return a payload as it is kept here: no commit is still to come that names it.

    Its deadline may be by the clock of another shard's log, too.
    """
    return replace(payload, deadline_ms=max(min(payload.deadline_ms, now_ms), 1))


class MigrationFetcher:
    """See the module.

    Args:
        ground: what the tier stands on.
        repair: fetches what this zone lacks of an entry.
    """

    def __init__(self, ground: StrongContext, repair: PayloadRepair) -> None:
        self._ground = ground
        self._repair = repair

    async def fetch(self, slots: Collection[int], bytes_per_s: int, end: float) -> int:
        """Fetch what this member lacks of some slots.

        Args:
            slots: which.
            bytes_per_s: how fast, above 0.
            end: when to stop, in seconds of the monotonic clock.

        Returns:
            Entries that still lack a payload that somebody has.
        """
        machine, bits = self._ground.group.machine, slot_export.encode_slot_set(slots)
        left = looked = 0
        for number in range(slot_export.SECTIONS):
            kind, rows = slot_export.read_section(machine, number, bits)
            found = ((key, named_payload(kind, record)) for key, record in rows)
            lacking = [(key, one) for key, one in found if one and self._repair.missing(one)]
            for start in range(0, len(lacking), TOGETHER):
                batch, begun = lacking[start : start + TOGETHER], time.monotonic()
                if begun >= end:
                    left += len(batch)
                    continue
                done = await asyncio.gather(*(self._fetch(kind, *one, end) for one in batch))
                left += done.count(False)
                due = begun + sum(one.size_bytes for _, one in batch) / bytes_per_s
                await asyncio.sleep(max(min(due, end) - time.monotonic(), 0))
            looked += slot_export.section_size(machine, number)
            if looked >= STEP_ENTRIES:
                looked = 0
                await asyncio.sleep(0)
        return left

    async def _fetch(self, kind: int, key: bytes, named: Manifest, end: float) -> bool:
        """Fetch what is missing of one entry; return False if it may come later."""
        try:
            async with asyncio.timeout(max(end - time.monotonic(), 0.001)):
                await self._repair.mend(kind, key)
        except ChecksumError:
            if not await self._is_lost(named):
                return False
            _LOG.warning("nobody has a payload any more: write=%s", named.write_id.hex())
        except (KvorumError, TimeoutError) as error:
            _LOG.info("a payload comes later: write=%s: %s", named.write_id.hex(), error)
            return False
        return True

    async def _is_lost(self, named: Manifest) -> bool:
        """Whether all members of both shards say that they have not got a payload."""
        peers = (*self._ground.peers, *self._ground.former(named.slot))
        missing = self._repair.missing(named)
        answers = [await _lacks(peer, missing[0]) for peer in peers if missing]
        return bool(answers) and all(answers)


async def _lacks(peer: PeerClient, payload_id: PayloadId) -> bool:
    """Whether a member is sure not to have a payload."""
    try:
        async with aclosing(peer.fetch(payload_id, _ASK_S)) as pieces:
            async for _ in pieces:
                pass
    except ChecksumError:
        return True
    except KvorumError:
        return False
    return False


class Scrubber:
    """Goes over all payloads of this zone.

    Args:
        store: has them.
        lost: is told of each that is gone.
        bytes_per_s: what it reads in a second.
    """

    def __init__(
        self, store: PayloadStore, lost: Callable[[PayloadId], None], bytes_per_s: int
    ) -> None:
        self._store = store
        self._lost = lost
        self._bytes_per_s = bytes_per_s

    async def run(self) -> NoReturn:
        """Go on until cancelled."""
        while True:
            await asyncio.sleep(REST_S)
            try:
                wrong = await self.pass_once()
            except KvorumError as error:
                _LOG.info("payloads cannot be read now: %s", error)
                continue
            if wrong:
                _LOG.warning("scrubbing found damaged payloads: count=%d", wrong)

    async def pass_once(self) -> int:
        """Read every payload; return how many were damaged.

        Raises:
            PayloadDiskError: the disk failed.
        """
        wrong = 0
        for payload_id in self._store.places.ids():
            if self._store.find(payload_id) is None:
                continue  # it went meanwhile
            try:
                async for piece in self._store.pieces(payload_id):
                    await asyncio.sleep(len(piece) / self._bytes_per_s)
            except ChecksumError:
                if self._store.find(payload_id) is not None:
                    await self._store.spoiled(payload_id)
                    self._lost(payload_id)
                    wrong += 1
        return wrong
