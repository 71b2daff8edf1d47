"""The cures of the embedded engine, each with the cut that takes it out again.

A cure that no seed misses would be a cure of nothing: `test_ablations.py` has, for each, seeds that
fail without it. Names of defects (H1 to H11) are those of docs/design/consensus.md.
"""

from __future__ import annotations

from typing import Final

from tests.sim.surgery import Cut

_ENGINE: Final = "kvorum.consensus.embedded"


def _cut(where: str, old: str, new: str) -> Cut:
    return Cut(f"{_ENGINE}.{where}", old, new)


RAFT: Final[dict[str, tuple[Cut, ...]]] = {
    # A leader's word that claims nothing about the log moves the commit index all the same.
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
    # Entries that are here already are taken back and added anew, with what lies behind them.
    "h2-truncate-matching": (
        _cut(
            "raft:Raft._skip_known_entries",
            "for term, _ in message.entries if matches else ():",
            "for term, _ in ():",
        ),
        _cut("raft:Raft._on_append", "elif not entries:", "elif False:"),
        _cut("raft:Raft._append_entries", "if prev[0] < self.commit_index:", "if False:"),
    ),
    # A snapshot that is older than the state replaces it, and the log behind it.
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
    # After a restart, the snapshot replaces the log that goes on behind it.
    "h4-restart-takes-suffix": (
        _cut("snapshots:align_log", "if last < snapshot.index or", "if True or"),
    ),
    # Who speaks in a term that is over isn't told so.
    "h5-silent-to-stale": (
        _cut(
            "raft:Raft._accept_leader",
            "self._reply(peer, 0, matches=False, rejected=False)",
            "pass",
        ),
    ),
    # Who has a vote stands for election without asking whether it would be elected.
    "h6-no-pre-vote": (
        _cut(
            "raft:Raft._check_election_timeout",
            "if self._SyncObj__transferInProgress or not self.settings.peers:",
            "if True:",
        ),
    ),
    # Who hears a leader votes for somebody else.
    "h6-no-stickiness": (
        _cut(
            "raft:Raft._has_active_leader",
            "self.is_leader or self.now_s - self._leader_seen_s < self.settings.election_min_s",
            "False",
        ),
    ),
    # A leader that no quorum answers goes on to believe in itself.
    "h6-no-quorum-check": (_cut("raft:Raft.tick", "self._check_quorum()", "pass"),),
    # A command that no state machine can apply is an end of the replica, not a result.
    "h7-apply-raises": (
        _cut("requests:Proposals._apply", "except Exception as error:", "except OSError as error:"),
    ),
    # Whoever waits for an index gets what was applied there, whoever proposed it.
    "h8-answer-by-index": (
        _cut(
            "requests:Proposals.apply_committed",
            "outcome if waiting[0] == term else lost",
            "outcome",
        ),
    ),
    # A leader never goes back to where its log and a follower's part.
    "h9-no-backtracking": (
        _cut("raft:Raft._on_append_reply", '"reset": rewind,', '"reset": False,'),
    ),
    # A leader answers reads without asking whether it still is one.
    "h10-unconfirmed-reads": (
        _cut(
            "requests:ReadIndex._is_confirmed",
            "return acks + 1 >= self._raft.settings.quorum",
            "return True",
        ),
    ),
    # A new leader answers reads before it knows what its predecessor committed.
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

DISK: Final[dict[str, tuple[Cut, ...]]] = {
    # Nothing is synced before it is promised.
    "wal-no-sync": (
        _cut(
            "storage.wal:Wal.flush",
            "operations += [Append(name, data), Sync(name)]",
            "operations += [Append(name, data)]",
        ),
    ),
    # A follower says that it has entries which its disk hasn't.
    "ack-before-durable": (
        _cut(
            "raft:Raft._reply",
            "mark = self.wal.appended if needs_sync else self.wal.ballot_mark",
            "mark = 0",
        ),
    ),
    # A vote leaves before it is durable.
    "vote-before-durable": (
        _cut(
            "raft:Raft.send_from_upstream",
            "VoteReply(self.term, granted=True), self.wal.appended",
            "VoteReply(self.term, granted=True), 0",
        ),
        _cut("raft:Raft._campaign", "request, self._vote_mark)", "request, 0)"),
    ),
    # What a crash tore stays where the next block is written behind it.
    "torn-tail-stays": (
        _cut("storage.wal:recover", "disk.run([Truncate(name, end)])", "end = len(data)"),
    ),
    # What was read back may have been in memory only.
    "recovery-no-sync": (_cut("storage.wal:recover", "            Sync(SCRATCH),\n", ""),),
    # The kernel holds what a failed sync left to be clean, and syncs it no more.
    "recovery-no-rewrite": (
        _cut(
            "storage.wal:recover",
            "            Append(SCRATCH, bytes(data[: files[-1].size_bytes])),\n"
            "            Sync(SCRATCH),\n"
            "            Rename(SCRATCH, segment_name(files[-1].number)),\n",
            "            Sync(segment_name(files[-1].number)),\n",
        ),
    ),
    # A new file of the log may have no name after a power loss.
    "segment-no-folder-sync": (
        _cut("storage.wal:_create_segment", "        SyncDirectory(),\n", ""),
    ),
    # The log is compacted behind a snapshot that may not be on the disk.
    "snapshot-no-sync": (
        _cut("snapshots:SnapshotStore._finish", "Sync(snapshot_format.BUILDING),", ""),
    ),
    # The log is compacted behind a snapshot that may have no name on the disk.
    "snapshot-no-folder-sync": (_cut("snapshots:SnapshotStore._finish", "SyncDirectory(),", ""),),
    # The same for a snapshot that a leader sent.
    "received-no-sync": (
        _cut("snapshots:SnapshotReceiver._verified", "Sync(snapshot_format.RECEIVED),", ""),
    ),
    # A failed write is taken for a durable one.
    "no-fail-stop": (_cut("storage.wal:Wal._written", "if error is not None:", "if False:"),),
    # Damage isn't noticed.
    "no-checksum": (
        _cut(
            "storage.wal_format:body_at",
            "return body if crc32c(body, crc32c(_SEED.pack(salt, size, found))) == crc else None",
            "return body",
        ),
    ),
    # Who lost its disk takes part at once, and is accepted under its old name.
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
    # Who was away while another one was readmitted refuses it until it has that entry.
    "readmitted-unheard": (
        _cut(
            "transport.handshake:Handshakes._check_hello",
            "and known.index >= hello.readmitted",
            "and True",
        ),
    ),
    # Who is caught up after losing its disk votes before it is.
    "joining-votes": (
        _cut(
            "raft:Raft.may_vote",
            "return self.wal.voter_state is VoterState.MEMBER",
            "return True",
        ),
    ),
}

CURES: Final = {**RAFT, **DISK}
