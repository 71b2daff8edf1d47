"""Raft leader election and log replication, built on pysyncobj's `SyncObj`.

pysyncobj holds the term, role and indexes, grants and counts votes, appends or truncates a
follower's entries and records match indexes. Everything else is implemented here or in the
components that `Raft` owns. This is the only module that uses `SyncObj`'s private members.

H1 to H11 refer to the pysyncobj defects listed, with their fixes, in docs/design/consensus.md.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, TypeAlias

from kvorum.consensus.embedded.ports import Ports
from kvorum.consensus.embedded.pysyncobj_loader import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    Node,
    SyncObj,
    SyncObjConf,
    Transport,
)
from kvorum.consensus.embedded.raft_state import InvariantError, Progress, RaftHost
from kvorum.consensus.embedded.requests import Proposals, ReadIndex
from kvorum.consensus.embedded.settings import BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, EmbeddedSettings
from kvorum.consensus.embedded.snapshots import Snapshot, SnapshotReceiver, SnapshotStore
from kvorum.consensus.embedded.storage.wal import Entry, Wal, WalJournal
from kvorum.consensus.embedded.storage.wal_format import Admission, VoterState
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from kvorum.consensus.interface import LeaderChanged, StateMachine
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    NotLeaderError,
    OverloadedError,
    UnavailableError,
)

log = logging.getLogger(__name__)

_BROADCAST_ENTRIES_MIN: Final = 4
"""A commit of this many entries is announced at once. Followers would otherwise learn of it with
the next entries, and apply it while the leader waits for their acknowledgement."""
_NEXT_INDEX_MIN: Final = 2
"""Lowest index ever sent: every log starts with the same entry 1."""

TransferDone: TypeAlias = Callable[["KvorumError | None"], None]
_MessageCache: TypeAlias = dict[tuple[int, int], AppendEntries]
"""Messages of one round by (next index, has entries), shared by peers at the same position."""


@dataclass(slots=True)
class _Transfer:
    target: str
    deadline_s: float
    done: TransferDone
    timeout_now_sent: bool = False


class _UpstreamTransport(Transport):
    """Intercepts the messages that pysyncobj sends."""

    raft: Raft

    def send(self, node: Node, message: Mapping[str, Any]) -> bool:
        self.raft.send_from_upstream(node, message)
        return True


class Raft(SyncObj):
    """The Raft algorithm for one replica, driven by `receive`, `tick` and `work`.

    `machine` must already be restored from `snapshot`, and `journal` aligned with it.

    Attributes:
        seq: highest sequence number of an `AppendEntries` so far; followers echo it in responses.
        next_heartbeat_s: when the leader's next heartbeat is due.
        readmitted: voter incarnations recorded by applied log entries; part of every snapshot.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - wires together all parts of a replica
        self,
        settings: EmbeddedSettings,
        machine: StateMachine,
        ports: Ports,
        host: RaftHost,
        wal: Wal,
        journal: WalJournal,
        snapshot: Snapshot,
        readmitted: dict[str, Admission],
    ) -> None:
        self.settings, self.machine, self.ports, self.host = settings, machine, ports, host
        self.wal, self.journal, self.readmitted = wal, journal, readmitted
        self.nodes = {name: Node(name) for name in sorted(settings.voters)}
        self.progress = {name: Progress() for name in settings.peers}
        self.seq = 0
        self.proposals = Proposals(self)
        self.reads = ReadIndex(self)
        self.snapshots = SnapshotStore(self, snapshot)
        self._snapshot_receiver = SnapshotReceiver(self, self.snapshots)
        self._received_seq: dict[str, int] = {}
        self._leader_seen_s = float("-inf")
        self.next_heartbeat_s = 0.0
        self._vote_granted = False
        self._pre_votes: set[str] | None = None
        self._votes: frozenset[str] = frozenset()
        self._vote_mark = 0
        self._transfer: _Transfer | None = None
        self._announced_leader: str | None = None
        transport = _UpstreamTransport(None, self.nodes[settings.node], set())
        transport.raft = self
        super().__init__(
            self.nodes[settings.node],
            [self.nodes[name] for name in settings.peers],
            SyncObjConf(
                autoTick=False,
                raftMinTimeout=settings.election_min_s,
                raftMaxTimeout=settings.election_max_s,
                appendEntriesPeriod=settings.heartbeat_s,
                leaderFallbackTimeout=settings.quorum_silence_s,
                connectionTimeout=settings.election_max_s,
                appendEntriesUseBatch=True,
                dynamicMembershipChange=False,
                useFork=False,
                journalFile=journal,
            ),
            nodeClass=Node,
            transport=transport,
        )
        if snapshot.index:
            self.applied_index = snapshot.index
            self._SyncObj__raftCommitIndex = max(self.commit_index, snapshot.index)

    # State.

    @property
    def now_s(self) -> float:
        """Monotonic time."""
        return self.ports.clock.now_s()

    @property
    def term(self) -> int:
        """Highest term seen."""
        return self._SyncObj__raftCurrentTerm

    @property
    def state(self) -> int:
        """`FOLLOWER`, `CANDIDATE` or `LEADER`."""
        return self._SyncObj__raftState

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads its term."""
        return self._SyncObj__raftState == LEADER

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        """Highest index applied to the state machine."""
        return self._SyncObj__raftLastApplied

    @applied_index.setter
    def applied_index(self, index: int) -> None:
        self._SyncObj__raftLastApplied = index

    @property
    def leader_name(self) -> str | None:
        """The current leader, if known."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else leader.id

    @property
    def may_vote(self) -> bool:
        """Whether this replica is a voter; false while it catches up after losing its disk."""
        return self.wal.voter_state is VoterState.MEMBER

    @property
    def transfer_target(self) -> str | None:
        """Target of the leadership transfer in progress."""
        return None if self._transfer is None else self._transfer.target

    @property
    def is_idle(self) -> bool:
        """Whether the leader is known and nothing is pending, so that a tick needs no `work`."""
        return (
            self._announced_leader is not None
            and self._announced_leader == self.leader_name
            and self._transfer is None
            and self.applied_index == self.journal.last_index
            and not self.reads.pending
        )

    def match_index(self, peer: str) -> int:
        """Return the highest index known to be durable on `peer`. Leader only."""
        return self._SyncObj__raftMatchIndex.get(self.nodes[peer], 0)

    def silent_s(self, peer: str) -> float:
        """Return the time since the last response from `peer`. Leader only."""
        return self.now_s - self._SyncObj__lastResponseTime[self.nodes[peer]]

    def connected(self, peer: str) -> bool:
        """Whether `peer` is connected and the handshake is complete."""
        return self.nodes[peer] in self._SyncObj__connectedNodes

    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed the no-op entry that opened its term."""
        first = self._SyncObj__noopIDx
        return first is not None and self.commit_index >= first

    def not_leader(self, message: str = "this replica is not the leader") -> NotLeaderError:
        """Return an error that names the current leader, if known."""
        return NotLeaderError(message, leader=self.leader_name)

    # Inputs.

    def receive(self, peer: str, message: RaftMessage) -> None:
        """Handle a message from a peer that has completed the handshake."""
        match message:
            case AppendEntries():
                self._on_append(peer, message)
            case AppendEntriesReply():
                self._on_append_reply(peer, message)
            case PreVote():
                self._on_pre_vote(peer, message)
            case PreVoteReply():
                self._on_pre_vote_reply(peer, message)
            case RequestVote():
                self._on_request_vote(peer, message)
            case VoteReply():
                self._on_vote_reply(peer, message)
            case InstallSnapshot():
                self._on_snapshot(peer, message)
            case InstallSnapshotReply():
                self._on_snapshot_reply(peer, message)
            case TimeoutNow():
                self._on_timeout_now(peer, message)

    def is_repeat(self, peer: str, message: RaftMessage) -> bool:
        """Whether a message is an idle heartbeat or its response, which only shows liveness.

        Call it before `receive`. Such a message needs no `work`, and its response may be delayed.
        """
        if message.term != self.term:
            return False
        if isinstance(message, AppendEntries):
            is_known = message.seq == self._received_seq.get(peer)
            return is_known and not message.entries and self.leader_name == peer
        if isinstance(message, AppendEntriesReply) and self.is_leader:
            is_known = message.seq == self.progress[peer].acked_seq
            return is_known and message.matches and message.next_index == self.match_index(peer) + 1
        return False

    def tick(self, late_s: float) -> None:
        """Run the timers: election, check-quorum, heartbeat, deadlines and snapshots.

        `late_s` is how long after its scheduled time this call is.
        """
        if late_s > self.settings.heartbeat_s:
            self._discount_stall(late_s)
        self._check_election_timeout()
        if self.is_leader and self.now_s >= self._quorum_deadline_s():
            self._become_follower(None)
        if self.is_leader and self.now_s >= self.next_heartbeat_s:
            self._send_periodic_heartbeats()
        self.proposals.expire()
        self.reads.expire()
        self.snapshots.maybe_create()

    def next_deadline_s(self) -> float:
        """Return the earliest time at which `tick` may have something to do."""
        deadlines = [self.proposals.next_deadline_s(), self.reads.next_deadline_s()]
        if self._transfer is not None:
            deadlines.append(self._transfer.deadline_s)
        if self.is_leader:
            deadlines += [self.next_heartbeat_s, self._quorum_deadline_s()]
        elif self.may_vote:
            deadlines.append(self._SyncObj__raftElectionDeadline)
        return min(deadlines)

    def work(self) -> None:
        """Make all possible progress: append, commit, apply, serve reads, flush and replicate."""
        self._elect_sole_voter()
        self.proposals.append_queued()
        commit_index = self.commit_index
        if self.is_leader:
            self._advance_commit()
        self.proposals.apply_committed()
        self.reads.complete()
        self.reads.start_round()
        if not self.progress:  # a sole voter
            self.reads.complete()
        self.wal.flush()
        if self.is_leader:
            self._replicate(heartbeat=False)
        if self.commit_index - commit_index >= _BROADCAST_ENTRIES_MIN:
            self.broadcast_commit()
        self._advance_transfer()
        self._announce_leader()

    def stop(self, error: KvorumError) -> None:
        """Fail all pending requests with `error` and give up leadership."""
        self.proposals.fail_all(error)
        self.reads.fail_all(error)
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.done(error)
        self.snapshots.release_build()
        self._become_follower(None)
        self._announce_leader()

    def peer_up(self, peer: str) -> None:
        """Handle a new connection; messages in flight on the previous one are lost."""
        node = self.nodes[peer]
        self._SyncObj__onNodeConnected(node)
        if self.is_leader:
            progress = self.progress[peer]
            progress.inflight.clear()
            progress.reset_seq = self.seq
            match = self.match_index(peer)
            if match:
                self._SyncObj__raftNextIndex[node] = match + 1
        self.host.wake()

    def peer_down(self, peer: str) -> None:
        """Handle a lost connection."""
        self._SyncObj__onNodeDisconnected(self.nodes[peer])
        self.progress[peer].inflight.clear()
        self.snapshots.stop_sending(peer)

    def reset_progress(self, peer: str) -> None:
        """Forget what `peer` has acknowledged, because its disk was replaced."""
        if self.is_leader and peer in self.progress:
            self._SyncObj__raftMatchIndex[self.nodes[peer]] = 0
            self._SyncObj__raftNextIndex[self.nodes[peer]] = self.journal.last_index + 1
            self.progress[peer] = Progress(reset_seq=self.seq)

    # Outgoing messages.

    def send(self, peer: str, message: RaftMessage) -> None:
        """Send a message once the current term and vote are durable."""
        self.host.post(peer, message, self.wal.ballot_mark)

    def send_from_upstream(self, node: Node, message: Mapping[str, Any]) -> None:
        """Translate a pysyncobj response into a Kvorum message, which includes the term (H5)."""
        match message["type"]:
            case "response_vote":
                self._vote_granted = True
                self.host.post(node.id, VoteReply(self.term, granted=True), self.wal.appended)
            case "next_node_idx":
                self._reply(
                    node.id,
                    message["next_node_idx"],
                    matches=message["success"],
                    rejected=message["reset"],
                )
            case other:
                raise InvariantError(f"unexpected message type from pysyncobj: {other!r}")

    def _reply(self, peer: str, next_index: int, *, matches: bool, rejected: bool) -> None:
        """Respond to an `AppendEntries` once the acknowledged entries are durable."""
        needs_sync = matches and next_index - 1 > self.wal.durable_index
        mark = self.wal.appended if needs_sync else self.wal.ballot_mark
        seq = self._received_seq.get(peer, 0)
        self.host.post(
            peer, AppendEntriesReply(self.term, seq, next_index, matches, rejected), mark
        )

    # Role changes.

    def _SyncObj__setState(self, newState: int) -> None:  # noqa: N803 - pysyncobj's name
        was_leader = self.is_leader
        super()._SyncObj__setState(newState)
        if was_leader and newState != LEADER:
            self.reset_election_timer()
            self.reads.fail_all(self.not_leader("this replica lost leadership"))
            self.snapshots.stop_sending_all()

    def _SyncObj__onBecomeLeader(self) -> None:
        self.progress = {name: Progress() for name in self.settings.peers}
        super()._SyncObj__onBecomeLeader()
        self.host.wake()

    def _step_down(self, term: int) -> None:
        """Adopt a higher term whose leader is not yet known."""
        self._SyncObj__setCurrentTerm(term, None)
        self._become_follower(None)

    def _become_follower(self, leader: str | None) -> None:
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None if leader is None else self.nodes[leader]

    def _accept_leader(self, peer: str, term: int) -> bool:
        """Follow `peer`; if its term is stale, send it the current one and return False (H5)."""
        if term < self.term:
            self._reply(peer, 0, matches=False, rejected=False)
            return False
        if self.is_leader and term == self.term:
            raise InvariantError(f"two leaders in term {term}: {self.settings.node} and {peer}")
        if term > self.term:
            self._SyncObj__transferInProgress = False
            self._SyncObj__setCurrentTerm(term, None)
        self._leader_seen_s = self.now_s
        self._pre_votes = None
        if not self._SyncObj__transferInProgress:
            self.reset_election_timer()
        self._become_follower(peer)
        return True

    def _announce_leader(self) -> None:
        """Publish a leader change, and complete a transfer to the new leader."""
        leader = self.leader_name
        if leader == self._announced_leader:
            return
        self._announced_leader = leader
        self.host.publish(LeaderChanged(leader, self.term))
        transfer = self._transfer
        if transfer is not None and leader == transfer.target:
            self._transfer = None
            transfer.done(None)

    def _quorum_deadline_s(self) -> float:
        """Return when this leader steps down, unless a quorum responds before."""
        seen_s = [self._SyncObj__lastResponseTime[self.nodes[peer]] for peer in self.progress]
        seen_s.append(math.inf)  # this replica
        seen_s.sort(reverse=True)
        return seen_s[self.settings.quorum - 1] + self.settings.quorum_silence_s

    def _discount_stall(self, stall_s: float) -> None:
        """Extend the timeouts by a local event-loop stall, during which messages went unread.

        This can only delay elections; the safety of reads does not depend on any clock.
        """
        self._SyncObj__raftElectionDeadline += stall_s
        for node, seen_s in self._SyncObj__lastResponseTime.items():
            self._SyncObj__lastResponseTime[node] = min(self.now_s, seen_s + stall_s)

    # Elections, with pre-vote and leader stickiness (H5, H6).

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self.host.election_timeout_s()

    def reset_election_timer(self) -> None:
        """Start a new election timeout."""
        self._SyncObj__raftElectionDeadline = self.now_s + self._SyncObj__generateRaftTimeout()

    def _has_active_leader(self) -> bool:
        return self.is_leader or self.now_s - self._leader_seen_s < self.settings.election_min_s

    def _check_election_timeout(self) -> None:
        """Start a pre-vote once the timeout has passed; a sole voter campaigns immediately."""
        if self.is_leader or not self.may_vote:
            return
        is_alone = not self.settings.peers and self.state != CANDIDATE
        if not is_alone and self.now_s < self._SyncObj__raftElectionDeadline:
            return
        self.reset_election_timer()
        if self._SyncObj__transferInProgress or not self.settings.peers:
            self._campaign()
            return
        self._SyncObj__raftLeader = None
        self._pre_votes = {self.settings.node}
        _, last_index, last_term = self.journal[-1]
        for peer in self.settings.peers:
            self.send(peer, PreVote(self.term, last_index, last_term))

    def _campaign(self) -> None:
        """Start a new term, vote for this replica and request the other votes."""
        transfer = self._SyncObj__transferInProgress
        self._SyncObj__transferInProgress = False
        self._pre_votes = None
        self.reset_election_timer()
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(CANDIDATE)
        self._SyncObj__setCurrentTerm(self.term + 1, self.settings.node)
        self._SyncObj__votesCount = 1
        self._votes = frozenset({self.settings.node})
        self._vote_mark = self.wal.appended
        _, last_index, last_term = self.journal[-1]
        request = RequestVote(self.term, last_index, last_term, transfer)
        for peer in self.settings.peers:
            self.host.post(peer, request, self._vote_mark)
        self.host.wake()

    def _elect_sole_voter(self) -> None:
        """Become leader of a single-voter group once the self-vote is durable."""
        if (
            self.state == CANDIDATE
            and not self.settings.peers
            and self.wal.durable >= self._vote_mark
        ):
            self._SyncObj__onBecomeLeader()

    def _on_pre_vote(self, peer: str, message: PreVote) -> None:
        _, last_index, last_term = self.journal[-1]
        granted = (
            self.may_vote
            and message.term >= self.term
            and not self._has_active_leader()
            and (message.last_term, message.last_index) >= (last_term, last_index)
        )
        self.send(peer, PreVoteReply(self.term, message.term, granted))

    def _on_pre_vote_reply(self, peer: str, message: PreVoteReply) -> None:
        if message.term > self.term and not message.granted:
            self._step_down(message.term)
            return
        if self._pre_votes is None or self.is_leader or message.request_term != self.term:
            return
        if message.granted:
            self._pre_votes.add(peer)
            if len(self._pre_votes) >= self.settings.quorum:
                self._campaign()

    def _on_request_vote(self, peer: str, message: RequestVote) -> None:
        if message.term > self.term and self._has_active_leader() and not message.transfer:
            self.send(peer, VoteReply(self.term, granted=False))
            return
        self._vote_granted = False
        if self.may_vote:
            self._SyncObj__onMessageReceived(
                self.nodes[peer],
                {
                    "type": "request_vote",
                    "term": message.term,
                    "last_log_index": message.last_index,
                    "last_log_term": message.last_term,
                },
            )
        elif message.term > self.term:
            self._step_down(message.term)
        if not self._vote_granted:
            self.send(peer, VoteReply(self.term, granted=False))

    def _on_vote_reply(self, peer: str, message: VoteReply) -> None:
        """Count each voter at most once."""
        if message.term > self.term:
            self._step_down(message.term)
        elif message.granted and message.term == self.term and peer not in self._votes:
            self._votes |= {peer}
            self._SyncObj__onMessageReceived(
                self.nodes[peer], {"type": "response_vote", "term": message.term}
            )

    # Leadership transfer.

    def transfer(self, target: str, deadline_s: float, done: TransferDone) -> None:
        """Transfer leadership before the absolute time `deadline_s`; see `Consensus.transfer`."""
        if not self.is_leader:
            done(self.not_leader())
        elif target not in self.progress:
            done(InvalidArgumentError(f"{target!r} is not another voter of this group", field="to"))
        elif self._transfer is not None:
            done(OverloadedError(f"leadership transfer to {self._transfer.target} is in progress"))
        elif not self.connected(target):
            done(UnavailableError(f"transfer target {target} is not connected", field="to"))
        else:
            self._transfer = _Transfer(target, deadline_s, done)
            self.host.wake()

    def _advance_transfer(self) -> None:
        """Send `TimeoutNow` once the target has caught up."""
        transfer = self._transfer
        if transfer is None:
            return
        if self.now_s >= transfer.deadline_s:
            self._transfer = None
            transfer.done(DeadlineError(f"leadership transfer to {transfer.target} timed out"))
        elif (
            self.is_leader
            and not transfer.timeout_now_sent
            and self.match_index(transfer.target) == self.journal.last_index
        ):
            transfer.timeout_now_sent = True
            self.send(transfer.target, TimeoutNow(self.term))

    def _on_timeout_now(self, peer: str, message: TimeoutNow) -> None:
        if message.term == self.term and self.leader_name == peer and self.may_vote:
            self._SyncObj__raftElectionDeadline = 0.0
            self._SyncObj__transferInProgress = True
            self._check_election_timeout()

    # Replication: follower.

    def _on_append(self, peer: str, message: AppendEntries) -> None:
        self._received_seq[peer] = message.seq
        if not self._accept_leader(peer, message.term):
            return
        if message.prev_index == 0:
            # A heartbeat that skips the log consistency check must not move the commit index (H1).
            self._reply(peer, 0, matches=False, rejected=False)
            return
        prev, prev_term, entries = self._skip_known_entries(message)
        if prev < self.journal.first_index:
            # These entries were compacted here, so they are committed.
            self._reply(peer, self.commit_index + 1, matches=True, rejected=False)
        elif self.journal.term_at(prev) != prev_term:
            self._reply(peer, self._conflict_hint(prev), matches=False, rejected=True)
        elif not entries:
            # Nothing new. pysyncobj would truncate later entries, even acknowledged ones (H2).
            self._reply(peer, prev + 1, matches=True, rejected=False)
            if self._commit_to(min(message.commit, prev)):
                self.host.wake()
        else:
            self._append_entries(peer, message, (prev, prev_term), entries)

    def _skip_known_entries(self, message: AppendEntries) -> tuple[int, int, list[Entry]]:
        """Return the index and term of the last entry already in the log, and the rest (H2)."""
        journal = self.journal
        prev, prev_term = message.prev_index, message.prev_term
        known = 0
        matches = prev < journal.first_index or journal.term_at(prev) == prev_term
        for term, _ in message.entries if matches else ():
            index = prev + 1
            if index > journal.first_index and journal.term_at(index) != term:
                break
            prev, prev_term = index, term
            known += 1
        rest = enumerate(islice(message.entries, known, None), prev + 1)
        return prev, prev_term, [(command, index, term) for index, (term, command) in rest]

    def _append_entries(
        self, peer: str, message: AppendEntries, prev: tuple[int, int], entries: list[Entry]
    ) -> None:
        """Append entries, truncating any that conflict with them."""
        if prev[0] < self.commit_index:
            raise InvariantError(f"leader {peer} would truncate committed entry {prev[0] + 1}")
        self._SyncObj__onMessageReceived(
            self.nodes[peer],
            {
                "type": "append_entries",
                "term": message.term,
                "commit_index": message.commit,
                "entries": entries,
                "prevLogIdx": prev[0],
                "prevLogTerm": prev[1],
            },
        )
        self.host.wake()

    def _commit_to(self, index: int) -> bool:
        """Raise the commit index to `index`; return whether it moved."""
        if index <= self.commit_index:
            return False
        self._SyncObj__raftCommitIndex = index
        self.journal.setRaftCommitIndex(index)
        return True

    def _conflict_hint(self, prev: int) -> int:
        """Return the index that the leader should try next, skipping the conflicting term (H9)."""
        journal = self.journal
        if prev > journal.last_index:
            return journal.last_index + 1
        term, hint = journal.term_at(prev), prev
        floor = max(journal.first_index, self.commit_index)
        while hint - 1 > floor and journal.term_at(hint - 1) == term:
            hint -= 1
        return max(hint, floor + 1)

    def erase(self, index: int) -> None:
        """See `SnapshotStore.erase`."""
        self._snapshot_receiver.drop_obsolete()
        self.snapshots.erase(index)

    def _on_snapshot(self, peer: str, message: InstallSnapshot) -> None:
        if self._accept_leader(peer, message.term):
            self._snapshot_receiver.receive(peer, message)

    def skip_to(self, index: int) -> None:
        """Advance the commit and applied indexes to an installed snapshot."""
        self._commit_to(index)
        self.proposals.skip_to(index)

    # Replication: leader.

    def _on_append_reply(self, peer: str, message: AppendEntriesReply) -> None:
        """Update a follower's progress, from responses of the current term only (H5)."""
        if message.term > self.term:
            self._step_down(message.term)
            return
        if message.term < self.term or not self.is_leader:
            return
        if message.matches and message.next_index - 1 > self.journal.last_index:
            self.host.disconnect(peer)  # it acknowledges entries that were never sent
            return
        progress, node = self.progress[peer], self.nodes[peer]
        # Pipelined messages are all rejected for one conflict; only the first counts (H9).
        rejected = message.rejected and message.seq > progress.reset_seq
        if rejected and message.next_index <= self.match_index(peer):
            self._log_lost_entries(peer, message.next_index)
            self.host.disconnect(peer)
            return
        while progress.inflight and progress.inflight[0] <= message.seq:
            progress.inflight.popleft()
        progress.acked_seq = max(progress.acked_seq, message.seq)
        before = self._SyncObj__raftNextIndex[node]
        next_index = max(message.next_index, _NEXT_INDEX_MIN)
        rewind = rejected and next_index < before
        if rewind:
            progress.inflight.clear()
            progress.reset_seq = self.seq
        self._SyncObj__onMessageReceived(
            node,
            {
                "type": "next_node_idx",
                "reset": rewind,
                "success": message.matches,
                "next_node_idx": next_index,
            },
        )
        if not rewind:
            # pysyncobj would resend the entries in flight.
            self._SyncObj__raftNextIndex[node] = max(self._SyncObj__raftNextIndex[node], before)

    def _on_snapshot_reply(self, peer: str, message: InstallSnapshotReply) -> None:
        if message.term > self.term:
            self._step_down(message.term)
            return
        if message.term < self.term or not self.is_leader or peer not in self.snapshots.transfers:
            return
        node = self.nodes[peer]
        self._SyncObj__lastResponseTime[node] = self.now_s
        if self.snapshots.acknowledge(peer, message):
            self._SyncObj__raftMatchIndex[node] = max(self.match_index(peer), message.index)
            self._SyncObj__raftNextIndex[node] = self.match_index(peer) + 1
            self.host.wake()

    def _log_lost_entries(self, peer: str, requested: int) -> None:
        """Log, once per term, that a peer's disk was rolled back."""
        progress = self.progress[peer]
        if not progress.loss_logged:
            progress.loss_logged = True
            log.error(
                "peer lost acknowledged entries: group=%s peer=%s acknowledged=%d requested=%d",
                self.settings.group,
                peer,
                self.match_index(peer),
                requested,
            )

    def _SyncObj__sendAppendEntries(self) -> None:
        """Replace pysyncobj's send loop, which is unbounded and can spin (H9)."""
        self.broadcast_heartbeat()

    def broadcast_heartbeat(self) -> None:
        """Send every connected peer a message, with or without entries."""
        self._schedule_heartbeat()
        self._replicate(heartbeat=True)

    def _schedule_heartbeat(self) -> None:
        """Choose the next multiple of the interval, as all other groups of the process do."""
        interval_s = self.settings.heartbeat_s
        self.next_heartbeat_s = (self.now_s // interval_s + 1) * interval_s

    def _send_periodic_heartbeats(self) -> None:
        """Like `broadcast_heartbeat`, but repeat the sequence number that an idle peer confirmed.

        The peer can then tell that no read barrier waits for its response.
        """
        self._schedule_heartbeat()
        cache: _MessageCache = {}
        _, last_index, last_term = self.journal[-1]
        for peer, progress in self.progress.items():
            if not self.connected(peer):
                continue
            # A rejection of a sequence number up to `reset_seq` would be ignored.
            if self.match_index(peer) == last_index and progress.acked_seq > progress.reset_seq:
                progress.sent_commit = commit = self.commit_index
                seq = progress.acked_seq
                self.send(peer, AppendEntries(self.term, seq, commit, last_index, last_term, []))
            else:
                self._replicate_to(peer, cache, heartbeat=True)

    def broadcast_commit(self) -> None:
        """Send the commit index to peers that lack it, without waiting for the next heartbeat."""
        cache: _MessageCache = {}
        for peer, progress in self.progress.items() if self.is_leader else ():
            if progress.sent_commit < self.commit_index and self.connected(peer):
                self._replicate_to(peer, cache, heartbeat=True)
        if cache:
            self.host.wake()

    def _replicate(self, *, heartbeat: bool) -> None:
        cache: _MessageCache = {}
        for peer in self.progress:
            if self.connected(peer):
                self._replicate_to(peer, cache, heartbeat=heartbeat)

    def _replicate_to(self, peer: str, cache: _MessageCache, *, heartbeat: bool) -> None:
        """Send the entries or snapshot that `peer` lacks; with `heartbeat`, always send."""
        node, progress, journal = self.nodes[peer], self.progress[peer], self.journal
        next_index = self._SyncObj__raftNextIndex[node]
        if next_index <= journal.first_index:
            self.snapshots.send(peer)
            if heartbeat:
                self.seq += 1
                self.send(peer, AppendEntries(self.term, self.seq, 0, 0, 0, []))
            return
        sent = False
        window = self.settings.inflight_max if self.match_index(peer) else 1
        while next_index <= journal.last_index and len(progress.inflight) < window:
            message = self._batch_message(next_index, cache)
            next_index += len(message.entries)
            self._SyncObj__raftNextIndex[node] = next_index
            progress.inflight.append(message.seq)
            progress.sent_commit = message.commit
            self.send(peer, message)
            sent = True
        if heartbeat and not sent:
            message = self._heartbeat_message(next_index, cache)
            progress.sent_commit = message.commit
            self.send(peer, message)

    def _batch_message(self, next_index: int, cache: _MessageCache) -> AppendEntries:
        key = (next_index, 1)
        if key not in cache:
            start = next_index - self.journal.first_index
            size = 0
            entries: list[tuple[int, bytes]] = []
            for command, _, term in self.journal[start : start + BATCH_ENTRIES_MAX]:
                size += len(command)
                if entries and size > BATCH_BYTES_MAX:
                    break
                entries.append((term, command))
            cache[key] = self._new_message(next_index - 1, entries)
        return cache[key]

    def _heartbeat_message(self, next_index: int, cache: _MessageCache) -> AppendEntries:
        key = (next_index, 0)
        if key not in cache:
            cache[key] = self._new_message(min(next_index - 1, self.journal.last_index), [])
        return cache[key]

    def _new_message(self, prev: int, entries: list[tuple[int, bytes]]) -> AppendEntries:
        self.seq += 1
        prev_term = self.journal.term_at(prev)
        if prev_term is None:
            raise InvariantError(f"entry {prev} is not in the log")
        return AppendEntries(self.term, self.seq, self.commit_index, prev, prev_term, entries)

    def _advance_commit(self) -> None:
        """Commit the highest entry of the current term that is durable on a quorum.

        Unlike in pysyncobj, the leader's own copy counts only once it is on disk (H11). Entries of
        earlier terms are committed indirectly.
        """
        durable = [self.match_index(peer) for peer in self.progress]
        durable.append(self.wal.durable_index)
        durable.sort(reverse=True)
        index = durable[self.settings.quorum - 1]
        if index > self.commit_index and self.journal.term_at(index) == self.term:
            self._commit_to(index)
        self._SyncObj__leaderCommitIndex = self.commit_index
