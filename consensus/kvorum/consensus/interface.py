"""The interface between a consensus backend and its users.

A `Consensus` is one replica of one group. It orders commands, makes each durable on a quorum and
applies them in that order to a `StateMachine`. The embedded and etcd backends implement it and pass
the same tests.

`propose` returns `Applied` or raises. `NotLeaderError`, `OverloadedError`, `TooLargeError`,
`ReplicaStoppedError` and `DeadlineError` are definite: the command was not proposed and never will
be. Any other failure is an `OutcomeUnknownError`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

SNAPSHOT_CHUNK_BYTES_MAX: Final = 256 << 10
"""Maximum size of one chunk of a state machine's snapshot."""


@dataclass(frozen=True, slots=True)
class Applied:
    """A command that is durable on a quorum and applied on the proposing replica.

    Attributes:
        index: its log index, from 1.
        term: the term in which it was appended.
        result: the return value of `StateMachine.apply`, including application errors.
    """

    index: int
    term: int
    result: bytes


class Role(enum.Enum):
    """A replica's Raft role."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A replica's view of another replica in its group.

    Attributes:
        connected: whether a connection has completed its handshake.
        match_index: the highest index known to be durable there; 0 unless this is the leader.
        silent_s: time since its last response; 0.0 unless this is the leader.
        refused: why its last handshake was rejected; empty if it was not.
    """

    connected: bool
    match_index: int
    silent_s: float
    refused: str


@dataclass(frozen=True, slots=True)
class Status:
    """A replica's current state.

    Attributes:
        is_voter: False while it catches up after losing its disk.
        term: the highest term seen.
        leader: the leader in that term, or None if unknown.
        first_index, last_index: bounds of its log; 0 if it has none.
        durable_index: the highest index that survives a crash of this replica.
        commit_index: the highest index known to be durable on a quorum.
        applied_index: the highest index applied to the state machine.
        snapshot_index: the last index in its newest snapshot; 0 if there is none.
        log_bytes: size of the log on its disk.
        pending: number of proposals that have no outcome yet.
        halted: why it halted; empty while it runs.
        peers: the other voters, by name.
    """

    node: str
    group: str
    role: Role
    is_voter: bool
    term: int
    leader: str | None
    first_index: int
    last_index: int
    durable_index: int
    commit_index: int
    applied_index: int
    snapshot_index: int
    log_bytes: int
    pending: int
    halted: str
    peers: dict[str, PeerStatus]


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """Event: the known leader changed. `leader` is None if none is known."""

    leader: str | None
    term: int


@dataclass(frozen=True, slots=True)
class AppliedThrough:
    """Event: everything up to `index` is applied.

    `restored` means that a snapshot was installed, so `apply` was not called for some entries.
    """

    index: int
    restored: bool = False


@dataclass(frozen=True, slots=True)
class Halted:
    """Event: the replica stopped permanently because of `reason`."""

    reason: str


Event: TypeAlias = "LeaderChanged | AppliedThrough | Halted"
Subscriber: TypeAlias = Callable[[Event], None]


class Consensus(Protocol):
    """One replica of one group. Call its methods on one event loop; they never block it."""

    async def propose(self, command: bytes, deadline_s: float) -> Applied:
        """Replicate `command` from the leader and return the result of applying it.

        Args:
            command: 1 byte to `command_bytes_max`.
            deadline_s: timeout in seconds, above 0.

        Raises:
            NotLeaderError: this replica is not the leader; `leader` is a hint.
            OverloadedError: too many proposals are pending, or the disk is nearly full.
            TooLargeError: the command exceeds its limit.
            InvalidArgumentError: the command is empty, or `deadline_s` is not positive.
            ReplicaStoppedError: the replica is closed or halted.
            DeadlineError: the deadline passed before the command entered the log.
            OutcomeUnknownError: it entered the log, but its outcome is unknown.
        """

    async def read_barrier(self, deadline_s: float) -> int:
        """Wait until this replica has applied everything acknowledged before the call.

        A read of the state machine is then linearizable, provided there is no `await` in between.

        Returns:
            The read index. The replica may have applied more.

        Raises:
            NotLeaderError: this replica is not the leader, or lost leadership.
            OverloadedError: too many barriers are pending.
            ReplicaStoppedError: the replica is closed or halted.
            DeadlineError: a quorum did not confirm leadership in time.
        """

    def leader(self) -> str | None:
        """Return the leader known to this replica, which may be out of date."""

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it is the leader. It may already be deposed."""

    def spread(self) -> None:
        """On the leader, send the commit index to followers now, for one that is waiting on it."""

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """Call `callback` with every later event, in order, on the event loop.

        It must return quickly. An exception halts the replica.

        Returns:
            An idempotent function that ends the subscription.
        """

    def status(self) -> Status:
        """Return this replica's status."""

    async def transfer(self, to: str, deadline_s: float) -> None:
        """Transfer leadership to `to`. Proposals are rejected until it completes or times out.

        Raises:
            NotLeaderError: this replica is not the leader.
            InvalidArgumentError: `to` is not another voter.
            UnavailableError: `to` is not connected.
            DeadlineError: the transfer timed out; this replica may still be the leader.
        """

    async def close(self) -> None:
        """Stop permanently. Pending requests fail, with `OutcomeUnknownError` if in the log."""


class Restoration(Protocol):
    """A snapshot being loaded. The state machine keeps its old state until `finish`."""

    def feed(self, chunk: bytes) -> None:
        """Load the next chunk, whole and in the order in which `snapshot` yielded it.

        Raises:
            CorruptSnapshotError: the chunk is invalid.
            UnknownCommandError: the snapshot is from a newer release.
        """

    def finish(self) -> None:
        """Atomically replace the state with the loaded one.

        Raises:
            CorruptSnapshotError: the snapshot is incomplete; the old state is kept.
        """


class StateMachine(Protocol):
    """The replicated state. Pure: no I/O, clock, randomness or dependence on hash order.

    Replicas that applied the same commands have equal states and results, on any machine, Python
    version and hash seed.
    """

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one command and return its result.

        Indexes strictly increase, with gaps for the backend's own entries. An invalid command must
        produce an error result rather than an exception.

        Raises:
            UnknownCommandError: the command is from a newer release. The replica halts at this
                index rather than diverge from replicas that understand it.
        """

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state as chunks of at most `SNAPSHOT_CHUNK_BYTES_MAX`.

        The iterator is consumed over seconds while `apply` continues, and must not reflect those
        changes; use copy-on-write. This call and each step may take at most 50 ms with a million
        keys. At most one iterator is open at a time. If it is abandoned, the backend calls its
        `close` method, if it has one.
        """

    def restore(self) -> Restoration:
        """Start loading a snapshot.

        `apply` may be called before `finish`, which discards its effects. An abandoned restoration
        has no effect. Each `feed`, and `finish`, may take at most 50 ms.
        """
