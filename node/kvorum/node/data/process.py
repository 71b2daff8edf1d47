"""DataProcess: the parts of the data process, put together, and their life from start to end."""

from __future__ import annotations

import asyncio
import logging
import socket
from array import array
from collections.abc import Awaitable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.core.errors import DeadlineError, InternalError, KvorumError
from kvorum.node.arena import Arena
from kvorum.node.bulk.role import Role, shards_of
from kvorum.node.bulk.server import BulkServer
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.bulk.strong_put import StrongPutForwarder
from kvorum.node.clock import Clock
from kvorum.node.data.namespace_file import NamespaceFile
from kvorum.node.data.scrubber import Scrubber
from kvorum.node.data.settings import DataSettings, Endpoints
from kvorum.node.data.tombstone_log import TombstoneLog
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine, EngineSettings, EngineStatus
from kvorum.node.engine.events import (
    ApplyNamespace,
    Delete,
    DropCold,
    Effect,
    Miss,
    NamespaceId,
    PersistTombstone,
    ReplicateTombstone,
    Snapshot,
    Tick,
)
from kvorum.node.engine.index.namespaces import EVENTUAL
from kvorum.node.engine.index.tombstones import RestoreTombstones, Tombstone
from kvorum.node.handover import ForwardedPut, ForwardedPutResult
from kvorum.node.ipc.messages import (
    CloseSession,
    EndWrites,
    FetchCold,
    GetStatus,
    OpenSession,
    SetBehind,
    SetDraining,
    SetInformed,
    SetSlots,
    Settle,
    TakeSnapshot,
)
from kvorum.node.ipc.server import Handlers, PortServer
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.host import ReadThroughDriver, Tiers, build_tiers
from kvorum.node.tiers.settings import TieringSettings
from kvorum.node.tiers.warm import Warming

_LOG: Final = logging.getLogger(__name__)

TICK_S: Final = 0.25

SETTLE_S: Final = 2.0
"""Seconds that making a delete durable may take before its caller is told so."""
_TOMBSTONES: Final = (ReplicateTombstone, PersistTombstone)


