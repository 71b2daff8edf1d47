"""Who may speak: every connection begins with both sides showing whose disk they stand on.

A replica notes the incarnation of each peer durably before it welcomes it, and never welcomes
another one under that name until the group readmits it. A newborn replica takes no part until
all its peers have welcomed it, so whatever it promises later, somebody would notice if it lost
the disk that remembers.

Whoever was readmitted knows it by the entry of the log that did it, which it has applied, and says
which one. So a replica that was away meanwhile takes it in at once: it may be the leader from
whom alone that entry can be had. Of two incarnations, the one that a later entry took in counts.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage.wal_format import FOUNDED, Admission, VoterState
from kvorum.consensus.embedded.transport.messages import (
    Hello,
    Message,
    RaftMessage,
    Reject,
    RejectReason,
    Welcome,
)

if TYPE_CHECKING:
    from kvorum.consensus.embedded.storage.identity import Identity
    from kvorum.consensus.embedded.storage.wal import Wal

log = logging.getLogger(__name__)


class HandshakeHost(Protocol):
    """What a handshake needs from the replica."""

    def speak(self, peer: str, message: Message, mark: int) -> None:
        """Send once the log is durable up to `mark`."""
        ...

    def disconnect(self, peer: str) -> None:
        """Break the connection."""
        ...

    def peer_up(self, peer: str) -> None:
        """Both sides take part."""
        ...

    def peer_down(self, peer: str) -> None:
        """No longer."""
        ...

    def peer_replaced(self, peer: str) -> None:
        """Its disk is another one from now on."""
        ...

    def halt(self, reason: str) -> None:
        """Stop for good."""
        ...


@dataclass(slots=True)
class _Session:
    """One connection: what its two sides have shown each other."""

    incarnation: int = 0
    welcomed: bool = False
    ready: bool = False
    up: bool = False


class Handshakes:
    """The sessions of one replica with its peers."""

    def __init__(self, identity: Identity, wal: Wal, doorman: HandshakeHost) -> None:
        self._identity = identity
        self._wal = wal
        self._doorman = doorman
        self._peers = tuple(name for name in identity.voters if name != identity.node)
        self._sessions: dict[str, _Session] = {}
        self._welcomed_by: set[str] = set()
        self._lost_disk: set[str] = set()
        self._refused_here: dict[str, str] = dict.fromkeys(self._peers, "")
        self._refused_there: dict[str, str] = dict.fromkeys(self._peers, "")

    @property
    def _takes_part(self) -> bool:
        return self._wal.standing is not VoterState.NEWBORN

    @property
    def _readmitted(self) -> int:
        """Index of the entry that took this replica in again; 0 if none did."""
        own = self._wal.admissions.get(self._identity.node)
        return 0 if own is None else own.index

    def founders(self) -> dict[str, int]:
        """Return the incarnation of each voter that was never readmitted."""
        known = {self._identity.node: Admission(self._identity.incarnation, 0)}
        known.update(self._wal.admissions)
        return {name: one.incarnation for name, one in known.items() if one.index <= FOUNDED}

    def refused(self, peer: str) -> str:
        """Return why one side refused the other when they last met; empty if neither did."""
        return self._refused_here[peer] or self._refused_there[peer]

    def is_up(self, peer: str) -> bool:
        """Whether both sides of the connection take part."""
        session = self._sessions.get(peer)
        return session is not None and session.up

    def connected(self, peer: str) -> None:
        """Begin: say who this replica is."""
        self._sessions[peer] = _Session()
        mine = self._identity
        hello = Hello(
            FORMAT_VERSION,
            mine.cluster,
            mine.group,
            mine.node,
            mine.voters,
            mine.incarnation,
            self._readmitted,
        )
        self._doorman.speak(peer, hello, self._wal.appended)

    def disconnected(self, peer: str) -> None:
        """End."""
        session = self._sessions.pop(peer, None)
        if session is not None and session.up:
            self._doorman.peer_down(peer)

    def take(self, peer: str, message: Message) -> RaftMessage | None:
        """Take a message; return it if it is the engine's, and its sender takes part."""
        session = self._sessions.get(peer)
        match message:
            case _ if session is None:
                return None
            case Hello():
                self._on_hello(peer, session, message)
            case Welcome():
                self._on_welcome(peer, session, message)
            case Reject():
                self._on_refuse(peer, message)
            case _:
                return message if session.up else None
        return None

    def _on_hello(self, peer: str, session: _Session, hello: Hello) -> None:
        found = self._refusal(peer, hello)
        if found is not None:
            reason, text = found
            if self._refused_here[peer] != text:  # it will try again, and again
                log.warning("peer refused: group=%s peer=%s: %s", self._identity.group, peer, text)
            self._refused_here[peer] = text
            self._doorman.speak(peer, Reject(reason, text), self._wal.ballot_mark)
            return
        self._refused_here[peer] = ""
        self._admit(peer, Admission(hello.incarnation, hello.readmitted))
        session.incarnation = hello.incarnation
        # Before it is welcome, its incarnation is durable: it counts on being remembered.
        self._doorman.speak(peer, Welcome(self._takes_part), self._wal.appended)
        session.welcomed = True
        self._consider(peer, session)

    def _admit(self, peer: str, admission: Admission) -> bool:
        """Accept a peer in this way from now on, unless a later entry of the log says how."""
        known = self._wal.admissions.get(peer)
        if known is not None and admission.index <= known.index:
            return False
        self._wal.admit(peer, admission)
        if known is not None and admission.incarnation != known.incarnation:
            self._doorman.peer_replaced(peer)
        return True

    def _refusal(self, peer: str, hello: Hello) -> tuple[RejectReason, str] | None:
        mine = self._identity
        for reason, what, theirs, wanted in (
            (RejectReason.VERSION, "format", hello.version, FORMAT_VERSION),
            (RejectReason.CLUSTER, "cluster", hello.cluster, mine.cluster),
            (RejectReason.GROUP, "group", hello.group, mine.group),
            (RejectReason.NAME, "name", hello.node, peer),
            (RejectReason.VOTERS, "voters", hello.voters, mine.voters),
        ):
            if theirs != wanted:
                return reason, f"{peer} has {what} {theirs!r}; {mine.node} expects {wanted!r}"
        known = self._wal.admissions.get(peer)
        if (
            known is not None
            and known.incarnation != hello.incarnation
            and known.index >= hello.readmitted
        ):
            return RejectReason.INCARNATION, (
                f"{peer} came as incarnation {hello.incarnation}, and {mine.node} knows it as"
                f" {known.incarnation}: it lost its disk, or was replaced; see docs/consensus.md"
                " on a lost disk"
            )
        return None

    def _on_welcome(self, peer: str, session: _Session, message: Welcome) -> None:
        self._refused_there[peer] = ""
        self._lost_disk.discard(peer)
        session.ready = message.ready
        self._welcomed_by.add(peer)
        if not self._takes_part and self._welcomed_by.issuperset(self._peers):
            self.stand(VoterState.MEMBER)
        self._consider(peer, session)

    def stand(self, standing: VoterState) -> None:
        """Take part from now on, in what way `standing` says, and tell the peers."""
        took_part = self._takes_part
        self._wal.stand(standing)
        if not took_part:
            for peer, session in list(self._sessions.items()):
                if session.welcomed:
                    self._doorman.speak(peer, Welcome(ready=True), self._wal.appended)
                    self._consider(peer, session)

    def _consider(self, peer: str, session: _Session) -> None:
        if session.welcomed and session.ready and self._takes_part and not session.up:
            session.up = True
            self._doorman.peer_up(peer)

    def _on_refuse(self, peer: str, message: Reject) -> None:
        mine = self._identity
        if self._refused_there[peer] != message.text:
            log.warning("refused: group=%s by=%s: %s", mine.group, peer, message.text)
        self._refused_there[peer] = message.text
        self._doorman.disconnect(peer)
        if (
            message.reason is not RejectReason.INCARNATION
            or self._wal.standing is VoterState.JOINING
        ):
            return
        self._lost_disk.add(peer)
        is_newborn = self._wal.standing is VoterState.NEWBORN
        if is_newborn or len(self._lost_disk) > len(self._identity.voters) // 2:
            self._doorman.halt(f"refused as another incarnation: {message.text}")

    def readmit(self, node: str, admission: Admission) -> None:
        """The group accepts `node` in this way, unless an entry that came later says otherwise."""
        if node == self._identity.node:
            if admission.incarnation == self._identity.incarnation and (
                self._wal.standing is VoterState.JOINING and admission.index > FOUNDED
            ):
                self._wal.admit(node, admission)
                self.stand(VoterState.MEMBER)
            return
        if not self._admit(node, admission):
            return
        session = self._sessions.get(node)
        if session is not None and session.incarnation not in {0, admission.incarnation}:
            self.disconnected(node)  # at once: what it still says is another one's word
            self._doorman.disconnect(node)
