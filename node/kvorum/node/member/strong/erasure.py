"""Removes deleted strong data from this node's files, and reports what is left.

A small value stays in the Raft log and the last snapshot after its delete, and an idle shard would
not replace those for days. So deletes are collected into *rounds*. A round ends when the log and
the snapshot are newer than its deletes, and the collector has removed their payloads.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.consensus.machines.shard.machine import Removals, ShardMachine
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.system import periodic

DELAY_S: Final = 300.0
"""How long a round collects deletes. Each round costs a snapshot."""
URGENT_DELAY_S: Final = 15.0
"""The same if a namespace was deleted."""
_STEP_S: Final = 2.0
_ROUNDS_MAX: Final = 64


@dataclass(slots=True)
class _Round:
    """The removals from `opened_s` up to log entry `index`, which has log time `clock_ms`."""

    opened_s: float
    deletes: int = 0
    is_urgent: bool = False
    index: int = 0
    clock_ms: int = 0


class Eraser:
    """Runs the rounds of one replica.

    Args:
        erase_log: see `EmbeddedConsensus.erase`.
        deleted: numbers of the namespaces that the control group has deleted.
    """

    def __init__(
        self,
        machine: ShardMachine,
        collector: PayloadCollector,
        erase_log: Callable[[int], int],
        deleted: Container[int],
    ) -> None:
        self._machine = machine
        self._collector = collector
        self._erase_log = erase_log
        self._deleted = deleted
        self._open: _Round | None = None
        self._closed: deque[_Round] = deque()

    async def run(self) -> NoReturn:
        """Run until cancelled."""
        await periodic.every(_STEP_S, lambda: self.step(time.monotonic()))

    def counters(self, now_s: float) -> dict[str, int]:
        """Return how many deletes may still have bytes in the files, and the age of the oldest."""
        self._take_removals(now_s)
        rounds = [one for one in (*self._closed, self._open) if one is not None and one.deletes]
        return {
            "strong_unerased": sum(one.deletes for one in rounds) + self._unswept_namespaces(),
            "strong_unerased_age_s": round(now_s - rounds[0].opened_s) if rounds else 0,
        }

    def step(self, now_s: float) -> None:
        """Close the open round if it is due, and advance the closed ones."""
        self._take_removals(now_s)
        closed = self._closed
        if self._open is not None and self._is_due(self._open, now_s):
            closed.append(self._open)
            self._open = None
        erased_index = self._erase_log(closed[-1].index) if closed else 0
        collected_ms = self._collector.collected_ms
        while closed and closed[0].index <= erased_index and closed[0].clock_ms < collected_ms:
            closed.popleft()

    def _is_due(self, current: _Round, now_s: float) -> bool:
        # Before the sweep has ended, a snapshot would still contain the namespace's values.
        is_urgent = current.is_urgent and not self._unswept_namespaces()
        delay_s = URGENT_DELAY_S if is_urgent else DELAY_S
        return now_s >= current.opened_s + delay_s and len(self._closed) < _ROUNDS_MAX

    def _take_removals(self, now_s: float) -> None:
        machine = self._machine
        removals, machine.removals = machine.removals, Removals()
        if removals == Removals():
            return
        current = self._open = self._open or _Round(now_s)
        current.deletes += removals.entries + removals.namespaces
        if removals.are_unknown:
            current.deletes += 1
        if removals.are_unknown or removals.namespaces:
            current.is_urgent = True
        current.index, current.clock_ms = machine.applied, machine.clock_ms

    def _unswept_namespaces(self) -> int:
        machine = self._machine
        held = {
            number for number in machine.manifests.namespaces() if not machine.is_deleted(number)
        }
        held.update(machine.named.namespaces())
        return sum(number in self._deleted or machine.is_deleted(number) for number in held)
