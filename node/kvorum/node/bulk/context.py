"""State shared by all connections of a bulk server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any, Final

from kvorum.core.pacing.busy_poll import PollBudget
from kvorum.core.status.histogram import Histogram
from kvorum.node.bulk.cold_tier import ColdTier, Promoter
from kvorum.node.bulk.connections.deliveries import PINNED_BYTES_MAX, SendfilePins
from kvorum.node.bulk.connections.reactor import Reactor
from kvorum.node.bulk.copy_threads import CopyThreads
from kvorum.node.bulk.counters import Counters
from kvorum.node.bulk.limits import ByteLimit, GrantLimit, TenantConnections
from kvorum.node.bulk.role import Role
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.bulk.shm import LeaseBoard
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import EndRead
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.driver import Driver
from kvorum.system import cgroups
from kvorum.wire.frames.header import Opcode

_now: Final = time.monotonic

TURNS_PER_SAMPLE: Final = 13
"""Reading the CPU clock is a system call. A prime avoids a client's own cycles of requests."""
_TIMED: Final = (Opcode.LOOKUP, Opcode.GET, Opcode.VIEW, Opcode.PUT, Opcode.COMMIT)


class BusyPoller:
    """Busy-polls the event loop for up to `poll_s` after a request, to avoid wake-up latency.

    A pending `call_soon` callback makes the loop poll without blocking.
    `kvorum.core.pacing.busy_poll` decides when this is worth the CPU.
    """

    __slots__ = ("_active", "_call_soon", "_polling")

    def __init__(self, call_soon: Callable[[Callable[[], None]], object], poll_s: float) -> None:
        self._call_soon = call_soon
        self._polling = PollBudget(poll_s)
        self._active = False

    def on_request(self) -> None:
        """Record a handled request and start or extend polling."""
        polling = self._polling
        if self._active:
            polling.record_arrival()
        begins = polling.begin(_now())
        if begins and not self._active:
            self._active = True
            self._call_soon(self._poll)

    def _poll(self) -> None:
        if self._polling.should_continue(_now()):
            self._call_soon(self._poll)
        else:
            self._active = False


@dataclass(slots=True)
class ServerContext:
    """Dependencies, limits and counters shared by all connections.

    Attributes:
        reactor: the sockets of all connections, each of which owns its channel.
        board: generation counters in shared memory; None without a Unix socket and
            without one-sided reads.
        cold_tier: None if there is no cold tier.
        promoter: None if every block is always readable.
        on_element_type: receives the namespace, digest and element type of an OPEN that has one.
        granted: arena bytes held by reads, writes and views.
        staged: bytes of staging buffers.
        durations: time from a data request's header to its last response frame, by opcode.
        background: work that may outlive its connection; awaited at shutdown.
        one_sided: whether clients can read the arena through a transport plug-in.
    """

    loop: asyncio.AbstractEventLoop
    driver: Driver
    arena: Arena
    sessions: Sessions
    role: Role
    settings: BulkSettings
    reactor: Reactor[Any]
    board: LeaseBoard | None
    copy_threads: CopyThreads
    cold_tier: ColdTier | None
    promoter: Promoter | None
    on_element_type: Callable[[NamespaceId, bytes, str], None]
    granted: GrantLimit
    staged: ByteLimit
    counters: Counters = field(default_factory=Counters)
    durations: dict[int, Histogram] = field(
        default_factory=lambda: {int(opcode): Histogram() for opcode in _TIMED}
    )
    background: set[asyncio.Future[Any]] = field(default_factory=set)
    one_sided: bool = False
    pins: SendfilePins = field(init=False)
    tenants: TenantConnections = field(init=False)
    poller: BusyPoller = field(init=False)
    _readers: dict[int, str] = field(init=False, default_factory=dict)
    _timed_turns: Iterator[bool] = field(
        init=False, default_factory=lambda: cycle([False] * (TURNS_PER_SAMPLE - 1) + [True])
    )

    def __post_init__(self) -> None:
        limit = min(PINNED_BYTES_MAX, self.driver.engine.settings.capacity_bytes // 8)
        self.pins = SendfilePins(self._uncharge, limit, self._end)
        self.tenants = TenantConnections(self.settings.connections_max)
        poll_s = self.settings.poll_s if cgroups.allows_polling() else 0.0
        self.poller = BusyPoller(self.loop.call_soon, poll_s)

    def run_turn(self, work: Callable[[], None]) -> None:
        """Run one event-loop callback, and sample its CPU time."""
        if not next(self._timed_turns):
            work()
            return
        began_ns = time.thread_time_ns()
        work()
        self.counters.cpu_us += (time.thread_time_ns() - began_ns) * TURNS_PER_SAMPLE // 1000

    def poll(self) -> None:
        """Serve the reactor's events, run deferred engine work, and start busy-polling."""
        for connection, frame in self.reactor.poll():
            connection.on_event(frame)
        self.driver.catch_up()
        # While threads move payload, they need the CPUs more.
        if not self.reactor.offloaded and not self.copy_threads.copies:
            self.poller.on_request()

    def observe(self, opcode: int, started_s: float) -> None:
        """Record the duration of a request that began at `started_s` and ends now."""
        durations = self.durations.get(opcode)
        if durations is not None:
            durations.observe(_now() - started_s)

    def begin_read(self, tenant: str, grant_id: int, size: int) -> None:
        """Charge a read grant to a tenant until `end_read`."""
        if grant_id:
            self._readers[grant_id] = tenant
            self.granted.acquire(tenant, size)

    def end_read(self, grant_id: int, size: int) -> None:
        """Release a read grant of `size` bytes."""
        self._uncharge(grant_id, size)
        self.driver.apply(EndRead(grant_id))

    def _uncharge(self, grant_id: int, size: int) -> None:
        self.granted.release(self._readers.pop(grant_id), size)

    def _end(self, grant_id: int) -> None:
        self.driver.apply(EndRead(grant_id))

    def track(self, work: asyncio.Future[Any]) -> None:
        """Track work that may outlive its connection until it is done."""
        self.background.add(work)
        work.add_done_callback(self.background.discard)


@dataclass(slots=True)
class NamespaceHandle:
    """A namespace opened on one connection.

    Attributes:
        fingerprint_digest: the client's 64-byte fingerprint digest.
        part_bytes: mean size of the last parts read, used to size the next batch.
        segment_blocks: blocks per segment; 0 until the first lookup.
        is_tallied: whether the client sends its results in TALLY.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    part_bytes: int = 1 << 20
    segment_blocks: int = 0
    is_tallied: bool = False
