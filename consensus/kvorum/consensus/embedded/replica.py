"""One Raft replica: recovers its state and connects `Raft` to the WAL, peers and callers.

It has no asyncio dependency. Results go to callbacks, so that the simulation can drive it in
virtual time. Every external callback passes through one guard, which halts the replica on an error.
Outgoing messages wait in the `Outbox` until the state that they depend on is durable.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from kvorum.consensus.embedded import snapshots
from kvorum.consensus.embedded.ports import (
    Clock,
    Disk,
    DiskError,
    Done,
    Lane,
    Operation,
    Ports,
    ReadDone,
    Timer,
)
from kvorum.consensus.embedded.pysyncobj_loader import CANDIDATE, FOLLOWER, LEADER, PORTS, use_ports
from kvorum.consensus.embedded.raft import Raft, TransferDone
from kvorum.consensus.embedded.requests import BarrierDone, ProposeDone, Readmission
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.storage import identity as identities
from kvorum.consensus.embedded.storage import wal
from kvorum.consensus.embedded.storage.wal import WalJournal
from kvorum.consensus.embedded.storage.wal_format import FOUNDED, Admission, VoterState
from kvorum.consensus.embedded.ticker import Ticker
from kvorum.consensus.embedded.transport.handshake import Handshakes
from kvorum.consensus.embedded.transport.messages import Message, RaftMessage, decode, encode
from kvorum.consensus.interface import (
    Event,
    Halted,
    PeerStatus,
    Role,
    StateMachine,
    Status,
    Subscriber,
)
from kvorum.core.errors import InvalidArgumentError, KvorumError, ReplicaStoppedError

WAITING_MAX: Final = 4_096
"""Frames queued per peer. Beyond it, the connection is closed."""

READMISSION_SILENCE_S: Final = 3.0
"""How long a voter's previous disk must be silent before a new one is readmitted automatically."""

log = logging.getLogger(__name__)

_ROLES: Final = {FOLLOWER: Role.FOLLOWER, CANDIDATE: Role.CANDIDATE, LEADER: Role.LEADER}
_FREE_SPACE_CHECK_S: Final = 1.0
"""Longest interval between checks of free disk space."""


class Guard(Protocol):
    """Runs an external callback unless the replica has stopped."""

    def __call__(self, action: Callable[[], None], /) -> None:
        """Run `action`."""


class GuardedClock:
    """A `Clock` whose callbacks run through a `Guard`."""

    def __init__(self, clock: Clock, guard: Guard) -> None:
        self._clock = clock
        self._guard = guard
        self.now_s = clock.now_s

    def call_soon(self, callback: Callable[[], None]) -> None:
        """See `Clock`."""
        self._clock.call_soon(lambda: self._guard(callback))

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """See `Clock`."""
        return self._clock.call_later(delay_s, lambda: self._guard(callback))


class GuardedDisk:
    """A `Disk` whose callbacks run through a `Guard`."""

    def __init__(self, disk: Disk, guard: Guard) -> None:
        self._disk = disk
        self._guard = guard
        self.names, self.size, self.read, self.run = disk.names, disk.size, disk.read, disk.run
        self.free_bytes, self.close = disk.free_bytes, disk.close

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        """See `Disk`."""

        def called(error: DiskError | None) -> None:
            self._guard(lambda: done(error))

        self._disk.submit(lane, operations, called)

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        """See `Disk`."""

        def called(data: bytes | DiskError) -> None:
            self._guard(lambda: done(data))

        self._disk.submit_read(lane, name, offset, size_bytes, called)


