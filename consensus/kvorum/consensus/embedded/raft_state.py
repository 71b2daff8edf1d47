"""Per-peer progress, and the interfaces between `Raft`, its components and its host."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from kvorum.consensus.embedded.ports import Ports
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.storage.wal import Wal, WalJournal
from kvorum.consensus.embedded.storage.wal_format import Admission
from kvorum.consensus.embedded.transport.messages import RaftMessage
from kvorum.consensus.interface import Event, StateMachine
from kvorum.core.errors import NotLeaderError


class InvariantError(AssertionError):
    """A Raft safety invariant was violated; the replica halts to limit the damage."""


@dataclass(slots=True)
class Progress:
    """The leader's replication state for one peer on one connection.

    Attributes:
        inflight: sequence numbers of unacknowledged messages that carry entries.
        reset_seq: responses up to this sequence number are too old to lower the next index.
        acked_seq: highest sequence number that the peer acknowledged in this term.
        sent_commit: commit index in the last message to the peer.
        loss_logged: whether the peer's loss of acknowledged entries has been logged.
    """

    inflight: deque[int] = field(default_factory=deque)
    reset_seq: int = 0
    acked_seq: int = 0
    sent_commit: int = 0
    loss_logged: bool = False


class RaftHost(Protocol):
    """The side effects that `Raft` needs from its replica."""

    def post(self, peer: str, message: RaftMessage, mark: int) -> None:
        """Send `message` once the WAL is durable up to `mark`."""

    def wake(self) -> None:
        """Schedule a call to `Raft.work`."""

    def halt(self, reason: str) -> None:
        """Stop the replica permanently."""

    def election_timeout_s(self) -> float:
        """Return a random election timeout."""

    def publish(self, event: Event) -> None:
        """Notify subscribers."""

    def disconnect(self, peer: str) -> None:
        """Drop the connection to a peer that violated the protocol."""

    def readmit(self, node: str, admission: Admission) -> None:
        """Accept only this incarnation of `node`, which may be the local replica."""


class RaftState(Protocol):
    """The part of `Raft` that its proposal, read-index and snapshot components use."""

    settings: EmbeddedSettings
    machine: StateMachine
    ports: Ports
    host: RaftHost
    wal: Wal
    journal: WalJournal
    progress: dict[str, Progress]
    readmitted: dict[str, Admission]
    applied_index: int
    seq: int

    @property
    def now_s(self) -> float:
        """Monotonic time."""

    @property
    def term(self) -> int:
        """Highest term seen."""

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads its term."""

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""

    @property
    def transfer_target(self) -> str | None:
        """Target of the leadership transfer in progress."""

    def not_leader(self, message: str = ...) -> NotLeaderError:
        """Return an error that names the current leader, if known."""

    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed the no-op entry that opened its term."""

    def send(self, peer: str, message: RaftMessage) -> None:
        """Send a message once the current term and vote are durable."""

    def broadcast_heartbeat(self) -> None:
        """Send every connected peer a message, with or without entries."""

    def skip_to(self, index: int) -> None:
        """Advance the commit and applied indexes to an installed snapshot."""
