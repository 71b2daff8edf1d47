"""What one replica knows of its group, and whoever waits to hear of it.

No I/O: the parts that speak with etcd write in here what they learnt, and wake one another.

The log's commands on their way into the state machine, and the proposals that wait for them.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.etcd import schema
from kvorum.consensus.interface import Applied, AppliedThrough, Halted, LeaderChanged
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    ReplicaStoppedError,
)

if TYPE_CHECKING:
    from kvorum.consensus.etcd.schema import LatestSnapshot, ReplicaIncarnation
    from kvorum.consensus.etcd.settings import EtcdSettings
    from kvorum.consensus.interface import Event, Restoration, StateMachine, Subscriber

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Registration:
    """A key that names a life of a replica: its own, or the leader's.

    Attributes:
        life: whose it is.
        revision: when it was last written; that of the leader's key is the term.
        lease: it ends with this lease.
    """

    life: ReplicaIncarnation
    revision: int
    lease: int


class ReplicaState:
    """One replica's view of its group.

    Attributes:
        life: this life of the replica.
        applied_index, applied_term: what the state machine holds.
        head_index: how far the log is known to reach.
        first_index: first command that etcd is known to keep.
        seat: the leader's key; None if there is none.
        members: the keys of replicas that run, by name.
        newest, newest_revision: the snapshot that counts, and when its key was written.
        synced: whether the watch is up.
        heard_s: moment of the loop's clock up to which the lease is known to have been alive.
        transferring_to: whom leadership is being handed to.
        halted: why it stopped itself.
        closed: whether it was asked to stop.
    """

    def __init__(self, settings: EtcdSettings, life: ReplicaIncarnation) -> None:
        self.settings = settings
        self.life = life
        self.applied_index = 0
        self.applied_term = 0
        self.head_index = 0
        self.first_index = 0
        self.seat: Registration | None = None
        self.members: dict[str, Registration] = {}
        self.newest: LatestSnapshot | None = None
        self.newest_revision = 0
        self.synced = False
        self.heard_s = float("-inf")
        self.transferring_to: str | None = None
        self.halted = ""
        self.closed = False
        self._known: tuple[str | None, int] = (None, 0)
        self._wakes: list[asyncio.Event] = []
        self._subscribers: dict[int, Subscriber] = {}
        self._numbers = itertools.count(1)
        self._reaching: list[tuple[int, int, asyncio.Future[None]]] = []
        self._loop = asyncio.get_running_loop()

    # Who leads.

    @property
    def term(self) -> int:
        """When the leader's key was written; 0 if there is none."""
        return self.seat.revision if self.seat is not None else 0

    @property
    def is_heard(self) -> bool:
        """Whether etcd heard of this replica within its lease."""
        return self._loop.time() - self.heard_s < self.settings.lease_s

    @property
    def leader(self) -> str | None:
        """Who leads; None if there is nobody, or if this replica can't know."""
        return self.seat.life.node if self.seat is not None and self.is_heard else None

    @property
    def leads(self) -> bool:
        """Whether this life of this replica takes itself for the leader."""
        return (
            self.seat is not None
            and self.seat.life == self.life
            and self.is_heard
            and not self.stopped
        )

    @property
    def stopped(self) -> bool:
        """Whether it takes no part any longer."""
        return self.closed or bool(self.halted)

    def not_leader(self, why: str = "this replica doesn't lead") -> NotLeaderError:
        """Return the refusal that names who leads."""
        leader = self.leader
        return NotLeaderError(why, leader=leader if leader != self.life.node else None)

    def stop_error(self) -> ReplicaStoppedError:
        """Return the refusal that says why it stopped."""
        why = f"halted: {self.halted}" if self.halted else "was closed"
        return ReplicaStoppedError(f"the replica {why}")

    # Waking and telling.

    def woken(self) -> asyncio.Event:
        """Return an event that is set whenever something here may have changed."""
        event = asyncio.Event()
        self._wakes.append(event)
        return event

    def changed(self) -> None:
        """Wake all, and tell subscribers if another one leads now."""
        for event in self._wakes:
            event.set()
        known = (None, self.term) if self.stopped else (self.leader, self.term)
        if known == self._known:
            return
        had, self._known = self._known, known
        if known[0] is not None or had[0] is not None:
            log.info("leader: group=%s leader=%s term=%d", self.settings.group, *known)
            self.publish(LeaderChanged(*known))

    def review(self) -> None:
        """Do as `changed` if time alone has changed who is known to lead."""
        if (self.leader, self.term) != self._known:
            self.changed()

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Consensus.subscribe`."""
        number = next(self._numbers)
        self._subscribers[number] = callback
        return lambda: self._subscribers.pop(number, None) and None

    def publish(self, event: Event) -> None:
        """Tell all subscribers; one that fails halts the replica."""
        for subscriber in list(self._subscribers.values()):
            try:
                subscriber(event)
            except Exception as error:
                log.exception("subscriber failed: group=%s", self.settings.group)
                self.halt(f"a defect: a subscriber failed: {error!r}")

    def halt(self, reason: str) -> None:
        """Stop for good, because going on could do harm (fail-stop)."""
        if self.stopped:
            return
        log.critical(
            "replica halted: group=%s node=%s: %s", self.settings.group, self.life.node, reason
        )
        self.halted = reason
        self.stop()
        self.publish(Halted(reason))

    def stop(self) -> None:
        """End all waiting here."""
        for _, _, future in self._reaching:
            if not future.done():
                future.set_exception(self.stop_error())
        self._reaching.clear()
        self.changed()

    # How far the state machine has come.

    def reached(self, index: int, term: int, *, restored: bool = False) -> None:
        """Note that the state machine holds everything up to `index`."""
        self.applied_index, self.applied_term = index, term
        self.head_index = max(self.head_index, index)
        self.publish(AppliedThrough(index, restored))
        reaching = self._reaching
        while reaching and reaching[0][0] <= index:
            future = heapq.heappop(reaching)[2]
            if not future.done():
                future.set_result(None)

    async def wait_applied(self, index: int) -> None:
        """Wait until the state machine holds everything up to `index`; the caller has a deadline.

        Raises:
            ReplicaStoppedError: the replica stopped.
        """
        if self.stopped:
            raise self.stop_error()
        if self.applied_index >= index:
            return
        future: asyncio.Future[None] = self._loop.create_future()
        heapq.heappush(self._reaching, (index, next(self._numbers), future))
        await future


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A command and who waits for it.

    Attributes:
        number: 16 bytes that no other proposal has.
        index: where it was sent to in the log; 0 until then.
    """

    number: bytes
    command: bytes
    index: int = 0
    future: asyncio.Future[Applied] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )

    def settle(self, outcome: Applied | KvorumError) -> None:
        """Tell whoever waits, unless somebody did or nobody waits any longer."""
        if self.future.done():
            return
        if isinstance(outcome, KvorumError):
            self.future.set_exception(outcome)
        else:
            self.future.set_result(outcome)


class Applier:
    """The only way into the state machine: in the log's order, none twice."""

    def __init__(self, state: ReplicaState, machine: StateMachine) -> None:
        self._state = state
        self._machine = machine
        self.sent: dict[bytes, PendingProposal] = {}

    def take(self, index: int, key: bytes, value: bytes) -> bool:
        """Apply the command at `index`, unless it was; return False if one before it is missing.

        Raises:
            CorruptLogError: its value is damaged.
            UnknownCommandError: it is of a later version.
        """
        state = self._state
        if index <= state.applied_index:
            return True
        if index != state.applied_index + 1:
            return False
        entry = schema.unpack_entry(key, value)
        outcome = self._apply(index, entry)
        proposal = self.sent.pop(entry.proposal, None)
        if proposal is not None:
            proposal.settle(outcome)
        state.reached(index, entry.term)
        return True

    def _apply(self, index: int, entry: schema.Entry) -> Applied | KvorumError:
        try:
            return Applied(index, entry.term, self._machine.apply(index, entry.command))
        except (UnknownCommandError, MemoryError):
            raise
        except Exception as error:
            # It fails on every replica alike, so it is a result; the log goes on.
            group = self._state.settings.group
            log.exception("state machine failed: group=%s index=%d", group, index)
            return InternalError(f"the state machine failed on entry {index}: {error!r}")

    def restoration(self) -> Restoration:
        """Begin to replace the state by a snapshot's."""
        return self._machine.restore()

    def skip_to(self, index: int, term: int) -> None:
        """Note that a snapshot holds everything up to `index`.

        What became of the proposals that it swallowed isn't known.
        """
        for proposal in [each for each in self.sent.values() if each.index <= index]:
            del self.sent[proposal.number]
            proposal.settle(outcome_unknown("a snapshot took its place"))
        self._state.reached(index, term, restored=True)


def outcome_unknown(why: str) -> OutcomeUnknownError:
    """Return the outcome of a command that may be in the log, or may still get there."""
    return OutcomeUnknownError(f"{why}: the command may have been applied, or may still be")
