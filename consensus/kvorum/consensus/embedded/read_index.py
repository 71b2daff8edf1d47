"""Linearizable reads that do not write to the log (ReadIndex; fixes H10).

A barrier records the commit index, waits for a quorum to confirm that this replica is still the
leader, and then waits until that index is applied. One heartbeat round confirms all barriers
requested before it. No clock is trusted (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from kvorum.consensus.embedded.raft_state import RaftState
from kvorum.core.errors import DeadlineError, KvorumError, OverloadedError

BarrierDone: TypeAlias = Callable[["int | KvorumError"], None]


@dataclass(slots=True, eq=False)
class _Barrier:
    deadline_s: float
    done: BarrierDone
    index: int = 0  # set when its round starts


class ReadIndex:
    """The leader's pending read barriers: queued, in the current round, or confirmed."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._queued: list[_Barrier] = []
        self._round: list[_Barrier] = []
        self._confirmed: deque[_Barrier] = deque()
        self._round_seq = 0

    def add(self, deadline_s: float, done: BarrierDone) -> None:
        """Call `done` once, when local reads are linearizable or at the time `deadline_s`."""
        raft = self._raft
        pending = len(self._queued) + len(self._round) + len(self._confirmed)
        if not raft.is_leader:
            done(raft.not_leader())
        elif pending >= raft.settings.reads_max:
            limit = f"{raft.settings.reads_max} barriers"
            done(OverloadedError(f"too many pending read barriers: {pending}", limit=limit))
        else:
            self._queued.append(_Barrier(deadline_s, done))
            raft.host.wake()

    def start_round(self) -> None:
        """Start a heartbeat round for the queued barriers, unless one is in progress."""
        raft = self._raft
        if not self._queued or self._round or not raft.is_leader:
            return
        if not raft.has_committed_in_term():
            return  # the commit index may not yet cover what an earlier leader acknowledged
        self._round, self._queued = self._queued, []
        for barrier in self._round:
            barrier.index = raft.commit_index
        self._round_seq = raft.seq + 1
        raft.broadcast_heartbeat()

    def complete(self) -> None:
        """Complete the confirmed barriers whose index has been applied."""
        if self._round and self._is_confirmed():
            self._confirmed.extend(self._round)
            self._round = []
        while self._confirmed and self._confirmed[0].index <= self._raft.applied_index:
            barrier = self._confirmed.popleft()
            barrier.done(barrier.index)

    def _is_confirmed(self) -> bool:
        acks = sum(p.acked_seq >= self._round_seq for p in self._raft.progress.values())
        return acks + 1 >= self._raft.settings.quorum

    def expire(self) -> None:
        """Fail the barriers whose deadline has passed."""
        for pending in (self._queued, self._round, self._confirmed):
            for barrier in [b for b in pending if b.deadline_s <= self._raft.now_s]:
                pending.remove(barrier)
                barrier.done(DeadlineError("timed out waiting for a quorum to confirm leadership"))

    def fail_all(self, error: KvorumError) -> None:
        """Fail every pending barrier."""
        pending = [*self._queued, *self._round, *self._confirmed]
        self._queued, self._round, self._confirmed = [], [], deque()
        for barrier in pending:
            barrier.done(error)
