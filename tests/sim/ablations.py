"""The safety fixes of the embedded engine, each with the source patch that removes it.

To show that the simulation detects each defect, `test_ablations.py` has a seed that fails without
its fix. The defect names (H1 to H11) are those of docs/design/consensus.md.
"""

from __future__ import annotations

from typing import Final

from tests.sim.source_patches import SourcePatch

_ENGINE: Final = "kvorum.consensus.embedded"


def _cut(where: str, old: str, new: str) -> SourcePatch:
    return SourcePatch(f"{_ENGINE}.{where}", old, new)


RAFT: Final[dict[str, tuple[SourcePatch, ...]]] = {
    # A bare heartbeat, which does not check the log, advances the commit index.
    "h1-commit-by-snapshot": (
        _cut(
            "raft:Raft._replicate_to",
            "AppendEntries(self.term, self.seq, 0, 0, 0, [])",
            "AppendEntries(self.term, self.seq, self.commit_index, 0, 0, [])",
        ),
        _cut(
            "raft:Raft._on_append",
            "self._reply(peer, 0, matches=False, rejected=False)\n",
            "self._commit_to(min(message.commit, self.journal.last_index))\n",
        ),
    ),
    # Matching entries are truncated and appended again, which drops the entries after them.
    "h2-truncate-matching": (
        _cut(
            "raft:Raft._skip_known_entries",
            "for term, _ in message.entries if matches else ():",
            "for term, _ in ():",
        ),
        _cut("raft:Raft._on_append", "elif not entries:", "elif False:"),
        _cut("raft:Raft._append_entries", "if prev[0] < self.commit_index:", "if False:"),
    ),
    # A snapshot that is older than the state replaces it and the log after it.
    "h3-snapshot-backwards": (
        _cut(
            "snapshots:SnapshotReceiver.receive",
            "if wanted.index <= raft.applied_index:",
            "if False:",
        ),
        _cut(
            "snapshots:SnapshotReceiver._verified",
            "if self._raft.applied_index >= incoming.snapshot.index:",
            "if False:",
        ),
        _cut(
            "snapshots:SnapshotReceiver._installed",
            "if raft.applied_index >= snapshot.index:",
            "if False:",
        ),
        _cut(
            "snapshots:SnapshotReceiver._installed",
            "if raft.journal.term_at(snapshot.index) != snapshot.term:",
            "if True:",
        ),
    ),
    # After a restart, the snapshot replaces the log entries that follow it.
    "h4-restart-takes-suffix": (
        _cut("snapshots:align_log", "if last < snapshot.index or", "if True or"),
    ),
    # The sender of a message from an earlier term is not sent the current term.
    "h5-silent-to-stale": (
        _cut(
            "raft:Raft._accept_leader",
            "self._reply(peer, 0, matches=False, rejected=False)",
            "pass",
        ),
    ),
    # A voter starts an election without a pre-vote.
    "h6-no-pre-vote": (
        _cut(
            "raft:Raft._check_election_timeout",
            "if self._SyncObj__transferInProgress or not self.settings.peers:",
            "if True:",
        ),
    ),
    # A follower with an active leader grants votes to other candidates.
    "h6-no-stickiness": (
        _cut(
            "raft:Raft._has_active_leader",
            "self.is_leader or self.now_s - self._leader_seen_s < self.settings.election_min_s",
            "False",
        ),
    ),
    # A leader without a quorum does not step down.
    "h6-no-quorum-check": (
        _cut("raft:Raft.tick", "self.now_s >= self._quorum_deadline_s()", "False"),
        _cut("raft:Raft.next_deadline_s", ", self._quorum_deadline_s()", ""),
    ),
    # A command that raises in the state machine halts the replica instead of returning an error.
    "h7-apply-raises": (
        _cut(
            "requests:Proposals._apply",
            "apply_entry(self._raft.machine, self._raft.settings.group, index, term, command[1:])",
            "Applied(index, term, self._raft.machine.apply(index, command[1:]))",
        ),
    ),
    # A proposal gets the result applied at its index, even that of another leader's command.
    "h8-answer-by-index": (
        _cut("requests:Proposals.apply_committed", "if waiting[0] != term:", "if False:"),
    ),
    # A leader never backtracks to where its log and a follower's diverge.
    "h9-no-backtracking": (
        _cut("raft:Raft._on_append_reply", '"reset": rewind,', '"reset": False,'),
    ),
    # A leader serves reads without confirming its leadership.
    "h10-unconfirmed-reads": (
        _cut(
            "requests:ReadIndex._is_confirmed",
            "return acks + 1 >= self._raft.settings.quorum",
            "return True",
        ),
    ),
    # A new leader serves reads before it knows what its predecessor committed.
    "h10-reads-before-first-commit": (
        _cut("requests:ReadIndex.start_round", "if not raft.has_committed_in_term():", "if False:"),
    ),
    # A leader counts its own copy of an entry before it is on its disk.
    "h11-counts-itself-early": (
        _cut(
            "raft:Raft._advance_commit",
            "durable.append(self.wal.durable_index)",
            "durable.append(self.journal.last_index)",
        ),
    ),
    # A leader commits entries of an earlier term by counting their copies (Raft, figure 8).
    "commits-earlier-terms": (
        _cut(
            "raft:Raft._advance_commit",
            "and self.journal.term_at(index) == self.term",
            "",
        ),
    ),
}

