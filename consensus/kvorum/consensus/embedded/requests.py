"""Pending client requests on a replica: proposals (H7, H8) and read barriers (H10).

`Proposals` tracks each command from the queue through the log to the state machine.

`ReadIndex` serves linearizable reads without writing to the log. A barrier records the commit
index, waits for a quorum to confirm that this replica is still the leader, and then waits until
that index is applied. One heartbeat round confirms all barriers requested before it. No clock is
trusted (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

import msgspec

from kvorum.consensus.embedded.pysyncobj_loader import NO_OP, READMIT, REGULAR
from kvorum.consensus.embedded.raft_state import RaftState
from kvorum.consensus.embedded.storage.wal_format import FOUNDED, Admission
from kvorum.consensus.embedded.transport.messages import Incarnation, Name
from kvorum.consensus.errors import UnknownCommandError, outcome_unknown
from kvorum.consensus.interface import Applied, AppliedThrough
from kvorum.consensus.outcomes import apply_entry
from kvorum.consensus.settings import APPLY_ENTRIES_MAX
from kvorum.consensus.validation import command_error, queue_error
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    NotLeaderError,
    OverloadedError,
)

_COMPLETED_MAX: Final = 1_024

ProposeDone: TypeAlias = Callable[["Applied | KvorumError"], None]
BarrierDone: TypeAlias = Callable[["int | KvorumError"], None]


class Readmission(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A log entry that readmits a voter that lost its disk, under a new incarnation.

    `founders` lists the incarnations of the voters that were never replaced. Without it, the new
    disk would accept any incarnation that first connects under those names.
    """

    node: Name
    incarnation: Incarnation
    founders: dict[Name, Incarnation] = {}


_encode: Final = msgspec.msgpack.Encoder().encode
_readmission: Final = msgspec.msgpack.Decoder(Readmission)


@dataclass(slots=True, eq=False)
class _Proposal:
    """A command and its callback. `index` is 0 until it is appended to the log."""

    command: bytes
    done: ProposeDone | None
    index: int = 0