class Outbox:
    """Per-peer FIFO queues of frames, each held until the WAL is durable up to its mark.

    Args:
        durable: returns the WAL's durable mark.
        send: sends a frame on a peer's connection of a given epoch.
        disconnect: closes that connection.
    """

    def __init__(
        self,
        durable: Callable[[], int],
        send: Callable[[str, int, bytes], None],
        disconnect: Callable[[str, int], None],
    ) -> None:
        self._is_paused = False
        self._durable = durable
        self._send = send
        self._disconnect = disconnect
        self._waiting: dict[str, deque[tuple[int, bytes]]] = {}
        self._epochs: dict[str, int] = {}

    def open(self, peer: str, epoch: int) -> None:
        """Start an empty queue for a new connection."""
        self._epochs[peer] = epoch
        self._waiting[peer] = deque()

    def close(self, peer: str) -> None:
        """Drop the queue of a closed connection."""
        self._epochs.pop(peer, None)
        self._waiting.pop(peer, None)

    def post(self, peer: str, frame: bytes, mark: int) -> None:
        """Send a frame once the WAL is durable up to `mark`; drop it if there is no connection."""
        waiting = self._waiting.get(peer)
        if waiting is None:
            return
        if not waiting and not self._is_paused and mark <= self._durable():
            self._send(peer, self._epochs[peer], frame)
        elif len(waiting) >= WAITING_MAX:
            self._disconnect(peer, self._epochs[peer])
        else:
            waiting.append((mark, frame))

    def pause(self) -> None:
        """Hold all frames until `resume` or `release`."""
        self._is_paused = True

    def resume(self) -> None:
        """End a pause."""
        if self._is_paused:
            self.release()

    def release(self) -> None:
        """Send the frames whose mark is now durable."""
        self._is_paused = False
        durable = self._durable()
        for peer, waiting in self._waiting.items():
            while waiting and waiting[0][0] <= durable:
                self._send(peer, self._epochs[peer], waiting.popleft()[1])


