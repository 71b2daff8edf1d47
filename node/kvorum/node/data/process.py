"""Builds the components of the data process, runs them and handles its IPC requests."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import time
from array import array
from collections.abc import Awaitable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import DeadlineError, InternalError, KvorumError
from kvorum.core.status.disk_status import Unwritten
from kvorum.core.status.reuse import HOST_GROWTH_MAX
from kvorum.core.status.tenants import ARENA_WAITING
from kvorum.node.bulk.requests.calls import CallRelay
from kvorum.node.bulk.requests.strong_put import StrongPutForwarder
from kvorum.node.bulk.role import Role, shards_of
from kvorum.node.bulk.server import BulkServer, BulkServices
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.data.arena_replacement import ArenaReplacement
from kvorum.node.data.change_history import ChangeHistory, MemberProgress
from kvorum.node.data.host.engine import HostEngine, LocationLog
from kvorum.node.data.host.feed import DriveMigrationFeed, HeldChanges
from kvorum.node.data.host.outbox import HostOutbox
from kvorum.node.data.host.progress import HostChanges, HostProgress
from kvorum.node.data.invalidations import InvalidationLog
from kvorum.node.data.leased_engine import EdgeEngine
from kvorum.node.data.payload_writer import pull_payloads, receive_payloads
from kvorum.node.data.peer_reader import PeerReader
from kvorum.node.data.pin_log import PinLog
from kvorum.node.data.puller import ReplicaPuller
from kvorum.node.data.scrubber import Scrubber
from kvorum.node.data.tombstone_log import TombstoneLog
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    DropCold,
    Effect,
    Miss,
    NamespaceId,
    NamespaceRecord,
    PersistTombstone,
    ReadAhead,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete, EndReads, Pin, Snapshot, Tick
from kvorum.node.engine.events.cluster import (
    DropSlots,
    DropSuspects,
    FindSavedPins,
    GetDigest,
    Invalidate,
    ListVersions,
    NamespaceDigest,
    NamespaceVersion,
    SetPinDisk,
)
from kvorum.node.engine.events.load import SetEviction, SetSampledSlots
from kvorum.node.engine.events.tiers import Purpose
from kvorum.node.engine.index.tombstones import RestoreTombstones
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.calls import CallInput, CallOutput
from kvorum.node.ipc.change_messages import ChangeKind
from kvorum.node.ipc.data_settings import DataSettings, Endpoints
from kvorum.node.ipc.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.node.ipc.host_messages import (
    ApplyUnpins,
    ReadOwnChanges,
    ReadUnlogged,
    TakeLocations,
    WaitHeldChange,
)
from kvorum.node.ipc.messages import (
    ArenaSwitched,
    EndWrites,
    FinishCold,
    FlushCold,
    GetOneSided,
    GetStatus,
    GetTimings,
    OpenSession,
    PromoteCold,
    PullReplicas,
    PullSource,
    SetBehind,
    SetDraining,
    SetSlots,
    SetSynced,
    SetTenants,
    SetTuning,
    SyncDeletes,
    TakeSnapshots,
    WaitArenaCopied,
    WritePayloads,
)
from kvorum.node.ipc.mirror_messages import ServedAtEdge, SetLease
from kvorum.node.ipc.server import Handlers, IpcServer
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver, ReplyT, start_offloader, with_offload_counts
from kvorum.node.runtime.request_counts import DataTimings
from kvorum.node.runtime.storage.payload_paths import PAYLOAD_DIRECTORY
from kvorum.node.runtime.storage.state_ballast import keep_filled, state_ballast
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.node.tiers.cold import pin_directory
from kvorum.node.tiers.cold.demotion import Demoter
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.node.tiers.cold.ownership import Claim
from kvorum.node.tiers.cold.promotion import Promoter
from kvorum.node.tiers.counts import counts_by_name
from kvorum.node.tiers.settings import TieringSettings
from kvorum.node.tiers.tiers import ReadThroughDriver, TierHooks, Tiers, build_tiers
from kvorum.node.tiers.warm import WarmTier
from kvorum.placement.hosts.changes import Action, HostChange
from kvorum.placement.tenancy import EVENTUAL
from kvorum.system import periodic

_LOG: Final = logging.getLogger(__name__)

TICK_S: Final = 0.25
_SWITCH_TICK_S: Final = 0.002
_REPLICATION_S: Final = 0.5
"""Time within which the other zones have usually copied a new block."""

SYNC_TIMEOUT_S: Final = 2.0
"""Timeout for making a delete durable."""
_PIN_WRITE_S: Final = 300.0
"""Timeout for writing the blocks of a pin. The caller's deadline usually comes first."""
_REPLACEMENT_WAIT_S: Final = 2.0
"""How long a new tenant waits, so that a small arena takes its first store. Far below a lease."""
_Snapshots: TypeAlias = list[Snapshot | Miss]
_TOMBSTONES: Final = (ReplicateTombstone, PersistTombstone)
_LOCAL_EFFECTS: Final = (DropCold, PersistTombstone, ReadAhead)