class Proposals:
    """Queues, appends and applies commands, and reports each proposal's outcome.

    Attributes:
        log_capacity_bytes: the size that the log may reach before it uses the disk reserve.
    """

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self.log_capacity_bytes = float("inf")
        self._queue: deque[_Proposal] = deque()
        self._waiting: dict[int, tuple[int, _Proposal]] = {}
        self._deadlines: list[tuple[float, int, _Proposal]] = []
        self._count = self._bytes = self._number = 0

    @property
    def pending(self) -> int:
        """Number of proposals that have no outcome yet."""
        return self._count

    # Proposing.

    def propose(self, command: bytes, deadline_s: float, done: ProposeDone) -> None:
        """Queue a command with an absolute deadline; see `Consensus.propose`."""
        rejection = self._check(command)
        if rejection is not None:
            done(rejection)
        else:
            self._enqueue(REGULAR + command, deadline_s, done)

    def propose_readmission(
        self, readmission: Readmission, deadline_s: float, done: ProposeDone
    ) -> None:
        """Queue a readmission entry."""
        node, payload = readmission.node, _encode(readmission)
        rejection = self._check(payload)
        if node not in self._raft.progress:
            rejection = InvalidArgumentError(f"{node!r} is not another voter", field="node")
        if rejection is not None:
            done(rejection)
        else:
            self._enqueue(READMIT + payload, deadline_s, done)

    def _check(self, command: bytes) -> KvorumError | None:
        """Return the error that prevents proposing `command` now, if any."""
        raft = self._raft
        if error := command_error(command, raft.settings.command_bytes_max):
            return error
        if not raft.is_leader:
            return raft.not_leader()
        target = raft.transfer_target
        if target is not None:
            return NotLeaderError(f"leadership is being transferred to {target}", leader=target)
        return self._overload(len(command))

    def _overload(self, size_bytes: int) -> OverloadedError | None:
        settings, log_bytes = self._raft.settings, self._raft.wal.size_bytes
        total_bytes = self._bytes + size_bytes
        if full := queue_error(
            self._count, settings.proposals_max, total_bytes, settings.proposals_bytes_max
        ):
            return full
        if log_bytes > settings.log_bytes_max:
            message = "the log is full until a snapshot completes"
            limit = f"{settings.log_bytes_max} bytes"
        elif log_bytes + size_bytes > self.log_capacity_bytes:
            message, limit = "the disk is almost full", f"{settings.disk_reserve_bytes} bytes free"
        else:
            return None
        return OverloadedError(message, field="command", limit=limit)

    def _enqueue(self, command: bytes, deadline_s: float, done: ProposeDone) -> None:
        proposal = _Proposal(command, done)
        self._count += 1
        self._bytes += len(command)
        self._number += 1
        if len(self._deadlines) > 2 * self._count + _COMPLETED_MAX:
            # Drop completed proposals rather than keep them until their deadlines.
            self._deadlines = [each for each in self._deadlines if each[2].done is not None]
            heapq.heapify(self._deadlines)
        heapq.heappush(self._deadlines, (deadline_s, self._number, proposal))
        self._queue.append(proposal)
        self._raft.host.wake()

    def _complete(self, proposal: _Proposal, outcome: Applied | KvorumError) -> None:
        """Report a proposal's outcome, at most once."""
        done, proposal.done = proposal.done, None
        if done is not None:
            self._count -= 1
            self._bytes -= len(proposal.command)
            proposal.command = b""
            done(outcome)

    def append_queued(self) -> None:
        """Append the queued proposals to the log, or fail them if this is not the leader."""
        raft = self._raft
        while self._queue:
            proposal = self._queue.popleft()
            if proposal.done is None:
                continue
            if not raft.is_leader:
                self._complete(proposal, raft.not_leader())
                continue
            index = raft.journal.last_index + 1
            raft.journal.add(proposal.command, index, raft.term)
            proposal.index = index
            self._waiting[index] = (raft.term, proposal)

    def next_deadline_s(self) -> float:
        """Return the earliest deadline. Call it after `expire`."""
        return self._deadlines[0][0] if self._deadlines else math.inf

    def expire(self) -> None:
        """Fail the proposals whose deadline has passed, and drop completed ones."""
        deadlines = self._deadlines
        while deadlines and (deadlines[0][0] <= self._raft.now_s or deadlines[0][2].done is None):
            proposal = heapq.heappop(deadlines)[2]
            if proposal.index:
                self._complete(proposal, outcome_unknown("deadline exceeded"))
            else:
                self._complete(proposal, DeadlineError("deadline exceeded; nothing was proposed"))

    def fail_all(self, rejection: KvorumError) -> None:
        """Fail every pending proposal because the replica is stopping."""
        for proposal in self._queue:
            self._complete(proposal, rejection)
        for _, proposal in list(self._waiting.values()):
            self._complete(proposal, outcome_unknown(str(rejection)))
        self._queue.clear()
        self._waiting.clear()
        self._deadlines.clear()

    # Applying.

    def apply_committed(self) -> None:
        """Apply up to `APPLY_ENTRIES_MAX` committed entries."""
        raft = self._raft
        first = raft.applied_index + 1
        count = min(raft.commit_index - raft.applied_index, APPLY_ENTRIES_MAX)
        if count <= 0:
            return
        at = first - raft.journal.first_index
        for command, index, term in raft.journal[at : at + count]:
            outcome = self._apply(command, index, term)
            raft.applied_index = index
            waiting = self._waiting.pop(index, None)
            if waiting is None:
                continue
            # A different term means that another leader's entry replaced the proposal (H8).
            if waiting[0] != term:
                outcome = raft.not_leader("the entry was overwritten by a new leader")
            self._complete(waiting[1], outcome)
        raft.host.publish(AppliedThrough(raft.applied_index))
        if raft.commit_index > raft.applied_index:
            raft.host.wake()

    def _apply(self, command: bytes, index: int, term: int) -> Applied | KvorumError:
        kind = command[:1]
        if kind == NO_OP:
            return Applied(index, term, b"")
        if kind == READMIT:
            self._readmit(index, command[1:])
            return Applied(index, term, b"")
        if kind != REGULAR:
            raise UnknownCommandError(f"entry {index} has unknown kind {kind!r}", field="log")
        return apply_entry(self._raft.machine, self._raft.settings.group, index, term, command[1:])

    def _readmit(self, index: int, payload: bytes) -> None:
        raft = self._raft
        readmission = _readmission.decode(payload)
        for node, incarnation in readmission.founders.items():
            if (
                node in raft.settings.voters
                and node != readmission.node
                and node not in raft.readmitted
            ):
                raft.readmitted[node] = Admission(incarnation, FOUNDED)
                raft.host.readmit(node, raft.readmitted[node])
        if readmission.node in raft.settings.voters:
            admission = Admission(readmission.incarnation, index)
            raft.readmitted[readmission.node] = admission
            raft.host.readmit(readmission.node, admission)

    def skip_to(self, index: int) -> None:
        """Skip to an installed snapshot. Proposals that it covers have unknown outcomes (H8)."""
        self._raft.applied_index = index
        for at in [at for at in self._waiting if at <= index]:
            self._complete(
                self._waiting.pop(at)[1], outcome_unknown("a snapshot replaced the entry")
            )
        self._raft.host.publish(AppliedThrough(index, restored=True))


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

    @property
    def pending(self) -> int:
        """Number of barriers that have no outcome yet."""
        return len(self._queued) + len(self._round) + len(self._confirmed)

    def add(self, deadline_s: float, done: BarrierDone) -> None:
        """Call `done` once, when local reads are linearizable or at the time `deadline_s`."""
        raft, pending = self._raft, self.pending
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

    def next_deadline_s(self) -> float:
        """Return the earliest deadline."""
        pending = (*self._queued, *self._round, *self._confirmed)
        return min([barrier.deadline_s for barrier in pending], default=math.inf)

    def expire(self) -> None:
        """Fail the barriers whose deadline has passed."""
        if not self.pending:
            return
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
