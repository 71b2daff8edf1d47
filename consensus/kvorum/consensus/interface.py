"""The narrow interface between whoever needs agreement and whatever provides it.

A `Consensus` is one replica of one group. It orders commands, makes each durable on a quorum of
zones, and applies them in that order to a `StateMachine`. Nothing here knows how: the embedded
engine and etcd stand behind the same interface, under the same tests.

What a call can end with
    `propose` returns `Applied`, or refuses, or doesn't know. A refusal (`NotLeaderError`,
    `OverloadedError`, `TooLargeError`, `ReplicaStoppedError`, `DeadlineError`) is definite: this
    call's command was not proposed and never will be. Anything else is `OutcomeUnknownError`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

SNAPSHOT_CHUNK_BYTES_MAX: Final = 256 << 10
"""Bytes of one chunk of a state machine's snapshot."""


@dataclass(frozen=True, slots=True)
class Applied:
    """A command that is durable on a quorum and was applied by the replica that proposed it.

    Attributes:
        index: its place in the group's log, from 1.
        term: the term of the leader that put it there.
        result: what `StateMachine.apply` returned for it; errors of the application are in here.
    """

    index: int
    term: int
    result: bytes


class Role(enum.Enum):
    """What a replica does in its group."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """What a replica knows of another one of its group.

    Attributes:
        connected: whether there is a connection on which both have shown who they are.
        match_index: last index known to be durable there; 0 unless this replica leads.
        silent_s: seconds since its last answer; 0.0 unless this replica leads.
        refused: why it was refused the last time it tried to connect; empty if it wasn't.
    """

    connected: bool
    match_index: int
    silent_s: float
    refused: str


@dataclass(frozen=True, slots=True)
class Status:
    """One replica, as it sees itself at one moment.

    Attributes:
        node: its name; `group`: the name of its group.
        is_voter: False while it is caught up after its disk was lost, and may not vote.
        term: the highest term it has seen; `leader`: who leads in it, None if not known.
        first_index, last_index: bounds of the log it keeps; 0 if it keeps none.
        durable_index: last index that a crash of this replica can't lose.
        commit_index: last index known to be durable on a quorum.
        applied_index: last index that its state machine has applied.
        snapshot_index: last index that its newest snapshot holds; 0 if there is none.
        log_bytes: bytes of the log on its disk.
        pending: proposals whose outcome is awaited.
        halted: why it stopped itself; empty while it runs.
        peers: the other voters of the group by name.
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
    """The replica learnt who leads; `leader` is None when it no longer knows of one."""

    leader: str | None
    term: int


@dataclass(frozen=True, slots=True)
class AppliedThrough:
    """The state machine now holds everything up to `index`.

    Attributes:
        index: last index applied.
        restored: True if a snapshot brought it there, so that no `apply` was called for some.
    """

    index: int
    restored: bool = False


@dataclass(frozen=True, slots=True)
class Halted:
    """The replica stopped itself for `reason` and takes no part any longer."""

    reason: str


Event: TypeAlias = "LeaderChanged | AppliedThrough | Halted"
Subscriber: TypeAlias = Callable[[Event], None]


class Consensus(Protocol):
    """One replica of one group. Its methods are called on one event loop, and never block it."""

    async def propose(self, command: bytes, deadline_s: float) -> Applied:
        """Replicate `command` and return what applying it answered.

        Only the leader proposes; whoever asks another replica is told where the leader is.

        Args:
            command: what the state machine gets, 1 byte to `command_bytes_max`.
            deadline_s: seconds from now, above 0.

        Raises:
            NotLeaderError: this replica doesn't lead; `leader` is a hint.
            OverloadedError: too many proposals wait; or the disk has no room left to reserve.
            TooLargeError: the command is over its limit.
            InvalidArgumentError: the command is empty, or the deadline isn't above 0.
            ReplicaStoppedError: the replica was closed or stopped itself.
            DeadlineError: the deadline passed before the command entered the log.
            OutcomeUnknownError: it entered the log, and what became of it isn't known.
        """
        ...

    async def read_barrier(self, deadline_s: float) -> int:
        """Return once this replica has applied all that was acknowledged before the call.

        A read of this replica's state machine, made after that and before the event loop does
        anything else, is linearizable.

        Returns:
            The index up to which it had to apply; it may have applied more.

        Raises:
            NotLeaderError: this replica doesn't lead, or stopped to lead meanwhile.
            OverloadedError: too many barriers wait.
            ReplicaStoppedError: the replica was closed or stopped itself.
            DeadlineError: a quorum didn't confirm in time that this replica leads.
        """
        ...

    def leader(self) -> str | None:
        """Return who leads as far as this replica knows; it may be wrong by the time you look."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this replica takes itself for the leader; another may already lead."""
        ...

    def spread(self) -> None:
        """Have the other replicas apply soon what this one has committed as the leader.

        They hear of it sooner or later in any case; it is for one on which somebody waits.
        """
        ...

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """Call `callback` with every event from now on, in order, on the event loop.

        It must return soon and must not raise: an exception halts the replica.

        Returns:
            What ends the subscription when called; calling it again does nothing.
        """
        ...

    def status(self) -> Status:
        """Return what this replica knows of itself and of its group."""
        ...

    async def transfer(self, to: str, deadline_s: float) -> None:
        """Hand leadership to `to`: nothing is proposed here until it leads or the deadline passes.

        Raises:
            NotLeaderError: this replica doesn't lead.
            InvalidArgumentError: `to` isn't another voter of the group.
            UnavailableError: `to` isn't connected.
            DeadlineError: it didn't come to lead in time; this replica may still lead.
        """
        ...

    async def close(self) -> None:
        """Stop for good. What waits ends with `OutcomeUnknownError` or a refusal."""
        ...


class Restoration(Protocol):
    """A snapshot on its way into a state machine, which keeps its old state until `finish`."""

    def feed(self, chunk: bytes) -> None:
        """Take the next chunk; they come whole and in the order in which `snapshot` made them.

        Raises:
            CorruptSnapshotError: no snapshot of this state machine looks like this.
            UnknownCommandError: its format is of a later version.
        """
        ...

    def finish(self) -> None:
        """Replace the state by what was fed, all at once.

        Raises:
            CorruptSnapshotError: something is missing; the old state stays.
        """
        ...


class StateMachine(Protocol):
    """What the group agrees on. Pure: no I/O, no clock, no randomness, no set or hash order.

    Two replicas that applied the same commands have equal states and gave equal results,
    whatever machine, Python or hash seed they run on.
    """

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one command and return its result. Called with rising indexes, none twice.

        Indexes may have gaps: the engine keeps entries of its own in the same log.

        A bad command is not an exception but a result that says so: every replica must come to
        the same one.

        Raises:
            UnknownCommandError: the command is of a later version. The replica then halts, at
                this index, rather than diverge from replicas that know the version.
        """
        ...

    def snapshot(self) -> Iterator[bytes]:
        """Return the state of this very moment as chunks of at most `SNAPSHOT_CHUNK_BYTES_MAX`.

        The iterator is consumed over seconds while `apply` goes on; what it yields must not show
        that: take what has to be frozen by copy on write. Neither this call nor one step of the
        iterator may take longer than 50 ms with a million keys. At most one iterator is open at
        a time. The engine calls `close()` if the iterator has one and it isn't consumed to its
        end.
        """
        ...

    def restore(self) -> Restoration:
        """Begin to replace the state by a snapshot's.

        `apply` may still be called before `finish`, which then discards its effects. A
        restoration that is dropped leaves no trace. One `feed` must not take longer than 50 ms,
        nor may `finish`.
        """
        ...
