"""State shared by all connections of a bulk server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from kvorum.core.busy_poll import Polling
from kvorum.node.arena import Arena
from kvorum.node.bulk.limits import Bound, Granted, Tenants
from kvorum.node.bulk.outbox import LENT_BYTES_MAX, Counters, Loans
from kvorum.node.bulk.role import Role
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.bulk.shm import LeaseBoard
from kvorum.node.driver import Driver
from kvorum.node.engine.events import EndRead, NamespaceId

_now: Final = time.monotonic
Promote: TypeAlias = "Callable[[NamespaceId, Sequence[bytes]], Awaitable[None]]"
"""Reads cold blocks back into the arena, skipping any that are corrupt or do not fit."""

SCRATCH_BYTES = 256 << 10


class Vigil:
    """Busy-polls the event loop for up to `poll_s` after a request, to avoid wake-up latency.

    A pending `call_soon` callback makes the loop poll without blocking. `kvorum.core.busy_poll`
    decides when this is worth the CPU.
    """

    __slots__ = ("_call_soon", "_lasts", "_polling")

    def __init__(self, call_soon: Callable[[Callable[[], None]], object], poll_s: float) -> None:
        self._call_soon = call_soon
        self._polling = Polling(poll_s)
        self._lasts = False

    def news(self) -> None:
        """Record a handled request and start or extend polling."""
        polling = self._polling
        if self._lasts:
            polling.came()
        begins = polling.begin(_now())
        if begins and not self._lasts:
            self._lasts = True
            self._call_soon(self._look)

    def _look(self) -> None:
        if self._polling.goes_on(_now()):
            self._call_soon(self._look)
        else:
            self._lasts = False


@dataclass(slots=True)
class Plane:
    """Dependencies, limits and counters shared by all connections.

    Attributes:
        board: generation counters in shared memory; None without a Unix socket.
        copy_pool: threads that copy from staging buffers.
        promote: None if there is no cold tier.
        granted: arena bytes held by reads, writes and views.
        staged: bytes of staging buffers.
        scratch: receives discarded payload.
        background: work that may outlive its connection; awaited at shutdown.
    """

    loop: asyncio.AbstractEventLoop
    driver: Driver
    arena: Arena
    sessions: Sessions
    role: Role
    settings: BulkSettings
    board: LeaseBoard | None
    movers: Executor
    promote: Promote | None
    granted: Granted
    staged: Bound
    counters: Counters = field(default_factory=Counters)
    scratch: memoryview = field(default_factory=lambda: memoryview(bytearray(SCRATCH_BYTES)))
    late: set[asyncio.Future[Any]] = field(default_factory=set)
    loans: Loans = field(init=False)
    tenants: Tenants = field(init=False)
    vigil: Vigil = field(init=False)
    _readers: dict[int, str] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        limit = min(LENT_BYTES_MAX, self.arena.capacity // 8)
        self.loans = Loans(self._let_go, limit, self._end)
        self.tenants = Tenants(self.settings.connections_max)
        self.vigil = Vigil(self.loop.call_soon, self.settings.poll_s)

    def end_turn(self) -> None:
        """Run deferred engine work and start busy-polling."""
        self.driver.catch_up()
        self.vigil.news()

    def begin_read(self, tenant: str, grant_id: int, size: int) -> None:
        """Charge a read grant to a tenant until `end_read`."""
        if grant_id:
            self._readers[grant_id] = tenant
            self.granted.take(tenant, size)

    def end_read(self, grant_id: int, size: int) -> None:
        """Release a read grant of `size` bytes."""
        self._let_go(grant_id, size)
        self.driver.tell(EndRead(grant_id))

    def _let_go(self, grant_id: int, size: int) -> None:
        self.granted.give(self._readers.pop(grant_id), size)

    def _end(self, grant_id: int) -> None:
        self.driver.tell(EndRead(grant_id))

    def keep(self, work: asyncio.Future[Any]) -> None:
        """Track work that may outlive its connection until it is done."""
        self.late.add(work)
        work.add_done_callback(self.late.discard)


@dataclass(slots=True)
class Space:
    """A namespace opened on one connection.

    Attributes:
        fingerprint_digest: the client's 64-byte fingerprint digest.
        part_bytes: size of the last part read, used to size the next batch.
        segment_blocks: blocks per segment; 0 until the first lookup.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    part_bytes: int = 1 << 20
    segment_blocks: int = 0
