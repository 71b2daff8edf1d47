"""The connection handshake, which rejects a peer that has lost or swapped its disk.

A replica records each peer's incarnation durably before welcoming it, and rejects any other
incarnation under that name until the group readmits it. A bootstrapping replica does not
participate until all peers have welcomed it, so a later loss of its disk is always detected. If
one rejects its incarnation instead, it waits to be readmitted.

A readmitted replica sends the index of its readmission entry, and the higher index wins. A peer
that missed that entry can therefore accept it immediately, which matters because it may be the
leader and the only source of the entry.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Protocol

from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage.identity import Identity
from kvorum.consensus.embedded.storage.wal import Wal
from kvorum.consensus.embedded.storage.wal_format import FOUNDED, Admission, VoterState
from kvorum.consensus.embedded.transport.messages import (
    Hello,
    Message,
    RaftMessage,
    Reject,
    RejectReason,
    Welcome,
)

log = logging.getLogger(__name__)


class HandshakeHost(Protocol):
    """The operations that `Handshakes` needs from its replica."""

    def post_handshake(self, peer: str, message: Message, mark: int) -> None:
        """Send a handshake message once the WAL is durable up to `mark`."""

    def disconnect(self, peer: str) -> None:
        """Close the connection to `peer`."""

    def peer_up(self, peer: str) -> None:
        """Start exchanging Raft messages with `peer`."""

    def peer_down(self, peer: str) -> None:
        """Stop exchanging Raft messages with `peer`."""

    def peer_replaced(self, peer: str) -> None:
        """Discard what `peer` acknowledged, because it has a new incarnation."""

    def halt(self, reason: str) -> None:
        """Stop the replica permanently."""


@dataclass(slots=True)
class _Session:
    """Handshake state of one connection."""

    incarnation: int = 0
    welcomed: bool = False
    ready: bool = False
    up: bool = False


class Handshakes:
    """Runs the handshake on each of a replica's connections."""

    def __init__(self, identity: Identity, wal: Wal, host: HandshakeHost) -> None:
        self._identity = identity
        self._wal = wal
        self._host = host
        self._peers = tuple(name for name in identity.voters if name != identity.node)
        self._sessions: dict[str, _Session] = {}
        self._welcomed_by: set[str] = set()
        self._lost_disk: set[str] = set()
        self._rejected_peer: dict[str, str] = dict.fromkeys(self._peers, "")
        self._rejected_by_peer: dict[str, str] = dict.fromkeys(self._peers, "")

    @property
    def _is_active(self) -> bool:
        return self._wal.voter_state is not VoterState.BOOTSTRAPPING

    @property
    def _readmitted(self) -> int:
        """Log index of this replica's readmission; 0 if there is none."""
        own = self._wal.admissions.get(self._identity.node)
        return 0 if own is None else own.index

    def founders(self) -> dict[str, int]:
        """Return the incarnation of each voter that was never readmitted."""
        known = {self._identity.node: Admission(self._identity.incarnation, 0)}
        known.update(self._wal.admissions)
        return {name: one.incarnation for name, one in known.items() if one.index <= FOUNDED}

    def refused(self, peer: str) -> str:
        """Return why either side rejected the last handshake with `peer`, or ""."""
        return self._rejected_peer[peer] or self._rejected_by_peer[peer]

    def is_up(self, peer: str) -> bool:
        """Whether the handshake is complete and both sides participate."""
        session = self._sessions.get(peer)
        return session is not None and session.up

    def connected(self, peer: str) -> None:
        """Start a handshake by sending `Hello`."""
        self._sessions[peer] = _Session()
        own = self._identity
        hello = Hello(
            FORMAT_VERSION,
            own.cluster,
            own.group,
            own.node,
            own.voters,
            own.incarnation,
            self._readmitted,
        )
        self._host.post_handshake(peer, hello, self._wal.appended)

    def disconnected(self, peer: str) -> None:
        """Discard a closed connection's state."""
        session = self._sessions.pop(peer, None)
        if session is not None and session.up:
            self._host.peer_down(peer)

    def receive(self, peer: str, message: Message) -> RaftMessage | None:
        """Handle a handshake message, or return a Raft message if the handshake is complete."""
        session = self._sessions.get(peer)
        match message:
            case _ if session is None:
                return None
            case Hello():
                self._on_hello(peer, session, message)
            case Welcome():
                self._on_welcome(peer, session, message)
            case Reject():
                self._on_reject(peer, message)
            case _:
                return message if session.up else None
        return None

    def _on_hello(self, peer: str, session: _Session, hello: Hello) -> None:
        found = self._check_hello(peer, hello)
        if found is not None:
            reason, text = found
            if self._rejected_peer[peer] != text:  # the peer retries constantly
                log.warning("peer rejected: group=%s peer=%s: %s", self._identity.group, peer, text)
            self._rejected_peer[peer] = text
            self._host.post_handshake(peer, Reject(reason, text), self._wal.ballot_mark)
            return
        self._rejected_peer[peer] = ""
        self._admit(peer, Admission(hello.incarnation, hello.readmitted))
        session.incarnation = hello.incarnation
        # The peer relies on its incarnation being durable here before it is welcomed.
        self._host.post_handshake(peer, Welcome(self._is_active), self._wal.appended)
        session.welcomed = True
        self._update(peer, session)

    def _admit(self, peer: str, admission: Admission) -> bool:
        """Record a peer's admission unless a later one is known; return whether it was."""
        known = self._wal.admissions.get(peer)
        if known is not None and admission.index <= known.index:
            return False
        self._wal.record_admission(peer, admission)
        if known is not None and admission.incarnation != known.incarnation:
            self._host.peer_replaced(peer)
        return True

    def _check_hello(self, peer: str, hello: Hello) -> tuple[RejectReason, str] | None:
        own = self._identity
        for reason, setting, theirs, wanted in (
            (RejectReason.VERSION, "format", hello.version, FORMAT_VERSION),
            (RejectReason.CLUSTER, "cluster", hello.cluster, own.cluster),
            (RejectReason.GROUP, "group", hello.group, own.group),
            (RejectReason.NAME, "name", hello.node, peer),
            (RejectReason.VOTERS, "voters", hello.voters, own.voters),
        ):
            if theirs != wanted:
                return (reason, f"{peer} has {setting} {theirs!r}; {own.node} expects {wanted!r}")
        known = self._wal.admissions.get(peer)
        if (
            known is not None
            and known.incarnation != hello.incarnation
            and known.index >= hello.readmitted
        ):
            return RejectReason.INCARNATION, (
                f"{peer} connected as incarnation {hello.incarnation}, but {own.node} knows it "
                f"as {known.incarnation}: it lost its disk or was replaced, and must be "
                "readmitted"
            )
        return None

    def _on_welcome(self, peer: str, session: _Session, message: Welcome) -> None:
        self._rejected_by_peer[peer] = ""
        self._lost_disk.discard(peer)
        session.ready = message.ready
        self._welcomed_by.add(peer)
        if not self._is_active and self._welcomed_by.issuperset(self._peers):
            self.set_voter_state(VoterState.MEMBER)
        self._update(peer, session)

    def set_voter_state(self, voter_state: VoterState) -> None:
        """Record a new voter state, and notify the peers if this replica now participates."""
        was_active = self._is_active
        self._wal.record_voter_state(voter_state)
        if not was_active:
            for peer, session in list(self._sessions.items()):
                if session.welcomed:
                    self._host.post_handshake(peer, Welcome(ready=True), self._wal.appended)
                    self._update(peer, session)

    def _update(self, peer: str, session: _Session) -> None:
        if session.welcomed and session.ready and self._is_active and not session.up:
            session.up = True
            self._host.peer_up(peer)

    def _on_reject(self, peer: str, message: Reject) -> None:
        own = self._identity
        if self._rejected_by_peer[peer] != message.text:
            log.warning("rejected by peer: group=%s by=%s: %s", own.group, peer, message.text)
        self._rejected_by_peer[peer] = message.text
        self._host.disconnect(peer)
        if (
            message.reason is not RejectReason.INCARNATION
            or self._wal.voter_state is VoterState.JOINING
        ):
            return
        if self._wal.voter_state is VoterState.BOOTSTRAPPING:
            # This disk has never voted, and the peer knows an earlier one: that one was lost.
            log.warning(
                "not voting until readmitted: group=%s node=%s incarnation=%d",
                own.group,
                own.node,
                own.incarnation,
            )
            self.set_voter_state(VoterState.JOINING)
            return
        self._lost_disk.add(peer)
        if len(self._lost_disk) > len(self._identity.voters) // 2:
            self._host.halt(f"peers rejected this incarnation: {message.text}")

    def readmit(self, node: str, admission: Admission) -> None:
        """Apply an admission from the log, unless a later one is known."""
        if node == self._identity.node:
            if admission.incarnation == self._identity.incarnation and (
                self._wal.voter_state is VoterState.JOINING and admission.index > FOUNDED
            ):
                self._wal.record_admission(node, admission)
                self.set_voter_state(VoterState.MEMBER)
            return
        if not self._admit(node, admission):
            return
        session = self._sessions.get(node)
        if session is not None and session.incarnation not in {0, admission.incarnation}:
            self.disconnected(node)  # ignore further messages from the old incarnation
            self._host.disconnect(node)