DISK: Final[dict[str, tuple[SourcePatch, ...]]] = {
    # Nothing is synced before it is acknowledged.
    "wal-no-sync": (
        _cut(
            "storage.wal:Wal.flush",
            "operations += [Append(name, data), Sync(name)]",
            "operations += [Append(name, data)]",
        ),
    ),
    # A follower acknowledges entries that are not on its disk.
    "ack-before-durable": (
        _cut(
            "raft:Raft._reply",
            "mark = self.wal.appended if needs_sync else self.wal.ballot_mark",
            "mark = 0",
        ),
    ),
    # A vote is sent before it is durable.
    "vote-before-durable": (
        _cut(
            "raft:Raft.send_from_upstream",
            "VoteReply(self.term, granted=True), self.wal.appended",
            "VoteReply(self.term, granted=True), 0",
        ),
        _cut("raft:Raft._campaign", "request, self._vote_mark)", "request, 0)"),
    ),
    # A torn block is not truncated, and the next block is written after it.
    "torn-tail-stays": (
        _cut("storage.wal:recover", "disk.run([Truncate(name, end)])", "end = len(data)"),
    ),
    # Recovered data is not synced, although it may have been only in the page cache.
    "recovery-no-sync": (_cut("storage.wal:recover", "            Sync(SCRATCH),\n", ""),),
    # The directory entry of a new log segment may be lost in a power failure.
    "segment-no-folder-sync": (
        _cut("storage.wal:_create_segment", "        SyncDirectory(),\n", ""),
    ),
    # The log is compacted up to a snapshot that may not be durable.
    "snapshot-no-sync": (
        _cut("snapshots:SnapshotStore._finish", "Sync(snapshot_format.BUILDING),", ""),
    ),
    # The log is compacted up to a snapshot whose directory entry may not be durable.
    "snapshot-no-folder-sync": (_cut("snapshots:SnapshotStore._finish", "SyncDirectory(),", ""),),
    # The same for a snapshot that a leader sent.
    "received-no-sync": (
        _cut("snapshots:SnapshotReceiver._verified", "Sync(snapshot_format.RECEIVED),", ""),
    ),
    # A failed write is taken for a durable one.
    "no-fail-stop": (_cut("storage.wal:Wal._written", "if error is not None:", "if False:"),),
    # Corruption is not detected.
    "no-checksum": (
        _cut(
            "storage.wal_format:body_at",
            "return body if crc32c(body, crc32c(_SEED.pack(salt, size, found))) == crc else None",
            "return body",
        ),
    ),
    # A replica that lost its disk participates at once, and is accepted under its old name.
    "any-incarnation": (
        _cut(
            "storage.identity:load_or_create",
            "else VoterState.BOOTSTRAPPING",
            "else VoterState.MEMBER",
        ),
        _cut(
            "transport.handshake:Handshakes._check_hello",
            "and known.incarnation != hello.incarnation",
            "and False",
        ),
    ),
    # A replica that missed a readmission refuses the readmitted voter until it has that entry.
    "readmitted-unheard": (
        _cut(
            "transport.handshake:Handshakes._check_hello",
            "and known.index >= hello.readmitted",
            "and True",
        ),
    ),
    # A replica that lost its disk votes before it has caught up.
    "joining-votes": (
        _cut(
            "raft:Raft.may_vote",
            "return self.wal.voter_state is VoterState.MEMBER",
            "return True",
        ),
    ),
}

ABLATIONS: Final = {**RAFT, **DISK}
