"""Plane: what all connections of a bulk server share.

Space: a namespace that a connection has opened.

Vigil: keeps the event loop from sleeping for a moment after a request, because another follows.

While something is to be called soon, the loop asks the kernel for news without waiting for them.
What `Polling` says of a client's wait is true here, too; see there for what it may cost.
"""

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
"""Brings cold blocks back into the arena, as far as there is room and they are intact."""

SCRATCH_BYTES = 256 << 10


class Vigil:
    """One loop's.

    Args:
        call_soon: has the loop call something, after it has looked for news.
        poll_s: seconds after the last news that it stays awake, if that pays; 0 to sleep at once.
    """

    __slots__ = ("_call_soon", "_lasts", "_polling")

    def __init__(self, call_soon: Callable[[Callable[[], None]], object], poll_s: float) -> None:
        self._call_soon = call_soon
        self._polling = Polling(poll_s)
        self._lasts = False

    def news(self) -> None:
        """Something came, and has been dealt with."""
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
    """What all connections of a bulk server share.

    Attributes:
        loop: the event loop that all of it runs on.
        driver: the engine and the clock.
        arena: the bytes.
        sessions: who may speak.
        role: who this node is.
        settings: bounds.
        board: generations of views; None without a Unix socket.
        movers: threads that copy from staging.
        promote: brings cold blocks back; None if there is no cold tier.
        granted: arena bytes that readers, writers and views hold.
        staged: bytes of staging memory.
        counters: what happened.
        scratch: where payload goes that nobody wants.
        loans: arena bytes that arrived, and that their readers may not have read.
        tenants: connections by tenant.
        vigil: keeps the loop awake while requests come one after the other.
        late: work that outlives its connection and must end before the server does.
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
        """Do what can wait until a request is answered, and be ready for the next."""
        self.driver.catch_up()
        self.vigil.news()

    def begin_read(self, tenant: str, grant_id: int, size: int) -> None:
        """Count the bytes of a read, until `end_read`."""
        if grant_id:
            self._readers[grant_id] = tenant
            self.granted.take(tenant, size)

    def end_read(self, grant_id: int, size: int) -> None:
        """End a read of so many bytes."""
        self._let_go(grant_id, size)
        self.driver.tell(EndRead(grant_id))

    def _let_go(self, grant_id: int, size: int) -> None:
        self.granted.give(self._readers.pop(grant_id), size)

    def _end(self, grant_id: int) -> None:
        self.driver.tell(EndRead(grant_id))

    def keep(self, work: asyncio.Future[Any]) -> None:
        """Keep work that may outlive its connection until it is done."""
        self.late.add(work)
        work.add_done_callback(self.late.discard)


@dataclass(slots=True)
class Space:
    """A namespace as one caller sees it.

    Attributes:
        namespace: which.
        fingerprint_digest: the fingerprint under which the caller reads and writes, 64 bytes.
        part_bytes: size of the part that was read last, to guess that of the next.
        segment_blocks: blocks of one segment under that fingerprint; 0 until it was looked up.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    part_bytes: int = 1 << 20
    segment_blocks: int = 0
