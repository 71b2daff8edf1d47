"""The host nodes that poll this member, and their listings in its directory.

None of it is persisted or agreed on: every member learns it from the hosts themselves.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import logging
import time
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.status.host_status import absent_host_counters
from kvorum.core.status.tally import COUNT_MAX
from kvorum.node.ipc.host_messages import HOST_POLL_S
from kvorum.node.runtime.clock import Clock
from kvorum.placement.hosts.directory import HOSTS_MAX, Directory
from kvorum.placement.hosts.grants import Grants
from kvorum.placement.hosts.serials import Confirmation, Serials
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import host_pb2, load_pb2

_LOG: Final = logging.getLogger(__name__)

DOWN_AFTER_S: Final = HOST_POLL_S + 3.0
FORGET_AFTER_S: Final = 600.0
SETTLE_S_MAX: Final = 2.0
"""How long a change waits for the hosts. One that is slower has it before its lease ends."""
PUBLICATIONS_PER_S_MAX: Final = 100
"""Of all hosts together. Each costs a member about a millisecond."""
_POLLS_PER_S_MAX: Final = 1_000
"""Likewise, while there are changes."""
_ROUND_HOSTS: Final = 16
"""About this many idle polls end at the same instant. More would delay lookups."""
_PAUSE_S_MAX: Final = 5.0
_LOADS_BYTES_MAX: Final = 6 << 20
"""Of the hosts' load reports in one message. Each takes about 1 KiB."""
_EARLY_S: Final = 0.005
_CHECK_S: Final = 1.0
_SWEEP_ENTRIES: Final = 131_072
_SWEEP_PAUSE_S: Final = 0.005


@dataclass(slots=True, eq=False)
class HostEntry:
    """One run of a host.

    Attributes:
        progress: the changes that it has confirmed.
        seen_s: this member's running time at the host's last poll.
        listing: the host's own number of its listing; 0 for none.
        number: the directory's number of it.
        is_listed: whether the listing is complete.
        token: that of its last poll, with which this member may call it.
        must_drain: whether an operator has requested its drain from this member.
    """

    report: host_pb2.HostReport
    progress: Confirmation
    seen_s: float
    is_up: bool = False
    listing: int = 0
    number: int = -1
    is_listed: bool = False
    token: str | None = field(default=None, repr=False)
    must_drain: bool = False

    @property
    def is_serving(self) -> bool:
        """Whether clients should use it."""
        return self.is_up and not self.report.problem

    @property
    def serves_pulls(self) -> bool:
        """Whether other nodes can copy its blocks, which includes the time while it leaves."""
        return self.is_serving or (self.is_up and self.report.drain.serves_pulls)