class Replica:
    """One replica of a group. The constructor recovers it, and is the only call that blocks.

    `machine` must be empty; it is restored from the latest snapshot. The replicas of one process
    should share a `ticker`.

    Raises:
        InvalidArgumentError: the settings are invalid.
        IdentityError, CorruptLogError, CorruptSnapshotError: see `kvorum.consensus.errors`.
        DiskFullError, DiskFailedError: see `Disk`.
    """

    def __init__(
        self,
        settings: EmbeddedSettings,
        machine: StateMachine,
        ports: Ports,
        ticker: Ticker | None = None,
    ) -> None:
        settings.validate()
        self.settings = settings
        self.halted = ""
        self._closed = False
        self._work_scheduled = False
        self._epochs: dict[str, int] = {}
        self._subscribers: dict[int, Subscriber] = {}
        self._subscriptions = 0
        self._free_space_checked_s = float("-inf")
        self._ticker = ticker or Ticker(ports.clock)
        self._clock = ports.clock
        self._links = ports.links
        self._disk = ports.disk
        self._ports = Ports(
            GuardedClock(ports.clock, self._enter),
            ports.random,
            GuardedDisk(ports.disk, self._enter),
            ports.links,
        )
        with use_ports(self._ports):
            self._recover(machine)

    def _recover(self, machine: StateMachine) -> None:
        disk, settings = self._disk, self.settings
        self.identity = identities.load_or_create(settings, disk, self._ports.random)
        state, files, tail = wal.recover(disk, self.identity.owner)
        snapshot, readmitted = snapshots.find_latest(disk), dict[str, Admission]()
        if snapshot.index:
            header = snapshots.restore(disk, snapshot, settings, machine)
            readmitted = dict(header.readmitted)
        entries, needs_reset = snapshots.align_log(state.entries, snapshot)
        self.wal = wal.Wal(
            self._ports.disk,
            self.identity.owner,
            state,
            files,
            tail=tail,
            segment_bytes=settings.segment_bytes,
            new_salt=lambda: self._ports.random.getrandbits(62),
            on_durable=self._on_durable,
            on_failure=self._disk_failed,
        )
        journal = WalJournal(self.wal, entries)
        if needs_reset:
            journal.reset(snapshot.index, snapshot.term)
        self._outbox = Outbox(lambda: self.wal.durable, self._links.send, self._links.disconnect)
        self._handshakes = Handshakes(self.identity, self.wal, self)
        if settings.rejoin and self.wal.voter_state is VoterState.BOOTSTRAPPING:
            self.wal.record_voter_state(VoterState.JOINING)
        if self.wal.voter_state is VoterState.JOINING:
            # Peers log this number when they reject it, unless they never saw the old incarnation.
            log.warning(
                "not voting until readmitted: group=%s node=%s incarnation=%d",
                settings.group,
                settings.node,
                self.identity.incarnation,
            )
        self.raft = Raft(
            settings, machine, self._ports, self, self.wal, journal, snapshot, readmitted
        )
        for node, admission in readmitted.items():
            self._handshakes.readmit(node, admission)

    def start(self) -> None:
        """Connect to the peers and start the tick timer."""
        self._links.start(self)
        self._ticker.add(self)
        self._clock.call_soon(lambda: self.tick(0.0))

    # Guarded entry.

    def _enter(self, action: Callable[[], None]) -> None:
        """Run an external action, then schedule `Raft.work`."""
        self._run(action)
        self.wake()

    def _run(self, action: Callable[[], None]) -> None:
        """Run `action` unless the replica has stopped. Any exception halts it."""
        if self.stopped:
            return
        token = PORTS.set(self._ports)  # `use_ports`, without its cost for every message
        try:
            action()
        except KvorumError as error:
            self.halt(str(error))
        except Exception as error:
            self.halt(f"internal error: {error!r}")
            raise
        finally:
            PORTS.reset(token)

    @property
    def stopped(self) -> bool:
        """Whether the replica is closed or halted."""
        return self._closed or bool(self.halted)

    def wake(self) -> None:
        """Schedule `Raft.work`."""
        if not self._work_scheduled and not self.stopped:
            self._work_scheduled = True
            self._clock.call_soon(lambda: self._run(self._work))

    def _work(self) -> None:
        self._work_scheduled = False
        self._outbox.resume()
        self.raft.work()
        if self.raft.is_leader:  # it may just have been elected
            self._schedule_tick(self.raft.next_heartbeat_s)

    @property
    def is_leader(self) -> bool:
        """See `Ticked`."""
        return self.raft.is_leader

    @property
    def is_following(self) -> bool:
        """See `Ticked`."""
        return self.raft.leader_name not in (None, self.settings.node)

    def tick(self, late_s: float) -> None:
        """See `Ticked`."""
        self._run(lambda: self._tick(late_s))

    def _tick(self, late_s: float) -> None:
        now_s = self._clock.now_s()
        if now_s + self.settings.sleep_s_max >= self._free_space_checked_s + _FREE_SPACE_CHECK_S:
            self._free_space_checked_s = now_s
            free_bytes = self._disk.free_bytes() - self.settings.disk_reserve_bytes
            self.raft.proposals.log_capacity_bytes = self.wal.size_bytes + free_bytes
        if not self.raft.may_vote and self.raft.leader_name is None and self._ticker.has_follower:
            # The leader of the other group then starts first, and their heartbeats share messages.
            self.raft.reset_election_timer()
        self.raft.tick(late_s)
        self._schedule_tick(min(self.raft.next_deadline_s(), now_s + self.settings.sleep_s_max))
        self._outbox.resume()  # now, so that a held response joins the other groups' heartbeats
        if not self.raft.is_idle:
            self.wake()

    def _schedule_tick(self, deadline_s: float) -> None:
        self._ticker.schedule(deadline_s, self.settings.tick_s)

    def _on_durable(self) -> None:
        self._outbox.release()

    def _disk_failed(self, error: DiskError) -> None:
        self.halt(str(error))

    def halt(self, reason: str) -> None:
        """Stop permanently because continuing would be unsafe (fail-stop)."""
        if not self.stopped:
            log.critical(
                "replica halted: group=%s node=%s: %s",
                self.settings.group,
                self.settings.node,
                reason,
            )
            self.halted = reason
            self._stop(ReplicaStoppedError(f"the replica halted: {reason}"))
            self.publish(Halted(reason))

    def close(self) -> None:
        """Stop permanently."""
        if not self._closed:
            self._closed = True
            self._stop(ReplicaStoppedError("the replica was closed"))

    def _stop(self, error: ReplicaStoppedError) -> None:
        self._ticker.remove(self)
        self.wal.stop()
        self._links.close()
        self._disk.close()
        with use_ports(self._ports):
            self.raft.stop(error)

    # `LinkHandler`.

    def connected(self, peer: str, epoch: int) -> None:
        """See `LinkHandler`."""
        self._enter(lambda: self._connected(peer, epoch))

    def _connected(self, peer: str, epoch: int) -> None:
        if peer not in self.settings.peers:
            self._links.disconnect(peer, epoch)
            return
        self._handshakes.disconnected(peer)
        self._epochs[peer] = epoch
        self._outbox.open(peer, epoch)
        self._handshakes.connected(peer)

    def disconnected(self, peer: str, epoch: int) -> None:
        """See `LinkHandler`."""
        if self._epochs.get(peer) == epoch:
            self._enter(lambda: self._disconnected(peer))

    def _disconnected(self, peer: str) -> None:
        del self._epochs[peer]
        self._outbox.close(peer)
        self._handshakes.disconnected(peer)

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        """See `LinkHandler`."""
        if self._epochs.get(peer) == epoch:
            self._run(lambda: self._received(peer, frame))
            self._ticker.tick_if_due(self.settings.heartbeat_s / 2)

    def _received(self, peer: str, frame: bytes) -> None:
        try:
            message = decode(frame)
        except InvalidArgumentError as error:
            log.warning("bad frame: group=%s peer=%s: %s", self.settings.group, peer, error)
            self.disconnect(peer)
            return
        raft_message = self._handshakes.receive(peer, message)
        if raft_message is None or not self.raft.is_repeat(peer, raft_message):
            self.wake()
        elif not self.is_leader and self._ticker.has_leader:
            # No request waits for the response, so it travels with this process's next heartbeat.
            self._outbox.pause()
        if raft_message is not None:
            self.raft.receive(peer, raft_message)

    # `RaftHost` and `HandshakeHost`.

    def post(self, peer: str, message: RaftMessage, mark: int) -> None:
        """See `RaftHost`."""
        if not self.stopped and self._handshakes.is_up(peer):
            self._outbox.post(peer, encode(message), mark)

    def post_handshake(self, peer: str, message: Message, mark: int) -> None:
        """See `HandshakeHost`."""
        if not self.stopped:
            self._outbox.post(peer, encode(message), mark)

    def disconnect(self, peer: str) -> None:
        """See `RaftHost`."""
        epoch = self._epochs.get(peer)
        if epoch is not None:
            self._links.disconnect(peer, epoch)

    def peer_up(self, peer: str) -> None:
        """See `HandshakeHost`."""
        self.raft.peer_up(peer)

    def peer_down(self, peer: str) -> None:
        """See `HandshakeHost`."""
        self.raft.peer_down(peer)

    def peer_replaced(self, peer: str) -> None:
        """See `HandshakeHost`."""
        self.raft.reset_progress(peer)

    def readmit(self, node: str, admission: Admission) -> None:
        """See `RaftHost`."""
        self._handshakes.readmit(node, admission)

    def election_timeout_s(self) -> float:
        """See `RaftHost`."""
        low_s, high_s = self.settings.election_min_s, self.settings.election_max_s
        # A draw lasts for the shortest timeout, so every retry of an election has a new one.
        return low_s + (high_s - low_s) * self._ticker.draw(self._ports.random, keep_s=low_s)

    def publish(self, event: Event) -> None:
        """See `RaftHost`."""
        for subscriber in list(self._subscribers.values()):
            subscriber(event)

    # Callback forms of `Consensus`. `deadline_s` is relative, and `done` is called once.

    def propose(self, command: bytes, deadline_s: float, done: ProposeDone) -> None:
        """Propose a command."""
        self._request(
            done, lambda: self.raft.proposals.propose(command, self._absolute(deadline_s), done)
        )

    def propose_readmission(
        self, node: str, incarnation: int, deadline_s: float, done: ProposeDone
    ) -> None:
        """Propose readmitting a voter that lost its disk, under its new incarnation."""
        entry = Readmission(node, incarnation, self._handshakes.founders())
        self._request(
            done,
            lambda: self.raft.proposals.propose_readmission(
                entry, self._absolute(deadline_s), done
            ),
        )

    @property
    def awaits_readmission(self) -> bool:
        """Whether this replica replaces a lost disk and has not applied its readmission."""
        return self.wal.voter_state is VoterState.JOINING and not self.stopped

    def readmission_blocker(self, node: str, incarnation: int) -> str:
        """Return why this leader should not readmit a voter without an operator; "" if it may.

        The previous disk must be out of contact, and the other voters must be a healthy majority.
        """
        raft, known = self.raft, self.wal.admissions.get(node)
        if not raft.is_leader or node not in self.settings.peers:
            return f"{self.settings.node} does not lead a group that includes {node}"
        if known is not None and known.incarnation == incarnation:
            if known.index > FOUNDED:
                return f"{node} is already readmitted"
        elif raft.connected(node) or raft.silent_s(node) < READMISSION_SILENCE_S:
            return f"the previous disk of {node} may still be in use"
        healthy = 1 + sum(
            raft.connected(peer) and raft.silent_s(peer) < self.settings.quorum_silence_s
            for peer in self.settings.peers
            if peer != node
        )
        if healthy < self.settings.quorum:
            return f"only {healthy} of {len(self.settings.voters)} voters are healthy"
        return ""

    def read_barrier(self, deadline_s: float, done: BarrierDone) -> None:
        """Request a read barrier; `done` receives the read index or an error."""
        self._request(done, lambda: self.raft.reads.add(self._absolute(deadline_s), done))

    def transfer(self, to: str, deadline_s: float, done: TransferDone) -> None:
        """Transfer leadership; `done` receives None or an error."""
        self._request(done, lambda: self.raft.transfer(to, self._absolute(deadline_s), done))

    def erase(self, index: int) -> int:
        """See `EmbeddedConsensus.erase`."""
        self._enter(lambda: self.raft.erase(index))
        return self.raft.snapshots.erased_index

    def _request(
        self, done: Callable[[ReplicaStoppedError], None], action: Callable[[], None]
    ) -> None:
        if self.stopped:
            reason = f"halted: {self.halted}" if self.halted else "was closed"
            done(ReplicaStoppedError(f"the replica {reason}"))
        else:
            self._enter(action)

    def _absolute(self, deadline_s: float) -> float:
        """Return the time at which a request expires, and schedule a tick for it."""
        ends_s = self._clock.now_s() + deadline_s
        self._schedule_tick(ends_s)
        return ends_s

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Consensus.subscribe`."""
        self._subscriptions += 1
        number = self._subscriptions
        self._subscribers[number] = callback
        return lambda: self._subscribers.pop(number, None) and None

    def status(self) -> Status:
        """See `Consensus.status`."""
        raft, journal = self.raft, self.raft.journal
        with use_ports(self._ports):
            return Status(
                node=self.settings.node,
                group=self.settings.group,
                role=_ROLES[raft.state],
                is_voter=raft.may_vote,
                term=raft.term,
                leader=raft.leader_name,
                first_index=journal.first_index,
                last_index=journal.last_index,
                durable_index=self.wal.durable_index,
                commit_index=raft.commit_index,
                applied_index=raft.applied_index,
                snapshot_index=raft.snapshots.latest.index,
                log_bytes=self.wal.size_bytes,
                pending=raft.proposals.pending,
                halted=self.halted,
                peers={name: self._peer_status(name) for name in self.settings.peers},
            )

    def _peer_status(self, peer: str) -> PeerStatus:
        raft = self.raft
        return PeerStatus(
            connected=raft.connected(peer),
            match_index=raft.match_index(peer) if raft.is_leader else 0,
            silent_s=raft.silent_s(peer) if raft.is_leader else 0.0,
            refused=self._handshakes.refused(peer),
        )
