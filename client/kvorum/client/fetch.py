"""Fetch: brings the blocks of a hit from the nearest replicas that deliver them, in time.

Blocks are grouped by node and stream in parallel. What a node misses, spoils or holds up is asked
of the next replica; a node that holds blocks up is waited for where there is no other to ask. A
block is written by one answer at a time, so bytes never mix.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.client.destinations import Destination
from kvorum.client.fetchplan import FetchPlan
from kvorum.client.reading import GetCall, Lines, Reading, Sink
from kvorum.client.results import FetchOutcome, LocatedBlock
from kvorum.client.retries import Budgets, is_busy
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.view import View
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member

_TICK_S: Final = 0.02
_BUSY_S: Final = 0.03
_ANEW_STALLS: Final = 2
"""Stalls after which a node is asked anew that nobody can replace."""
_UNREACHED_S: Final = 0.1
"""Seconds between two attempts to reach a node that fell silent."""


@dataclass(frozen=True, slots=True)
class _Job:
    """What all calls of one fetch have in common.

    Attributes:
        group: runs the calls.
        members: the nodes that may be asked, by name.
        blocks: what is fetched, by position.
        destination: where the bytes go.
        call: what all requests have in common.
        plan: decides whom to ask.
        end: when to stop, in seconds of the monotonic clock.
        is_rest: whether it goes on with what another one began.
    """

    group: asyncio.TaskGroup
    members: Mapping[str, Member]
    blocks: Sequence[LocatedBlock]
    destination: Destination
    call: GetCall
    plan: FetchPlan
    end: float
    is_rest: bool


class Fetch:
    """One fetch.

    Args:
        lines: the ways to nodes.
        budgets: pay for hedges and retries.
        settings: waits.
        stats: counts.
    """

    def __init__(
        self, lines: Lines, budgets: Budgets, settings: ClientSettings, stats: ClientStats
    ) -> None:
        self._lines = lines
        self._health = lines.caller.health
        self._budgets = budgets
        self._hedges, self._retries = budgets
        self._settings = settings
        self._stall_s = settings.stall_s
        self._stats = stats
        self._running: dict[asyncio.Task[KvorumError | None], Reading] = {}
        self._bytes: Counter[str] = Counter()
        self._transports: Counter[str] = Counter()
        self._lock = threading.Lock()  # claims come from transfer threads, too
        self._errors: list[KvorumError] = []
        self._nodes: dict[int, str] = {}

    async def run(
        self,
        blocks: Sequence[LocatedBlock],
        destination: Destination,
        call: GetCall,
        end: float,
        earlier: FetchOutcome | None = None,
    ) -> FetchOutcome:
        """Bring blocks; never raises for a cluster in trouble. Nothing is written afterwards.

        Args:
            blocks: what to bring, a prefix.
            destination: where the bytes go; the caller finishes it.
            call: what all calls of this fetch have in common.
            end: when to stop, in seconds of the monotonic clock.
            earlier: what an earlier run for the same destination came to, to go on from.
        """
        self._stall_s = self._settings.stall_of(strong=call.view.strong)
        members = {member.name: member for member in call.view.map.members}
        tried = frozenset[str]() if earlier is None else earlier.tried
        candidates = self._candidates(call.view, members, blocks, tried)
        plan = FetchPlan(candidates, self._settings.attempts_max, self._health.allows)
        if earlier is not None:
            plan.skip(earlier.received)
            for position, nodes in earlier.spoiled.items():
                if position not in earlier.received:
                    plan.spoiled(position, nodes)
            self._nodes.update((at, earlier.sender(at)) for at in earlier.received)
            self._bytes.update(earlier.bytes_by_zone)
            self._transports.update(earlier.bytes_by_transport)
        async with asyncio.TaskGroup() as group:
            job = _Job(
                group, members, blocks, destination, call, plan, end, is_rest=earlier is not None
            )
            while (now := time.monotonic()) < end:
                for node, positions in plan.assign(now).items():
                    self._start(job, node, positions)
                if plan.settled():
                    break
                await self._wait(job)
                self._leave_stalled(job)
                self._hedge(job)
            for task in self._running:
                task.cancel()
        for reading in self._running.values():
            self._count(reading)
            if self._is_slow(reading):
                self._health.late(reading.member.name)
        self._running.clear()
        kept, reason = plan.prefix()
        return FetchOutcome(
            kept,
            reason,
            self._bytes,
            self._errors,
            plan.received(),
            self._transports,
            nodes=self._nodes,
            spoiled={} if earlier is None else earlier.spoiled,
        )

    def _candidates(
        self,
        view: View,
        members: Mapping[str, Member],
        blocks: Sequence[LocatedBlock],
        tried: Collection[str],
    ) -> list[list[str]]:
        """Return the nodes that may hold each block, those in doubt and those tried before last.

        First come those that said so, then the other replicas, each nearest first.
        """
        orders: dict[tuple[tuple[str, ...], int], list[str]] = {}
        for block in blocks:
            if (block.nodes, block.slot) not in orders:
                known = [members[name] for name in block.nodes if name in members]
                if view.strong:  # a former owner is sure to refuse
                    known = [one for one in known if one.shard == view.map.shard_of(block.slot)]
                holders = view.map.nearest(known, view.zone)
                names = [member.name for member in (*holders, *view.replicas_of(block.slot))]
                order = sorted(
                    dict.fromkeys(names),
                    key=lambda name: (self._health.doubted(name), name in tried),
                )
                orders[block.nodes, block.slot] = order
        return [orders[block.nodes, block.slot] for block in blocks]

    def _start(
        self, job: _Job, node: str, positions: Sequence[int], *, hedge: bool = False
    ) -> None:
        """Ask a node for blocks, in as many calls as the protocol wants."""
        again = job.plan.started(node, positions)
        if hedge:
            self._stats.hedges += 1
        elif again:
            self._stats.failovers += 1
        elif not job.is_rest:
            self._budgets.earn()
        for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
            batch = positions[start : start + limits.BATCH_ITEMS_MAX]
            reading = self._reading(job, node, batch)
            reading.hedged = hedge
            self._running[job.group.create_task(reading.run(job.end))] = reading

    def _reading(self, job: _Job, node: str, positions: Sequence[int]) -> Reading:
        owner = object()  # not the reading: a reference cycle would keep the destination alive

        def claim(position: int) -> bool:
            with self._lock:
                return job.plan.claim(position, owner)

        def done(position: int, outcome: MissReason | bool) -> None:
            with self._lock:
                job.plan.done(position, owner, outcome)
                if outcome is True:
                    self._nodes[position] = node
                elif outcome is False:
                    job.plan.yielded(node, position)

        blocks = {position: job.blocks[position] for position in positions}
        sink = Sink(job.destination, claim, done)
        return Reading(self._lines, job.members[node], job.call, blocks, sink)

    async def _wait(self, job: _Job) -> None:
        """Wait until an answer is over, or something else is to be done."""
        now = time.monotonic()
        timeout = max(min(job.end, now + _TICK_S, self._hedge_at(), job.plan.due()) - now, 0)
        if not self._running:
            await asyncio.sleep(timeout)
            return
        done, _ = await asyncio.wait(
            self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            reading = self._running.pop(task)
            self._count(reading)
            error = None if task.cancelled() else task.result()
            if error is not None:
                self._note_silence(job, reading, error)
                self._take_error(job, reading, error)

    def _note_silence(self, job: _Job, reading: Reading, error: KvorumError) -> None:
        """An answer failed: keep a node in mind that fell silent, or can't be reached since."""
        name, unreached = reading.member.name, isinstance(error, UnavailableError)
        if reading.dropped or self._lines.plane.closed:
            return
        if reading.silent or (unreached and job.plan.is_silent(name)):
            wait_s = _UNREACHED_S if unreached else 0.0
            job.plan.fell_silent(name, reading.positions, time.monotonic() + wait_s)

    def _count(self, reading: Reading) -> None:
        """An answer is over: count what came of it."""
        self._bytes[reading.member.zone] += reading.bytes_by_transport.total()
        self._transports.update(reading.bytes_by_transport)
        self._stats.count_corrupt(reading.corrupt, reading.reported)

    def _take_error(self, job: _Job, reading: Reading, error: KvorumError) -> None:
        self._errors.append(error)
        if not self._retries.allows(error):
            job.plan.give_up(reading.positions)
        elif is_busy(error):
            wait_s = error.retry_after_s or _BUSY_S * random.uniform(0.5, 1.5)  # noqa: S311  # jitter
            until = time.monotonic() + wait_s
            if until < job.end:
                job.plan.postpone(reading.member.name, reading.positions, until)

    def _leave_stalled(self, job: _Job) -> None:
        """Give up on answers that made no progress for long, if their blocks can go elsewhere.

        If they can't, the same node is asked anew after a while: the connection may be dead.
        """
        now = time.monotonic()
        for task, reading in self._running.items():
            silent_s = now - reading.progress_at
            if reading.dropped or silent_s < self._stall_s:
                continue
            if not reading.silent:
                reading.silent = True
                self._health.stalled(reading.member.name)
            if silent_s >= _ANEW_STALLS * self._stall_s or job.plan.hedge(reading.positions):
                job.plan.fell_silent(reading.member.name, reading.positions, now)
                reading.drop()
                task.cancel()

    def _slow_at(self, reading: Reading) -> float:
        """Return when an answer that has not begun is slower than the node usually is."""
        return reading.started_at + self._health.of(reading.member.name).reads.hedge_delay_s

    def _is_slow(self, reading: Reading) -> bool:
        return not reading.begun and time.monotonic() >= self._slow_at(reading)

    def _hedge_at(self) -> float:
        """Return when the first answer that has not begun becomes slow."""
        waited_for = (r for r in self._running.values() if not (r.begun or r.hedged or r.dropped))
        return min(map(self._slow_at, waited_for), default=float("inf"))

    def _hedge(self, job: _Job) -> None:
        """Ask another replica beside those that have not begun to answer in their usual time."""
        for reading in list(self._running.values()):
            if reading.hedged or not self._is_slow(reading):
                continue
            reading.hedged = True
            for node, positions in job.plan.hedge(reading.positions).items():
                if self._hedges.spend():
                    self._start(job, node, positions, hedge=True)