class HostRegistry:
    """Tracks the hosts, and lets a change wait until they have applied it.

    Attributes:
        hosts: by name.
        listed: those with a listing, by its number in `directory`.
        refills: how often the hosts had to add their blocks again after an overflow.
        lookups: searches of the directory.
        upkeep_calls: all other calls on the hosts' streams.
        revision: the control revision that hosts must have before they confirm `serial`.
        roster: returns the names of all hosts that may hold blocks, if this member knows them.
        absent: likewise, those that are known only from a lost cluster's backup.
        grants: the leases that this member has granted.
        version: changes whenever a host starts or stops serving.
        serving: the number of hosts that serve clients.
        failed_searches: requests of clients that expect a host node, while none served.
    """

    def __init__(
        self,
        directory_bytes: int,
        clock: Clock,
        *,
        is_configured: bool = False,
        on_first_host: Callable[[], None] | None = None,
    ) -> None:
        self.directory = Directory(directory_bytes)
        self.hosts: dict[str, HostEntry] = {}
        self.listed: dict[int, HostEntry] = {}
        self.refills = 0
        self.lookups = 0
        self.upkeep_calls = 0
        self.revision = 0
        self.roster: Callable[[], Iterable[str]] = tuple
        self.absent: Callable[[], Iterable[str]] = tuple
        self.grants = Grants(time.monotonic())
        self._on_first_host = on_first_host
        self.version = 0
        self.serving = 0
        self.failed_searches = 0
        self._is_partial = True
        self._is_configured = is_configured
        self._clock = clock
        self._stalled_ms = clock.stalled_ms()
        self._alone_s = self._running_s()
        self._serials = Serials()
        self._changed = asyncio.Event()
        self._has_hosts = asyncio.Event()
        self._settling: dict[asyncio.Event, tuple[int, set[HostEntry]]] = {}

    @property
    def expects_hosts(self) -> bool:
        """Whether the cluster has host nodes, has had any, or `is_configured` for them."""
        return self._is_configured or self._has_hosts.is_set() or any(self.roster())

    @property
    def is_partial(self) -> bool:
        """Whether this member may lack listings, after a recent start, stall or partition."""
        return self._is_partial or self._has_stalled()

    def _has_stalled(self) -> bool:
        return self._clock.stalled_ms() - self._stalled_ms > _CHECK_S * 1000

    def _running_s(self) -> float:
        return self._clock.running_ms() / 1000

    @property
    def pause_s(self) -> float:
        """The least time between two publications of one host."""
        return min(len(self.hosts) / PUBLICATIONS_PER_S_MAX, _PAUSE_S_MAX)

    def counters(self) -> dict[str, int]:
        """Return counters for the node's status; those of hosts once it has had one."""
        missing = absent_host_counters(self.absent())
        if self.failed_searches:
            missing["hosts_failed_searches"] = self.failed_searches
        if not self._has_hosts.is_set():
            return missing
        holders = sum(host.serves_pulls for host in self.hosts.values())
        return {
            **missing,
            "hosts_serving": self.serving,
            "hosts_leaving": holders - self.serving,
            "hosts_down": len(self.hosts) - holders,
            "directory_locations": self.directory.entries,
            "directory_capacity": self.directory.entries_max,
            "directory_dropped": self.directory.dropped,
        }

    def add_load(self, report: load_pb2.GetLoadResponse, *, with_hosts: bool) -> None:
        """Add the directory's load to this member's report, and optionally the hosts' reports."""
        if not self.expects_hosts:
            return
        entries = self.hosts.values()
        # The directory's own count stops at its capacity, and dips while hosts list their blocks.
        blocks = sum(entry.report.counters.get("blocks", 0) for entry in entries)
        report.host_blocks = min(blocks, COUNT_MAX)
        report.directory_capacity = self.directory.entries_max
        report.counters.directory_lookups = self.lookups
        report.counters.host_upkeep_calls = self.upkeep_calls
        if not with_hosts:
            return
        left_bytes = _LOADS_BYTES_MAX
        for entry in entries:
            size_bytes = entry.report.load.ByteSize()
            if entry.is_up and 0 < size_bytes <= left_bytes:
                left_bytes -= size_bytes
                report.hosts.append(entry.report.load)

    def find(self, host: host_pb2.Host) -> HostEntry | None:
        """Return the entry of this run of a host."""
        entry = self.hosts.get(host.name)
        return entry if entry is not None and entry.report.host == host else None

    def register(self, report: host_pb2.HostReport) -> HostEntry:
        """Record a host's report.

        Raises:
            InvalidArgumentError: a later process has its name.
            TooLargeError: there are too many hosts.
        """
        entry = self.find(report.host) or self._add(report)
        was_serving = entry.is_serving
        entry.report = report
        entry.seen_s = self._running_s()
        entry.is_up = True
        if entry.is_serving != was_serving:
            self.serving += 1 if entry.is_serving else -1
            self.version += 1
        return entry

    def _add(self, report: host_pb2.HostReport) -> HostEntry:
        host = report.host
        if (earlier := self.hosts.get(host.name)) is not None:
            if earlier.is_up and earlier.report.host.incarnation > host.incarnation:
                raise InvalidArgumentError(
                    f"the host node at {earlier.report.host.address} is also named {host.name}",
                    field="name",
                )
            self.remove(earlier)
        if len(self.hosts) >= HOSTS_MAX:
            raise TooLargeError("too many hosts", field="name", limit=f"{HOSTS_MAX} hosts")
        _LOG.info("host registered: name=%s address=%s", host.name, host.address)
        self.hosts[host.name] = entry = HostEntry(
            report, Confirmation(host.name), self._running_s()
        )
        if not self._has_hosts.is_set() and self._on_first_host is not None:
            self._on_first_host()
        self._has_hosts.set()
        return entry

    def mark_down(self, entry: HostEntry) -> None:
        """Stop using a host and waiting for it, until its next poll."""
        if entry.is_serving:
            self.serving -= 1
            self.version += 1
        entry.is_up = False
        self._stop_waiting(entry, self.serial)

    def remove(self, entry: HostEntry) -> None:
        """Forget a host and its locations."""
        self.mark_down(entry)
        self._close_listing(entry)
        del self.hosts[entry.report.host.name]

    def start_listing(self, entry: HostEntry, listing: int) -> None:
        """Replace a host's locations with an empty listing."""
        self._close_listing(entry)
        entry.number = self.directory.open()
        entry.listing = listing
        self.listed[entry.number] = entry

    def _close_listing(self, entry: HostEntry) -> None:
        if entry.listing:
            del self.listed[entry.number]
            self.directory.close(entry.number)
        entry.listing = 0
        entry.is_listed = False

    def states(self, entries: Iterable[HostEntry] | None = None) -> list[host_pb2.HostState]:
        """Describe some hosts, or all by name."""
        if entries is None:
            entries = [self.hosts[name] for name in sorted(self.hosts)]
        now_s = self._running_s()
        states = [
            host_pb2.HostState(
                report=one.report, is_up=one.is_up, silent_ms=round((now_s - one.seen_s) * 1000)
            )
            for one in entries
        ]
        for state in states:
            state.report.ClearField("namespaces")  # any tenant may list the hosts
            state.report.ClearField("load")
            state.report.ClearField("erased_blocks")
        return states

    def choose(self, seed: str, zone: str, count: int) -> list[HostEntry]:
        """Return serving hosts by rendezvous hashing, those in `zone` first."""

        def rank(entry: HostEntry) -> tuple[bool, bytes]:
            host = entry.report.host
            return host.zone != zone, hashlib.blake2s(f"{seed}/{host.name}".encode()).digest()

        return heapq.nsmallest(count, [one for one in self.hosts.values() if one.is_serving], rank)

    # Changes

    @property
    def serial(self) -> int:
        """The serial for a response whose changes are read from now on."""
        return self._serials.current

    def notify(self, revision: int = 0) -> None:
        """End the waiting polls, because there is a change, or a new control revision."""
        self.revision = max(self.revision, revision)
        self._serials.advance()
        self._wake_polls()

    def _wake_polls(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def receive_poll(
        self, entry: HostEntry, stream: object, serial: int, *, may_wait: bool
    ) -> None:
        """Record what a poll on a stream confirms, and return when its response is due."""
        is_held = entry.progress.on_poll(stream, serial, may_wait=may_wait)
        self._stop_waiting(entry, entry.progress.serial)
        if is_held:
            await self._wait_changed(entry, serial)

    async def _wait_changed(self, entry: HostEntry, serial: int) -> None:
        """Hold the poll of a host that has the changes up to `serial`."""
        earliest_s = time.monotonic() + min(len(self.hosts) / _POLLS_PER_S_MAX, HOST_POLL_S)
        if self._serials.is_current(serial):
            await wait_for_event(self._changed, self._until_round_s(entry))
        await asyncio.sleep(earliest_s - time.monotonic())

    def _until_round_s(self, entry: HostEntry) -> float:
        """Return the time until a host's next round, which all members derive from Unix time.

        The host then builds one report for all members, and the hosts of a round share a read
        barrier. Members that disagree on the time or the number of hosts only lose that saving.
        """
        rounds = 1 + len(self.hosts) // _ROUND_HOSTS
        offset_s = HOST_POLL_S * (zlib.crc32(entry.report.host.name.encode()) % rounds) / rounds
        # A timer may fire early, and its round must not be chosen again.
        earliest_s = self._clock.unix_ms() / 1000 + _EARLY_S
        return _EARLY_S + (offset_s - earliest_s) % HOST_POLL_S

    def _stop_waiting(self, entry: HostEntry, serial: int) -> None:
        for settled, (wanted, pending) in self._settling.items():
            if serial >= wanted:
                pending.discard(entry)
            if not pending:
                settled.set()

    async def settle(self, deadline_s: float, wait_s_max: float | None = None) -> list[str]:
        """Wait until the serving hosts have this member's changes; return all that lack them."""
        entries = list(self.hosts.values())
        settlement = self._serials.settle([one.progress for one in entries], self.roster())
        if entries:
            self._wake_polls()
        settled, pending = asyncio.Event(), {one for one in entries if one.serves_pulls}
        if pending:
            self._settling[settled] = settlement.serial, pending
            try:
                await wait_for_event(settled, min(deadline_s / 2, wait_s_max or SETTLE_S_MAX))
            finally:
                del self._settling[settled]
        return settlement.unconfirmed()

    # Upkeep

    async def run(self) -> NoReturn:
        """Expire silent hosts, and sweep and refill the directory, until cancelled."""
        await self._has_hosts.wait()
        while True:
            self.expire(self._running_s())
            if self.directory.take_refill():
                _LOG.info("refilling the directory: locations=%d", self.directory.entries)
                self.refills += 1
            is_due = asyncio.Event()
            periodic.call_at_tick(_CHECK_S, is_due.set)
            while self.directory.needs_sweep and not is_due.is_set():
                self.directory.sweep(_SWEEP_ENTRIES)
                await asyncio.sleep(_SWEEP_PAUSE_S)
            await is_due.wait()

    def expire(self, now_s: float) -> None:
        """Mark silent hosts as down, forget the long silent ones, and update `is_partial`."""
        for name, entry in list(self.hosts.items()):
            if now_s - entry.seen_s > FORGET_AFTER_S:
                self.remove(entry)
            elif entry.is_up and now_s - entry.seen_s > DOWN_AFTER_S:
                _LOG.warning("host is silent: name=%s", name)
                self.mark_down(entry)
        connected = [entry for entry in self.hosts.values() if entry.is_up]
        if not connected or self._has_stalled():
            self._is_partial = True
            self._alone_s = now_s
        elif now_s - self._alone_s > DOWN_AFTER_S and all(one.is_listed for one in connected):
            self._is_partial = False
        self._stalled_ms = self._clock.stalled_ms()
