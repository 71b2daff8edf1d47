"""H7, H8: proposals and what becomes of them, and the state machine that nothing wedges.

Linearizable reads that do not write to the log (ReadIndex; fixes H10).

A barrier records the commit index, waits for a quorum to confirm that this replica is still the
leader, and then waits until that index is applied. One heartbeat round confirms all barriers
requested before it. No clock is trusted (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
"""

from __future__ import annotations

import heapq
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

import msgspec

from kvorum.consensus.embedded.pysyncobj_loader import NO_OP, READMIT, REGULAR
from kvorum.consensus.embedded.raft_state import RaftState
from kvorum.consensus.embedded.settings import APPLY_ENTRIES_MAX
from kvorum.consensus.embedded.storage.wal_format import FOUNDED, Admission
from kvorum.consensus.embedded.transport.messages import Incarnation, Name
from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.interface import Applied, AppliedThrough
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    TooLargeError,
)

log = logging.getLogger(__name__)

_ANSWERED_MAX: Final = 1_024

ProposeDone: TypeAlias = Callable[["Applied | KvorumError"], None]
BarrierDone: TypeAlias = Callable[["int | KvorumError"], None]


class Readmission(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """An entry of the engine's own: a voter that lost its disk is known by a new incarnation.

    `founders` has the incarnations of the voters that were never replaced. The lost disk knew them,
    and without them the new one would welcome whoever comes first under their names.
    """

    node: Name
    incarnation: Incarnation
    founders: dict[Name, Incarnation] = {}


_encode: Final = msgspec.msgpack.Encoder().encode
_readmission: Final = msgspec.msgpack.Decoder(Readmission)


@dataclass(slots=True, eq=False)
class _Proposal:
    """A command and who waits for it; `index` is 0 until it is in the log."""

    command: bytes
    done: ProposeDone | None
    index: int = 0


class Proposals:
    """The way of a command from whoever proposes it through the log into the state machine.

    Attributes:
        log_capacity_bytes: bytes to which the log may grow before the disk's reserve is touched.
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
        """Proposals whose outcome is awaited."""
        return self._count

    # Proposing.

    def propose(self, command: bytes, deadline_s: float, done: ProposeDone) -> None:
        """Put a command into the log if this replica leads; see `Consensus.propose`.

        Args:
            command: what the state machine gets.
            deadline_s: a moment of the clock.
            done: called once, with the outcome.
        """
        refusal = self._refusal(command)
        if refusal is not None:
            done(refusal)
        else:
            self._enqueue(REGULAR + command, deadline_s, done)

    def propose_readmission(
        self, readmission: Readmission, deadline_s: float, done: ProposeDone
    ) -> None:
        """Let the group know a voter that lost its disk by its new incarnation."""
        node, payload = readmission.node, _encode(readmission)
        refusal = self._refusal(payload)
        if node not in self._raft.progress:
            refusal = InvalidArgumentError(f"{node!r} isn't another voter", field="node")
        if refusal is not None:
            done(refusal)
        else:
            self._enqueue(READMIT + payload, deadline_s, done)

    def _refusal(self, command: bytes) -> KvorumError | None:
        """Return why a command can't be proposed now, if it can't."""
        raft = self._raft
        limit = raft.settings.command_bytes_max
        if not command:
            return InvalidArgumentError("the command is empty", field="command")
        if len(command) > limit:
            return TooLargeError(
                f"a command of {len(command)} bytes", field="command", limit=f"{limit} bytes"
            )
        if not raft.is_leader:
            return raft.not_leader()
        target = raft.transfer_target
        if target is not None:
            return NotLeaderError(f"leadership is on its way to {target}", leader=target)
        return self._overload(len(command))

    def _overload(self, size_bytes: int) -> OverloadedError | None:
        settings = self._raft.settings
        for is_over, what, limit in (
            (
                self._count >= settings.proposals_max,
                f"{self._count} proposals wait",
                f"{settings.proposals_max} proposals",
            ),
            (
                self._bytes + size_bytes > settings.proposals_bytes_max,
                f"proposals of {self._bytes} bytes wait",
                f"{settings.proposals_bytes_max} bytes",
            ),
            (
                self._raft.wal.size_bytes > settings.log_bytes_max,
                "the log is full until a snapshot is done",
                f"{settings.log_bytes_max} bytes",
            ),
            (
                self._raft.wal.size_bytes + size_bytes > self.log_capacity_bytes,
                "the disk is almost full",
                f"{settings.disk_reserve_bytes} bytes free",
            ),
        ):
            if is_over:
                return OverloadedError(what, field="command", limit=limit)
        return None

    def _enqueue(self, command: bytes, deadline_s: float, done: ProposeDone) -> None:
        proposal = _Proposal(command, done)
        self._count += 1
        self._bytes += len(command)
        self._number += 1
        if len(self._deadlines) > 2 * self._count + _ANSWERED_MAX:
            # Answered long before their deadlines: they must not wait for those in memory.
            self._deadlines = [each for each in self._deadlines if each[2].done is not None]
            heapq.heapify(self._deadlines)
        heapq.heappush(self._deadlines, (deadline_s, self._number, proposal))
        self._queue.append(proposal)
        self._raft.host.wake()

    def _settle(self, proposal: _Proposal, outcome: Applied | KvorumError) -> None:
        """Tell whoever waits for a proposal what became of it, once."""
        done, proposal.done = proposal.done, None
        if done is not None:
            self._count -= 1
            self._bytes -= len(proposal.command)
            proposal.command = b""
            done(outcome)

    def append_queued(self) -> None:
        """Put what waits into the log, or say that nothing was proposed."""
        raft = self._raft
        while self._queue:
            proposal = self._queue.popleft()
            if proposal.done is None:
                continue
            if not raft.is_leader:
                self._settle(proposal, raft.not_leader())
                continue
            index = raft.journal.last_index + 1
            raft.journal.add(proposal.command, index, raft.term)
            proposal.index = index
            self._waiting[index] = (raft.term, proposal)

    def expire(self) -> None:
        """Answer those whose deadline has passed, and forget those that were answered."""
        deadlines = self._deadlines
        while deadlines and (deadlines[0][0] <= self._raft.now_s or deadlines[0][2].done is None):
            proposal = heapq.heappop(deadlines)[2]
            if proposal.index:
                self._settle(proposal, _unknown("the deadline passed"))
            else:
                self._settle(proposal, DeadlineError("the deadline passed; nothing was proposed"))

    def fail_all(self, refusal: KvorumError) -> None:
        """End all waiting, because this replica stops."""
        for proposal in self._queue:
            self._settle(proposal, refusal)
        for _, proposal in list(self._waiting.values()):
            self._settle(proposal, _unknown(str(refusal)))
        self._queue.clear()
        self._waiting.clear()
        self._deadlines.clear()

    # Applying.

    def apply_committed(self) -> None:
        """Apply what is committed, a bounded part of it at a time."""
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
            # H8: another leader's entry took the place of what was proposed here.
            lost = raft.not_leader("the entry was overwritten by a new leader")
            self._settle(waiting[1], outcome if waiting[0] == term else lost)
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
            raise UnknownCommandError(f"entry {index} is of kind {kind!r}", field="log")
        try:
            return Applied(index, term, self._raft.machine.apply(index, command[1:]))
        except (UnknownCommandError, MemoryError):
            raise
        except Exception as error:
            # H7: it fails on every replica alike, so it is a result; the log goes on.
            log.exception(
                "state machine failed: group=%s index=%d", self._raft.settings.group, index
            )
            return InternalError(f"the state machine failed on entry {index}: {error!r}")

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
        """H8: a snapshot holds everything up to `index`; what became of these isn't known."""
        self._raft.applied_index = index
        for at in [at for at in self._waiting if at <= index]:
            self._settle(self._waiting.pop(at)[1], _unknown("a snapshot took its place"))
        self._raft.host.publish(AppliedThrough(index, restored=True))


def _unknown(why: str) -> OutcomeUnknownError:
    return OutcomeUnknownError(f"{why}: the command may have been applied, or may still be")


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
