"""The hardened engine in the simulator: one incarnation of a replica and its watched machine."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.consensus.embedded.ports import Ports
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.ticker import Ticker
from kvorum.consensus.interface import Applied
from kvorum.consensus.machines.command import Stamper
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    ReplicaStoppedError,
)
from tests.sim.cluster import Cluster
from tests.sim.model import POISON
from tests.sim.ports import SimClock, SimDiskPort, SimLinks
from tests.sim.process import Process
from tests.sim.requests import Answer, Op, Request, Seen, Verdict
from tests.sim.subjects import Subject, Watched

DEADLINE_S = 2.0
LOG_ENTRIES_MAX = 400
"""Far above what the settings below let a replica keep, far below what a run writes."""


class OtherGroup:
    """A replica of another group in the same process, which leads for a second or so at a time.

    The simulated replica then shares its ticks, and holds back its responses to idle heartbeats.
    """

    is_following = False

    def __init__(self, process: Process, ticker: Ticker, settings: EmbeddedSettings) -> None:
        self.is_leader = False
        self._process, self._ticker, self._settings = process, ticker, settings

    def tick(self, _late_s: float, /) -> None:
        if self._process.random.random() < 0.1:
            self.is_leader = not self.is_leader
        if self.is_leader:
            interval_s = self._settings.heartbeat_s
            due_s = (self._process.monotonic_s() // interval_s + 1) * interval_s
            self._ticker.schedule(due_s, self._settings.tick_s)


class EmbeddedNode:
    """One incarnation of a replica that runs the hardened engine."""

    def __init__(self, process: Process, cluster: Cluster, subject: Subject) -> None:
        self.process = process
        self._cluster, self._subject = cluster, subject
        self.watched = Watched(subject.machine(), process, cluster.oracle)
        self._replica: Replica | None = None
        self._stamper = Stamper(0, self._elapsed_ms())

    def start(self) -> None:
        host = self._cluster.hosts[self.process.name]
        settings = settings_of(self.process.name, self._cluster.names, rejoin=host.rejoins)
        ticker = Ticker(SimClock(self.process))
        ticker.add(OtherGroup(self.process, ticker, settings))
        try:
            replica = Replica(
                settings,
                self.watched,
                Ports(
                    SimClock(self.process),
                    self.process.random,
                    SimDiskPort(self.process),
                    SimLinks(self.process, self._cluster.network, self._cluster.oracle),
                ),
                ticker,
            )
            replica.start()
        except KvorumError as error:
            self._cluster.stopped_itself(self.process, f"{type(error).__name__}: {error}")
        else:
            self._replica = replica

    def handle(self, request: Request, reply: Callable[[Answer], None]) -> None:
        replica = self._replica
        if replica is None:
            reply(Answer(Verdict.REFUSED))
        elif request.raw == POISON and not self._subject.bears_poison:
            reply(Answer(Verdict.REFUSED))  # as a service does that checks what it proposes
        elif request.op is Op.READ:
            replica.read_barrier(DEADLINE_S, lambda found: self._read(request, found, reply))
        else:
            clock_ms = self._subject.clock_ms(self.watched.inner)
            stamp_ms = self._stamper.now_ms(clock_ms, self._elapsed_ms())
            command = request.raw or self._subject.command(request, stamp_ms)
            replica.propose(
                command, DEADLINE_S, lambda outcome: self._proposed(request, outcome, reply)
            )

    def _elapsed_ms(self) -> int:
        return int(self.process.monotonic_s() * 1000)

    def _read(
        self, request: Request, found: int | KvorumError, reply: Callable[[Answer], None]
    ) -> None:
        self.process.point("barrier callback")
        if isinstance(found, KvorumError):
            reply(refusal(found))
        else:
            reply(self._subject.read(self.watched.inner, request.key))

    def _proposed(
        self, request: Request, outcome: Applied | KvorumError, reply: Callable[[Answer], None]
    ) -> None:
        self.process.point("proposal callback")
        if isinstance(outcome, Applied):
            if request.raw:
                reply(Answer(Verdict.DONE))
            else:
                reply(self._subject.answer(request, outcome.index, outcome.result))
        elif request.raw == POISON and isinstance(outcome, InternalError):
            reply(Answer(Verdict.DONE))
        else:
            reply(refusal(outcome))

    def seen(self) -> Seen | None:
        if self._replica is None:
            return None
        # Not `status`, which is more expensive and would be called thousands of times here.
        raft = self._replica.raft
        return Seen(
            term=raft.term,
            leads=raft.is_leader,
            commit=raft.commit_index,
            applied=raft.applied_index,
            last=raft.journal.last_index,
            log_entries=len(raft.journal),
            pending=raft.proposals.pending,
            halted=self._replica.halted,
            is_member=raft.may_vote,
            incarnation=self._replica.identity.incarnation,
        )

    def readmit(self, node: str, incarnation: int) -> None:
        """Readmit a voter that lost its disk; here on the leader.

        One started with `rejoin` has an operator, who does not check. The others request it.
        """
        replica = self._replica
        if replica is not None and (
            self._cluster.hosts[node].rejoins or not replica.readmission_blocker(node, incarnation)
        ):
            replica.propose_readmission(node, incarnation, DEADLINE_S, lambda _: None)

    def state(self) -> bytes:
        return self._subject.digest(self.watched.inner)

    def holds(self, request: Request) -> bool:
        """Unused for a replica with sessions: the judge replays the log."""
        raise NotImplementedError(f"{request}")


def refusal(error: KvorumError) -> Answer:
    """Return the response that a client gets for an error.

    Raises:
        KvorumError: the error is not expected for a simulated request.
    """
    if isinstance(error, NotLeaderError):
        return Answer(Verdict.REFUSED, hint=error.leader)
    if isinstance(error, OverloadedError | ReplicaStoppedError | DeadlineError):
        return Answer(Verdict.REFUSED)
    if isinstance(error, OutcomeUnknownError):
        return Answer(Verdict.UNKNOWN)
    raise error


def settings_of(name: str, names: list[str], *, rejoin: bool) -> EmbeddedSettings:
    """Settings under which a run sees many segments, snapshots and compactions."""
    return EmbeddedSettings(
        cluster="sim",
        group="group",
        node=name,
        voters=tuple(names),
        rejoin=rejoin,
        tick_s=0.03,
        segment_bytes=4 << 10,
        snapshot_entries=15,
        snapshot_log_bytes=32 << 10,
        keep_entries=4,
        log_bytes_max=1 << 20,
        disk_reserve_bytes=1,
        proposals_max=64,
        inflight_max=24,
    )
