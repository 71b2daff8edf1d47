"""The state that an etcd replica's background tasks share, and the apply path. No I/O.

The tasks record what they learn from etcd in `ReplicaState` and wake each other through it.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum.consensus.errors import outcome_unknown
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.schema import LatestSnapshot, ReplicaIncarnation
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.consensus.interface import (
    Applied,
    AppliedThrough,
    Event,
    Halted,
    LeaderChanged,
    Restoration,
    StateMachine,
    Subscriber,
)
from kvorum.consensus.outcomes import apply_entry, settle
from kvorum.core.errors import KvorumError, NotLeaderError, ReplicaStoppedError

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Registration:
    """A member key or the leader key.

    Attributes:
        incarnation: the replica that it names.
        revision: its mod revision, which for the leader key is the term.
        lease: the lease that it is attached to.
    """

    incarnation: ReplicaIncarnation
    revision: int
    lease: int


class ReplicaState:
    """One replica's view of its group.

    Attributes:
        incarnation: this run of the replica.
        applied_index, applied_term: the last entry applied to the state machine.
        head_index: the highest log index known.
        first_index: the lowest log index known to be in etcd.
        leader_key: None if there is no leader.
        members: the member keys of running replicas, by name.
        newest, newest_revision: the current snapshot and its key's mod revision.
        synced: whether the watch is running.
        renewed_s: event loop time of the last successful lease renewal.
        transferring_to: target of the leadership transfer in progress.
        halted: why the replica halted; empty if it has not.
        closed: whether `close` was called.
    """

    def __init__(self, settings: EtcdSettings, incarnation: ReplicaIncarnation) -> None:
        self.settings = settings
        self.incarnation = incarnation
        self.applied_index = 0
        self.applied_term = 0
        self.head_index = 0
        self.first_index = 0
        self.leader_key: Registration | None = None
        self.members: dict[str, Registration] = {}
        self.newest: LatestSnapshot | None = None
        self.newest_revision = 0
        self.synced = False
        self.renewed_s = float("-inf")
        self.transferring_to: str | None = None
        self.halted = ""
        self.closed = False
        self._known: tuple[str | None, int] = (None, 0)
        self._change_events: list[asyncio.Event] = []
        self._subscribers: dict[int, Subscriber] = {}
        self._numbers = itertools.count(1)
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._loop = asyncio.get_running_loop()

    # Leadership.

    @property
    def term(self) -> int:
        """The leader key's mod revision; 0 if there is no leader."""
        return self.leader_key.revision if self.leader_key is not None else 0

    @property
    def has_lease(self) -> bool:
        """Whether this replica's lease was renewed within its TTL."""
        return self._loop.time() - self.renewed_s < self.settings.lease_s

    @property
    def leader(self) -> str | None:
        """The leader's name; None if there is none or this replica's lease has lapsed."""
        return (
            self.leader_key.incarnation.node
            if self.leader_key is not None and self.has_lease
            else None
        )

    @property
    def is_leader(self) -> bool:
        """Whether this incarnation believes that it is the leader."""
        return (
            self.leader_key is not None
            and self.leader_key.incarnation == self.incarnation
            and self.has_lease
            and not self.stopped
        )

    @property
    def stopped(self) -> bool:
        """Whether the replica is closed or halted."""
        return self.closed or bool(self.halted)

    def not_leader(self, reason: str = "this replica is not the leader") -> NotLeaderError:
        """Return an error that names the current leader, if known."""
        leader = self.leader
        return NotLeaderError(reason, leader=leader if leader != self.incarnation.node else None)

    def stop_error(self) -> ReplicaStoppedError:
        """Return an error that says why the replica stopped."""
        reason = f"halted: {self.halted}" if self.halted else "was closed"
        return ReplicaStoppedError(f"the replica {reason}")

    # Notification.

    def change_event(self) -> asyncio.Event:
        """Return a new event that is set whenever this state may have changed."""
        event = asyncio.Event()
        self._change_events.append(event)
        return event

    def changed(self) -> None:
        """Wake all tasks, and notify subscribers if the leader changed."""
        for event in self._change_events:
            event.set()
        known = (None, self.term) if self.stopped else (self.leader, self.term)
        if known == self._known:
            return
        previous, self._known = self._known, known
        if known[0] is not None or previous[0] is not None:
            self.publish(LeaderChanged(*known))

    def check_leader(self) -> None:
        """Call `changed` if the known leader changed, which can happen by lease expiry alone."""
        if (self.leader, self.term) != self._known:
            self.changed()

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Consensus.subscribe`."""
        number = next(self._numbers)
        self._subscribers[number] = callback
        return lambda: self._subscribers.pop(number, None) and None

    def publish(self, event: Event) -> None:
        """Notify all subscribers. An exception in one halts the replica."""
        for subscriber in list(self._subscribers.values()):
            try:
                subscriber(event)
            except Exception as error:
                log.exception("subscriber failed: group=%s", self.settings.group)
                self.halt(f"internal error: a subscriber failed: {error!r}")

    def halt(self, reason: str) -> None:
        """Stop permanently because continuing would be unsafe (fail-stop)."""
        if self.stopped:
            return
        log.critical(
            "replica halted: group=%s node=%s: %s",
            self.settings.group,
            self.incarnation.node,
            reason,
        )
        self.halted = reason
        self.stop()
        self.publish(Halted(reason))

    def stop(self) -> None:
        """Fail every task that waits for an index."""
        for _, _, future in self._waiters:
            settle(future, self.stop_error())
        self._waiters.clear()
        self.changed()

    # Applied index.

    def mark_applied(self, index: int, term: int, *, restored: bool = False) -> None:
        """Record that everything up to `index` is applied."""
        self.applied_index, self.applied_term = index, term
        self.head_index = max(self.head_index, index)
        self.publish(AppliedThrough(index, restored))
        waiters = self._waiters
        while waiters and waiters[0][0] <= index:
            future = heapq.heappop(waiters)[2]
            settle(future, None)

    async def wait_applied(self, index: int) -> None:
        """Wait until `index` is applied. The caller sets the timeout.

        Raises:
            ReplicaStoppedError: the replica stopped.
        """
        if self.stopped:
            raise self.stop_error()
        if self.applied_index >= index:
            return
        future: asyncio.Future[None] = self._loop.create_future()
        heapq.heappush(self._waiters, (index, next(self._numbers), future))
        await future


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A command and the future for its outcome.

    Attributes:
        number: the unique 16-byte proposal ID.
        index: the log index at which it was sent; 0 until then.
    """

    number: bytes
    command: bytes
    index: int = 0
    future: asyncio.Future[Applied] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )

    def complete(self, outcome: Applied | KvorumError) -> None:
        """Report the outcome, unless the future is already done."""
        settle(self.future, outcome)


class Applier:
    """Applies log entries to the state machine in order, each exactly once."""

    def __init__(self, state: ReplicaState, machine: StateMachine) -> None:
        self._state = state
        self._machine = machine
        self.sent: dict[bytes, PendingProposal] = {}

    def apply(self, index: int, key: bytes, value: bytes) -> bool:
        """Apply entry `index` unless it already is; return False if an earlier one is missing.

        Raises:
            CorruptLogError: its value is corrupt.
            UnknownCommandError: it is from a newer release.
        """
        state = self._state
        if index <= state.applied_index:
            return True
        if index != state.applied_index + 1:
            return False
        entry = schema.unpack_entry(key, value)
        outcome = apply_entry(self._machine, state.settings.group, index, entry.term, entry.command)
        proposal = self.sent.pop(entry.proposal, None)
        if proposal is not None:
            proposal.complete(outcome)
        state.mark_applied(index, entry.term)
        return True

    def restoration(self) -> Restoration:
        """Start restoring the state machine from a snapshot."""
        return self._machine.restore()

    def skip_to(self, index: int, term: int) -> None:
        """Skip to a restored snapshot. Proposals that it covers have unknown outcomes."""
        for proposal in [each for each in self.sent.values() if each.index <= index]:
            del self.sent[proposal.number]
            proposal.complete(outcome_unknown("a snapshot replaced the entry"))
        self._state.mark_applied(index, term, restored=True)