class DataProcess:
    """The engine, bulk plane and tiers of one node.

    `fd_socket` carries staging descriptors to the control process.

    Raises:
        InvalidArgumentError: the settings are invalid.
    """

    def __init__(
        self,
        settings: DataSettings,
        arena: Arena,
        clock: Clock,
        fd_socket: socket.socket | None = None,
    ) -> None:
        self._settings = settings
        engine = _build_engine(settings)
        self._locations = LocationLog(engine) if isinstance(engine, HostEngine) else None
        kind = ReadThroughDriver if settings.cold_store else Driver
        self._driver = kind(engine, arena, clock)
        self._driver.on_effect = self._apply_effect
        self._driver.offloader = start_offloader(settings.offload)
        self._invalidations = InvalidationLog(self._driver, self._record_overwrite)
        self._ipc: IpcServer | None = None
        self._role = role_of(settings)
        self._sample_owned(settings.slots)
        self._has_peers = settings.has_peers
        self._sessions = Sessions(clock.now_ms)
        self._warm_tier = self._build_warm_tier()
        self._tiers = self._build_tiers()
        # Only on drives does a block outlast its eviction from the arena.
        self._disk_cache = self._tiers if settings.cold_dirs else None
        self._promoter = (
            Promoter(self._driver, None, TieringSettings())
            if self._tiers is None
            else self._tiers.promoter
        )
        self._refilling: asyncio.Task[None] | None = None
        self._deletes = TombstoneLog(Path(settings.state_dir))
        self._pin_log = None if self._tiers is None else self._build_pin_log(self._tiers)
        self._host_outbox = HostOutbox()
        self._host_progress = None if self._locations is None else self._build_host_progress()
        self._changes = ChangeHistory(
            self._driver,
            Path(settings.state_dir),
            self._deletes,
            self._invalidations,
            self._tiers,
            self._host_progress or MemberProgress(),
            self._pin_log,
        )
        self._held_changes = HeldChanges(self._driver)
        self._migration_feed = DriveMigrationFeed(
            self._driver, Path(settings.state_dir), self._changes
        )
        self._watermarks_restored = False
        self._tuning = Tuning()
        self._scrubber = Scrubber(self._driver, self._tiers, settings.scrub_bytes_per_s)
        if settings.is_edge or settings.is_host:  # they serve no strong tier
            fd_socket = None
        self._forwarder = (
            None if fd_socket is None else StrongPutForwarder(fd_socket, self._forward)
        )
        has_calls = settings.is_host or fd_socket is not None
        self._relay = CallRelay(fd_socket, self._forward) if has_calls else None
        self._replacement = ArenaReplacement(self._driver, arena)
        self._bulk = self._bulk_server(arena) if settings.bulk else None
        self._peers = PeerReader(lambda: None if self._bulk is None else self._bulk.tls)
        self._puller = ReplicaPuller(
            self._driver, settings.capacity_bytes, self._peers, self._invalidations.before_commit
        )

    async def serve(self, connection: socket.socket, boot: tuple[int, int]) -> None:
        """Start all components and serve until the IPC connection closes.

        `boot` is the type number and id of the `Boot` request, which is answered after startup.

        Raises:
            KvorumError: a component cannot start.
        """
        try:
            endpoints = await self._start()
            self._ipc = port = IpcServer(self._driver, self._handlers())
            loop = asyncio.get_running_loop()
            await loop.create_unix_connection(lambda: port, sock=connection)
            port.answer(*boot, endpoints)
            _LOG.debug("data process started: name=%s", self._settings.name)
            await self._work(port)
        finally:
            await self._close()

    async def _work(self, port: IpcServer) -> None:
        """Tick the engine until the IPC connection closes."""
        ticking = asyncio.ensure_future(self._tick())
        try:
            await asyncio.wait((port.closed, ticking), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ticking.cancel()
        if ticking.done() and not ticking.cancelled() and (failure := ticking.exception()):
            _LOG.critical("data process failed", exc_info=failure)
            raise failure

    async def _start(self) -> Endpoints:
        """Start the components and return the bulk plane's addresses."""
        if self._tiers is not None:
            await self._tiers.start(self._claim())
        elif not self._settings.is_edge:
            DriveList(Path(self._settings.state_dir)).clear()
        if self._pin_log is not None:
            await self._pin_log.start()
        self._update_pin_room()
        self._deletes.open(self._driver.clock.now_ms())
        if not self._settings.is_edge:
            ballast = state_ballast(Path(self._settings.state_dir))
            await asyncio.to_thread(ballast.refill)
            self._refilling = asyncio.create_task(keep_filled(ballast), name="ballast")
        self._changes.start()
        self._warm_tier.start()
        self._scrubber.start()
        if self._bulk is None:
            return Endpoints()
        reached = await self._bulk.start()
        port = int(reached.tcp_address.rpartition(":")[2] or 0)
        return Endpoints(port, reached.unix_path, reached.tls)

    async def _close(self) -> None:
        """Stop the components in reverse order."""
        if self._refilling is not None:
            self._refilling.cancel()
        self._peers.close()
        await self._replacement.close()
        if self._bulk is not None:
            await self._bulk.close()
        await self._scrubber.close()
        await self._warm_tier.close()
        if self._pin_log is not None:
            await self._pin_log.close()
        await self._changes.close()
        if self._tiers is not None:
            await self._tiers.close()
        else:
            await self._promoter.close()
        self._deletes.close()
        self._migration_feed.close()
        if self._driver.offloader is not None:
            await asyncio.to_thread(self._driver.offloader.close)

    def _handlers(self) -> Handlers:
        sessions = self._sessions
        return {
            GetStatus: self._status,
            GetTimings: lambda _: DataTimings(
                time.process_time(),
                {} if self._bulk is None else self._bulk.durations(),
                is_disk_behind=self._disk_cache is not None and self._disk_cache.is_behind,
            ),
            GetOneSided: lambda _: None if self._bulk is None else self._bulk.one_sided,
            PromoteCold: self._fetch_cold,
            FlushCold: self._flush_cold,
            FinishCold: self._finish_cold,
            GetDigest: self._digest,
            ListVersions: self._versions,
            TakeSnapshots: self._snapshots,
            PullReplicas: self._puller.pull,
            WritePayloads: self._write_payloads,
            Delete: self._delete,
            Pin: self._pin,
            FindSavedPins: self._find_saved_pins,
            OpenSession: lambda request: sessions.open(
                request.digest, request.tenant, request.expires_ms, request.zone
            ),
            SetDraining: lambda request: setattr(self._role, "draining", request.draining),
            EndWrites: lambda _: self._driver.engine.end_writes(),
            SetSynced: lambda _: setattr(self._role, "informed", True),
            SetSlots: self._set_slots,
            SetTenants: self._set_tenants,
            WaitArenaCopied: lambda _: self._replacement.wait_copied(),
            ArenaSwitched: lambda _: self._replacement.finish(),
            SetTuning: self._set_tuning,
            SetBehind: lambda request: setattr(self._role, "behind_since_ms", request.since_ms),
            ApplyNamespace: self._apply_namespace,
            SyncDeletes: lambda _: self._sync_deletes(),
            ForwardedPutResult: self._complete_forwarded,
            CallOutput: self._respond_to_call,
            Invalidate: self._invalidate,
            DropSlots: self._drop_slots,
            DropSuspects: self._drop_suspects,
            SetLease: self._set_lease,
            ServedAtEdge: self._demote,
            ReadOwnChanges: self._migration_feed.read,
            ReadUnlogged: self._host_outbox.read,
            WaitHeldChange: self._held_changes.wait,
            **self._invalidations.handlers(),
            **self._changes.handlers(),
            **self._host_handlers(),
        }

    def _host_handlers(self) -> Handlers:
        if self._locations is None or self._host_progress is None:
            return {}
        changes = HostChanges(
            self._driver, self._changes, self._host_progress, self._puller.discard
        )
        return {
            TakeLocations: self._locations.take,
            ApplyUnpins: self._migration_feed.apply_unpins,
            **changes.handlers(),
        }

    def _copied(self, slots: Iterable[int]) -> set[int]:
        """A mirror keeps no tombstones, so a running pull would store a dropped block again."""
        if self._settings.is_edge:
            return set(slots)
        return set(slots).intersection(self._driver.engine.mirrored)

    def _invalidate(self, request: Invalidate) -> None:
        changed = {(block.namespace, block.slot) for block in request.blocks}
        slots = self._copied(slot for _, slot in changed)
        self._puller.discard(slots, lambda block: (block.namespace, block.slot) in changed)
        self._driver.apply(request)

    def _drop_slots(self, request: DropSlots) -> int:
        self._puller.discard(self._copied(request.slots))
        return self._driver.apply(request)

    def _drop_suspects(self, request: DropSuspects) -> int:
        self._puller.discard(set(request.slots), lambda block: block.namespace == request.namespace)
        return self._driver.apply(request)

    def _set_lease(self, request: SetLease) -> None:
        self._driver.apply(request.for_engine(self._driver.clock.now_ms()))

    def _demote(self, request: ServedAtEdge) -> None:
        if self._disk_cache is not None:
            self._disk_cache.demote_soon(request.namespace, request.keys)

    def _set_slots(self, request: SetSlots) -> None:
        before, shard = self._role.shards, self._role.shard
        self._role.shards = after = _owners(request.slots)
        self._changes.record_departure(
            slot for slot, owner in enumerate(before) if owner == shard and after[slot] != shard
        )
        self._sample_owned(request.slots)
        self._has_peers = self._has_peers or request.has_peers

    def _sample_owned(self, runs: Iterable[tuple[int, int]]) -> None:
        owned = b"".join(bytes([shard == self._role.shard]) * count for count, shard in runs)
        self._driver.apply(SetSampledSlots(owned))

    def _set_tuning(self, request: SetTuning) -> None:
        self._tuning = tuning = request.tuning
        self._driver.apply(SetEviction(tuning.eviction))
        self._warm_tier.compacts = tuning.compact
        if self._disk_cache is not None:
            self._disk_cache.tune(tuning)

    def _set_tenants(self, request: SetTenants) -> Awaitable[None]:
        if self._bulk is not None:
            self._bulk.tenants = request.tenants
            self._bulk.check_tenants()
        return self._replacement.wait(_REPLACEMENT_WAIT_S)

    def _forward(self, message: ForwardedPut | CallInput | int) -> None:
        if self._ipc is not None:  # the bulk plane starts before the IPC server
            self._ipc.hand(message)

    def _complete_forwarded(self, message: ForwardedPutResult) -> None:
        if self._forwarder is not None:
            self._forwarder.complete(message)

    def _respond_to_call(self, output: CallOutput) -> None:
        if self._relay is not None:
            self._relay.respond(output)

    def _digest(self, request: GetDigest) -> NamespaceDigest:
        room_bytes = 0 if self._disk_cache is None else self._disk_cache.repair_room_bytes
        digest = self._driver.apply(GetDigest(request.namespace, room_bytes))
        # A restart frees the arena, but repair would fill it with what the disk has evicted.
        if self._disk_cache is not None and self._disk_cache.is_full:
            return digest._replace(has_room=False, room_bytes=0)
        return digest

    def _versions(self, request: ListVersions) -> tuple[NamespaceVersion, ...]:
        tiers = self._disk_cache
        disk_state = () if tiers is None else (tiers.is_full, tiers.repair_room_bytes > 0)
        return self._driver.apply(replace(request, disk_state=disk_state))

    async def _fetch_cold(self, request: PromoteCold) -> None:
        await self._promoter.promote(request.namespace, request.keys)

    async def _flush_cold(self, request: FlushCold) -> Unwritten:
        if self._tiers is None:
            return Unwritten()
        return await self._tiers.demoter.flush(request.timeout_s)

    async def _finish_cold(self, _: FinishCold) -> Unwritten:
        return Unwritten() if self._tiers is None else await self._tiers.finish_writes()

    def _snapshots(self, request: TakeSnapshots) -> _Snapshots | Awaitable[_Snapshots]:
        """Open snapshots, after reading the blocks that are cold or compressed."""
        found = self._driver.snapshots(request.namespace, request.keys)
        cold = [at for at, one in enumerate(found) if one is Miss.OFFLOADED]
        return self._add_cold(request, found, cold) if cold and request.promote else found

    async def _add_cold(
        self, request: TakeSnapshots, found: _Snapshots, positions: Sequence[int]
    ) -> _Snapshots:
        """Promote each block by itself, so that none displaces another before it is open."""
        purpose = Purpose.COPY if request.for_peer else Purpose.READ

        async def add(position: int) -> None:
            keys = (request.keys[position],)
            await self._promoter.promote(request.namespace, keys, purpose)
            (found[position],) = self._driver.snapshots(request.namespace, keys)

        for error in await asyncio.gather(*map(add, positions), return_exceptions=True):
            if error is not None:
                self._driver.apply(EndReads([x.grant_id for x in found if isinstance(x, Snapshot)]))
                raise error
        return found

    async def _write_payloads(self, request: WritePayloads) -> tuple[bytes, ...] | int:
        directory = Path(self._settings.state_dir, PAYLOAD_DIRECTORY)
        try:
            if isinstance(request.source, PullSource):
                return await pull_payloads(directory, request, self._peers, request.source)
            if self._forwarder is None or request.source not in self._forwarder.receivers:
                raise DeadlineError("the store has already ended", field="payload")
            receiver = self._forwarder.receivers[request.source]
            return await receive_payloads(directory, request, receiver)
        except OSError as error:
            return error.errno or errno.EIO

    def _claim(self) -> Claim:
        try:
            has_history = self._deletes.exists()
        except OSError as error:
            raise unusable_state(Path(self._settings.state_dir), error) from error
        return Claim(self._settings.map_digest, has_history, self._settings.discard_drives)

    def _apply_namespace(self, request: ApplyNamespace) -> bool:
        if self._ipc is None:
            raise InternalError("received a namespace before the IPC server started")
        before = self._driver.engine.namespace(request.record.id)
        changed = self._ipc.apply_namespace(request)
        self._held_changes.on_namespace()
        if changed and before is not None:
            expired = self._changes.record_policy(before, request.record.policy)
            if before.policy.on_hosts and not self._settings.is_host:
                for slot, clock in expired.items():
                    self._host_outbox.add(HostChange(*before.id, Action.EXPIRE, slot, clock))
        if self._bulk is not None:
            self._bulk.check_tenants()
        self._restore_tombstones(request.record.id)
        return changed

    def _restore_tombstones(self, name: NamespaceId) -> None:
        """Load a namespace's persisted tombstones into the engine."""
        record = self._driver.engine.namespace(name)
        if record is None or record.deleted or record.policy.tier != EVENTUAL:
            return
        found = self._deletes.take_restored(record)
        forgotten = () if self._watermarks_restored else tuple(self._deletes.forgotten.items())
        self._watermarks_restored = True
        self._driver.apply(
            RestoreTombstones(name, found, forgotten, self._deletes.watermark(record))
        )

    async def _sync_deletes(self) -> None:
        """Wait until all deletes so far are durable.

        Raises:
            DeadlineError: the sync timed out.
            UnavailableError: the disk failed.
        """
        if self._tiers is not None:
            await self._tiers.sync()
        syncing = asyncio.ensure_future(self._deletes.sync())
        done, _ = await asyncio.wait({syncing}, timeout=SYNC_TIMEOUT_S)  # continues after a timeout
        if not done:
            syncing.add_done_callback(lambda late: late.exception())  # the next sync reports it
            raise DeadlineError(
                "timed out syncing a delete", field="state_dir", limit=f"{SYNC_TIMEOUT_S} s"
            )
        syncing.result()

    def _delete(self, request: Delete) -> tuple[int, ...] | Awaitable[tuple[int, ...]]:
        """Delete immediately, preserving request order; reply once the delete is durable."""
        self._changes.check_delete(request.namespace)
        gone = self._driver.apply(request)
        needs_sync = self._tiers is not None and self._tiers.needs_sync
        if not needs_sync and not self._deletes.needs_sync:
            return gone
        return _after(self._sync_deletes(), gone)

    def _build_tiers(self) -> Tiers | None:
        settings, state_dir = self._settings, Path(self._settings.state_dir)
        directories, bytes_max = settings.cold_dirs, settings.cold_bytes_max
        if settings.copies_only_pins:
            directories = (str(state_dir / pin_directory.NAME),)
            bytes_max = pin_directory.size_bytes(state_dir)
        return build_tiers(
            self._driver,
            TierHooks(
                recoding=self._warm_tier.lossless,
                on_restored=self._restore_pins,
                awaits_pins=lambda: self._pin_log is None or self._pin_log.has_unrestored_pins,
            ),
            cold_dirs=directories,
            cold_bytes_max=bytes_max,
            cold_store=settings.cold_store,
            state_dir=state_dir,
            settings=TieringSettings(
                daily_bytes_max=settings.cold_daily_bytes, only_pins=settings.copies_only_pins
            ),
        )

    def _build_warm_tier(self) -> WarmTier:
        warm_tier = WarmTier(self._driver, on_round=self._wake_demoter)
        warm_tier.compacts_raw = self._settings.compact_raw
        if self._settings.has_peers and not self._settings.is_host:
            warm_tier.replication_s = _REPLICATION_S
        return warm_tier

    def _wake_demoter(self) -> None:
        if self._disk_cache is not None:
            self._disk_cache.demoter.wake()

    def _build_host_progress(self) -> HostProgress:
        pin_log = self._pin_log
        sync_pins = None if pin_log is None else partial(pin_log.sync, SYNC_TIMEOUT_S)
        return HostProgress(self._driver, self._host_outbox, sync_pins)

    def _record_overwrite(self, namespace: NamespaceId, key: bytes, slot: int, clock: int) -> None:
        self._changes.record(ChangeKind.OVERWRITE, namespace, (key,), slot, clock)

    def _build_pin_log(self, tiers: Tiers) -> PinLog:
        promote = partial(tiers.promote, purpose=Purpose.WARM)
        return PinLog(Path(self._settings.state_dir), self._driver, promote)

    async def _restore_pins(self, records: Sequence[NamespaceRecord]) -> None:
        if self._pin_log is not None:
            await self._pin_log.restore(records)

    def _pin(self, request: Pin) -> object:
        """Pin or unpin immediately; with a cold tier or hosts, reply once that is durable."""
        writer = self._pin_writer if request.pinned else None
        reply = self._driver.apply(request)
        if isinstance(reply, KvorumError):
            return reply if writer is None or writer.has_working_drive else writer.pin_error()
        syncs = [self._migration_feed.sync()] if self._migration_feed.record_unpin(request) else []
        if self._pin_log is not None:
            # The blocks of pins can keep the disk busy for long.
            syncs.append(self._pin_log.sync(_PIN_WRITE_S if request.pinned else SYNC_TIMEOUT_S))
        if writer is not None:
            syncs.append(writer.write_pins(request.namespace, request.keys, _PIN_WRITE_S))
        return _after(asyncio.gather(*syncs), reply) if syncs else reply

    @property
    def _pin_writer(self) -> Demoter | None:
        """What a member's pins wait for. A host passes its clients' pins to the members."""
        return None if self._tiers is None or self._settings.is_host else self._tiers.demoter

    def _update_pin_room(self) -> None:
        """The room changes with the disk's free space, and when a drive fails or returns."""
        if (writer := self._pin_writer) is not None:
            self._driver.apply(SetPinDisk(writer.pin_capacity_bytes))

    async def _find_saved_pins(self, request: FindSavedPins) -> list[int]:
        """The engine knows only the blocks' copies. The pin log must be synced too."""
        if self._tiers is None or self._pin_log is None:
            return []
        keys = [mark.key for mark in request.marks]
        with contextlib.suppress(DeadlineError):  # the reply has those that were written
            await self._tiers.demoter.write_pins(request.namespace, keys, request.wait_s)
        if saved := self._driver.apply(request):
            await self._pin_log.sync(_PIN_WRITE_S)
        return saved

    def _apply_effect(self, effect: Effect) -> None:
        if type(effect) is ReadAhead and self._tiers is None:
            self._promoter.read_ahead(effect.namespace, effect.keys, Purpose.LOOKUP)
            return
        is_new_block = type(effect) is Replicate and not effect.overwrite
        if not is_new_block:
            self._invalidations.apply_effect(effect)
            if isinstance(effect, Replicate):
                self._queue_overwrite(effect)
            if self._tiers is not None:
                self._tiers.apply_effect(effect)  # the remote tier needs deletes and overwrites too
            if isinstance(effect, _TOMBSTONES):
                self._changes.record(
                    ChangeKind.DELETE, effect.namespace, effect.keys, effect.slot, effect.clock
                )
        if isinstance(effect, _LOCAL_EFFECTS):
            if self._tiers is None and not isinstance(effect, PersistTombstone):
                raise InternalError(f"received {type(effect).__name__} without a cold tier")
        elif self._has_peers and self._ipc is not None:
            self._ipc.push(effect)  # earlier effects come only from the cold restore

    def _queue_overwrite(self, write: Replicate) -> None:
        record = self._driver.engine.namespace(write.namespace)
        if record is not None:
            self._host_outbox.add_overwrite(record, write.key, write.slot, write.clock)
        if self._locations is not None:
            self._locations.add_overwrite(write)

    def _status(self, request: GetStatus) -> EngineStatus:
        engine = self._driver.engine
        status = engine.status() if request.has_namespaces else engine.totals()
        counts = {"effects_lost": 0 if self._ipc is None else self._ipc.lost}
        counts |= {
            "tuning_compact": int(self._tuning.compact),
            "tuning_warm": int(self._tuning.warm),
            f"eviction_policy_{self._driver.engine.eviction}": 1,
        }
        if self._replacement.is_waiting:
            counts[ARENA_WAITING] = 1
        if self._bulk is not None:
            held = self._bulk.status().items()
            counts |= {f"bulk_{name}": count for name, count in held if isinstance(count, int)}
            counts |= self._bulk.zone_bytes()
        counts |= {f"warm_{name}": count for name, count in self._warm_tier.status().items()}
        counts |= counts_by_name(self._promoter.decoder.counters, "warm_")
        if self._tiers is not None:
            counts |= {f"cold_{name}": count for name, count in self._tiers.status().items()}
        status = replace(status, counters={**status.counters, **counts})
        return with_offload_counts(status, self._driver.offloader)

    def _bulk_server(self, arena: Arena) -> BulkServer:
        # Both processes have mapped the arena, and no client has yet.
        is_sealed = arena.seal(writable=self._settings.clients_may_write)
        if not is_sealed:
            _LOG.warning("kernel cannot seal the arena; shared memory is disabled")
        bulk = bulk_settings(self._settings, unix=is_sealed)
        services = BulkServices(
            cold_tier=self._disk_cache,
            promoter=self._promoter,
            on_element_type=self._warm_tier.set_element_type,
            forwarder=self._forwarder,
            relay=self._relay,
            replace_arena=self._replacement.start,
        )
        return BulkServer(self._driver, arena, self._sessions, self._role, bulk, services)

    async def _tick(self) -> None:
        while True:
            self._driver.clock.tick()
            self._update_pin_room()
            self._driver.apply(Tick())
            if self._driver.engine.is_switching:
                await asyncio.sleep(_SWITCH_TICK_S)
            else:
                await periodic.tick(TICK_S)


def _build_engine(settings: DataSettings) -> Engine:
    kind: type[Engine] = Engine
    reuse_bytes_max = 0
    if settings.is_edge:
        kind = EdgeEngine
    elif settings.is_host:
        kind = HostEngine
        if settings.cold_dirs:
            reuse_bytes_max = HOST_GROWTH_MAX * settings.cold_bytes_max
    return kind(
        EngineSettings(
            capacity_bytes=settings.capacity_bytes,
            read_buffer_bytes=settings.read_buffer_bytes + settings.decode_buffer_bytes,
            index_bytes_max=settings.index_bytes_max,
            pinned_bytes_max=settings.pinned_bytes_max,
            copies_only_pins=settings.copies_only_pins,
            eviction=settings.eviction,
            reuse_bytes_max=reuse_bytes_max,
        )
    )


async def _after(wait: Awaitable[object], reply: ReplyT) -> ReplyT:
    await wait
    return reply


def _owners(runs: Iterable[tuple[int, int]]) -> array[int]:
    owners = shards_of(())
    for count, shard in runs:
        owners += shards_of((shard,)) * count
    return owners


def role_of(settings: DataSettings) -> Role:
    """Return the bulk plane's initial `Role`."""
    return Role(
        name=settings.name,
        zone=settings.zone,
        shard=settings.shard,
        incarnation=settings.incarnation,
        map_digest=settings.map_digest,
        shards=_owners(settings.slots),
        informed=False,
    )


def bulk_settings(settings: DataSettings, *, unix: bool) -> BulkSettings:
    """Return the bulk plane's settings; `unix` enables the Unix socket."""
    return BulkSettings(
        host=settings.bulk_host,
        port=settings.bulk_port,
        unix=unix,
        unix_dir=settings.unix_dir,
        unix_for_all=settings.is_host,
        served_users=settings.served_users,
        fallback_dir=settings.state_dir,
        payload_dir=Path(settings.state_dir, PAYLOAD_DIRECTORY),
        tls_cert=settings.tls_cert,
        tls_key=settings.tls_key,
        tls_ca=settings.tls_ca,
        tenants=settings.tenants,
        share_arena_across_tenants=settings.share_arena_across_tenants,
        one_sided_transport=settings.one_sided_transport,
        poll_s=settings.poll_s,
        io_threads=settings.io_threads,
        staging_bytes_max=settings.staging_bytes_max,
        part_bytes_max=settings.part_bytes_max,
    )