class DataProcess:
    """Engine, bulk plane and tiers of one node, at the service of its control process.

    Args:
        settings: what the control process said.
        arena: the memory that both processes share.
        clock: time.
        aside: carries descriptors to the control process.

    Raises:
        InvalidArgumentError: the settings cannot be followed.
    """

    def __init__(
        self,
        settings: DataSettings,
        arena: Arena,
        clock: Clock,
        aside: socket.socket | None = None,
    ) -> None:
        self._settings = settings
        engine = Engine(
            EngineSettings(
                capacity_bytes=settings.capacity_bytes,
                index_bytes_max=settings.index_bytes_max,
                pinned_bytes_max=settings.pinned_bytes_max,
                eviction=settings.eviction,
            )
        )
        kind = ReadThroughDriver if settings.cold_store else Driver
        self._driver = kind(engine, arena, clock)
        self._driver.on_effect = self._carry_out
        self._port: PortServer | None = None
        self._role = role_of(settings)
        self._sessions = Sessions(clock.now_ms)
        self._tiers = build_tiers(
            self._driver,
            cold_dir=settings.cold_dir,
            cold_bytes_max=settings.cold_bytes_max,
            cold_store=settings.cold_store,
            settings=TieringSettings(restore_after_s=settings.restore_after_s),
        )
        self._namespaces = NamespaceFile(Path(settings.cold_dir)) if settings.cold_dir else None
        self._remembering = asyncio.Lock()
        self._deletes = TombstoneLog(Path(settings.state_dir))
        self._is_recalled = False
        self._warming = Warming(self._driver, offload=settings.offload)
        self._scrubber = Scrubber(self._driver, self._tiers, settings.scrub_bytes_per_s)
        self._handing = None if aside is None else StrongPutForwarder(aside, self._hand)
        self._bulk = self._bulk_server(arena) if settings.bulk else None

    async def serve(self, connection: socket.socket, boot: tuple[int, int]) -> None:
        """Serve until the control process ends the connection.

        Args:
            connection: the port.
            boot: number and identity of the request that brought the settings, answered when all
                parts have started.

        Raises:
            KvorumError: a part cannot start.
        """
        try:
            endpoints = await self._start()
            self._port = port = PortServer(self._driver, self._handlers())
            loop = asyncio.get_running_loop()
            await loop.create_unix_connection(lambda: port, sock=connection)
            port.answer(*boot, endpoints)
            _LOG.debug("data process serves: name=%s", self._settings.name)
            await self._work(port)
        finally:
            await self._close()

    async def _work(self, port: PortServer) -> None:
        """Let time pass for the engine until the control process is gone."""
        ticking = asyncio.ensure_future(self._tick())
        try:
            await asyncio.wait((port.closed, ticking), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ticking.cancel()
        if ticking.done() and not ticking.cancelled() and (defect := ticking.exception()):
            _LOG.critical("the data process failed", exc_info=defect)
            raise defect

    async def _start(self) -> Endpoints:
        """Start what has something to start; return where the bulk plane can be reached."""
        if self._tiers is not None:
            await self._tiers.start()
        self._deletes.open(self._driver.clock.now_ms())
        self._recollect()
        self._warming.start()
        self._scrubber.start()
        if self._bulk is None:
            return Endpoints()
        reached = await self._bulk.start()
        port = int(reached.tcp_address.rpartition(":")[2] or 0)
        return Endpoints(port, reached.unix_path, reached.tls)

    async def _close(self) -> None:
        """End what `_start` started, in the opposite order."""
        if self._bulk is not None:
            await self._bulk.close()
        await self._scrubber.close()
        await self._warming.close()
        if self._tiers is not None:
            await self._tiers.close()
        self._deletes.close()

    def _handlers(self) -> Handlers:
        sessions = self._sessions
        return {
            GetStatus: lambda _: self._status(),
            FetchCold: self._fetch_cold,
            TakeSnapshot: self._snapshot,
            Delete: self._delete,
            OpenSession: lambda asked: sessions.open(asked.digest, asked.tenant, asked.expires_ms),
            CloseSession: lambda asked: sessions.close(asked.digest),
            SetDraining: lambda asked: setattr(self._role, "draining", asked.draining),
            EndWrites: lambda _: self._driver.engine.end_writes(),
            SetInformed: lambda _: setattr(self._role, "informed", True),
            SetSlots: lambda asked: setattr(self._role, "shards", _owners(asked.slots)),
            SetBehind: lambda asked: setattr(self._role, "behind_since_ms", asked.since_ms),
            ApplyNamespace: self._apply_namespace,
            Settle: lambda _: self._settle(),
            ForwardedPutResult: self._handed,
        }

    def _hand(self, told: ForwardedPut | int) -> None:
        if self._port is not None:  # the bulk plane may serve before the port does
            self._port.hand(told)

    def _handed(self, told: ForwardedPutResult) -> None:
        if self._handing is not None:
            self._handing.complete(told)

    async def _fetch_cold(self, asked: FetchCold) -> None:
        if self._tiers is not None:  # without a cold tier nothing is cold
            await self._tiers.promote(asked.namespace, asked.keys)

    def _snapshot(self, asked: TakeSnapshot) -> Snapshot | Miss | Awaitable[Snapshot | Miss]:
        """Read a block for a peer, also one that went to the cold tier before its turn came."""
        found = self._driver.snapshot(asked.namespace, asked.key)
        if found is not Miss.OFFLOADED or self._tiers is None:
            return found
        return self._snapshot_of_cold(self._tiers, asked)

    async def _snapshot_of_cold(self, tiers: Tiers, asked: TakeSnapshot) -> Snapshot | Miss:
        await tiers.promote(asked.namespace, (asked.key,))
        return self._driver.snapshot(asked.namespace, asked.key)

    def _recollect(self) -> None:
        """Take in the namespaces that the process before knew; the cold tier claimed the folder."""
        for record in () if self._namespaces is None else self._namespaces.read():
            try:
                self._driver.tell(ApplyNamespace(record))
                self._recall(record.id)
            except KvorumError as error:
                _LOG.warning("namespace not known again: name=%s: %s", record.id.name, error)

    def _apply_namespace(self, asked: ApplyNamespace) -> bool | Awaitable[bool]:
        """Take a namespace in at once; answer when it is remembered, if anything can be."""
        if self._port is None:
            raise InternalError("a namespace came before the port")
        news = self._port.apply_namespace(asked)
        self._recall(asked.record.id)
        return news if self._namespaces is None else self._remember(asked, news=news)

    def _recall(self, name: NamespaceId) -> None:
        """Let the engine know what was deleted of a namespace before the start."""
        record = self._driver.engine.namespace(name)
        if record is None or record.deleted or record.policy.tier != EVENTUAL:
            return
        found = self._deletes.recall(record)
        if found or not self._is_recalled:
            forgotten = () if self._is_recalled else tuple(self._deletes.forgotten.items())
            self._driver.tell(RestoreTombstones(name, found, forgotten))
            self._is_recalled = True

    async def _remember(self, asked: ApplyNamespace, *, news: bool) -> bool:
        """Write down what is known; raises if a deletion cannot be, see `NamespaceFile.write`."""
        if self._namespaces is None:
            return news
        try:
            async with self._remembering:
                records = self._driver.engine.namespaces()
                await asyncio.to_thread(self._namespaces.write, records)
        except ColdStoreError as error:
            if asked.record.deleted:
                raise
            _LOG.warning("namespaces are not written down: %s", error)
        return news

    async def _settle(self) -> None:
        """Wait until no loss of power undoes a delete.

        Raises:
            DeadlineError: it took too long.
            UnavailableError: the disk refuses.
        """
        if self._tiers is not None:
            await self._tiers.settle()
        settling = asyncio.ensure_future(self._deletes.settle())
        done, _ = await asyncio.wait({settling}, timeout=SETTLE_S)  # it ends by itself
        if not done:
            settling.add_done_callback(lambda late: late.exception())  # the next one sees it, too
            raise DeadlineError(
                "the delete is not durable yet", field="state_dir", limit=f"{SETTLE_S} s"
            )
        settling.result()

    def _delete(self, asked: Delete) -> tuple[int, ...] | Awaitable[tuple[int, ...]]:
        """Delete at once, in the order of requests; answer when no loss of power undoes it."""
        gone = self._driver.tell(asked)
        is_unsettled = self._tiers is not None and self._tiers.is_unsettled
        if not is_unsettled and not self._deletes.is_unsettled:
            return gone
        return _after(self._settle(), gone)

    def _carry_out(self, effect: Effect) -> None:
        if self._tiers is not None:
            self._tiers.carry_out(effect)  # a store behind it hears of what is deleted, too
        if isinstance(effect, _TOMBSTONES):
            self._note(effect)
            if isinstance(effect, PersistTombstone):
                return
        if isinstance(effect, DropCold):
            if self._tiers is None:
                raise InternalError("a block has a cold copy, and there is no cold tier")
        elif self._port is not None and self._settings.has_peers:
            self._port.push(effect)  # before the port, only what the cold tier brings back happens

    def _note(self, effect: ReplicateTombstone | PersistTombstone) -> None:
        record = self._driver.engine.namespace(effect.namespace)
        if record is not None:
            now_ms = self._driver.clock.now_ms()
            one = Tombstone(effect.key, effect.slot, effect.clock, now_ms)
            self._deletes.note(record, one)

    def _status(self) -> EngineStatus:
        status = self._driver.engine.status()
        counts = {"effects_lost": 0 if self._port is None else self._port.lost}
        if self._bulk is not None:
            held = self._bulk.status().items()
            counts |= {f"bulk_{name}": count for name, count in held if isinstance(count, int)}
        counts |= {f"warm_{name}": count for name, count in self._warming.status().items()}
        if self._tiers is not None:
            counts |= {f"cold_{name}": count for name, count in self._tiers.status().items()}
        return replace(status, counters={**status.counters, **counts})

    def _bulk_server(self, arena: Arena) -> BulkServer:
        # The control process has mapped the arena, too; nobody else may write to it, ever.
        is_sealed = arena.seal()
        if not is_sealed:
            _LOG.warning("this kernel cannot seal memory: clients on this machine get none of it")
        bulk = bulk_settings(self._settings, unix=is_sealed)
        promote = None if self._tiers is None else self._tiers.promote
        server = BulkServer(self._driver, arena, self._sessions, self._role, bulk, promote)
        server.forwarder = self._handing
        return server

    async def _tick(self) -> None:
        while True:
            self._driver.tell(Tick())
            await asyncio.sleep(TICK_S)


async def _after(wait: Awaitable[None], reply: tuple[int, ...]) -> tuple[int, ...]:
    await wait
    return reply


def _owners(runs: Iterable[tuple[int, int]]) -> array[int]:
    owners = shards_of(())
    for count, shard in runs:
        owners += shards_of((shard,)) * count
    return owners


def role_of(settings: DataSettings) -> Role:
    """Return who this node is, for the bulk plane."""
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
    """Return the bulk plane's settings; `unix` says whether there is a Unix socket."""
    return BulkSettings(
        host=settings.bulk_host,
        port=settings.bulk_port,
        unix=unix,
        unix_dir=settings.unix_dir,
        tls_cert=settings.tls_cert,
        tls_key=settings.tls_key,
        tls_ca=settings.tls_ca,
        tenants=settings.tenants,
        share_arena_across_tenants=settings.share_arena_across_tenants,
        poll_s=settings.poll_s,
        staging_bytes_max=settings.staging_bytes_max,
        part_bytes_max=settings.part_bytes_max,
    )
