"""One run of one seed: faults under load, a quiet period, then the final checks."""

from __future__ import annotations

import gc
from collections import Counter
from dataclasses import dataclass, field

from tests.sim.blackbox import check_histories
from tests.sim.calm import CalmFaults
from tests.sim.clients import Outcome
from tests.sim.cluster import Cluster, Make
from tests.sim.fault_profiles import ALL, Kinds
from tests.sim.faults import Faults
from tests.sim.judge import acknowledged, judge
from tests.sim.oracle import Violation
from tests.sim.requests import Answer, Op, Request, Verdict
from tests.sim.subjects import ModelSubject, Subject
from tests.sim.world import StandstillError, World

KEYS = 5
SET_UP_S = 20.0


@dataclass(frozen=True)
class Plan:
    """What a run is made of."""

    voters: int = 3
    fault_s: float = 20.0
    quiet_s: float = 15.0
    settle_s: float = 3.0
    clients: int = 7
    think_s: float = 0.1
    kinds: Kinds = ALL
    subject: Subject | None = field(default_factory=ModelSubject)
    """None for the stock library, which has neither sessions nor reads."""
    log_entries_max: int = 2000
    calm: bool = False
    """Only faults that must not cost the leader its place, see `CalmFaults`."""


@dataclass
class Report:
    """What a run found."""

    seed: int
    elections: int = 0
    acked: int = 0
    reads: int = 0
    unknown: int = 0
    events: int = 0
    incarnations: int = 0
    undecided: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    digest: str = ""
    trace: list[str] = field(default_factory=list)


def run(seed: int, make: Make, plan: Plan) -> Report:
    """Run one seed to its end."""
    world = World(seed)
    cluster = Cluster(world, plan.voters, make)
    was_collecting = gc.isenabled()
    gc.disable()  # what a collection runs must not depend on what ran before
    faults: Faults | CalmFaults | None = None
    try:
        faults = _live(cluster, plan)
    except StandstillError as error:
        cluster.oracle.broken("livelock", str(error))
    finally:
        _release(cluster)
        if was_collecting:
            gc.enable()
    acked, reads = acknowledged(cluster.histories())
    unknown = sum(op.outcome is Outcome.UNKNOWN for h in cluster.histories() for op in h)
    return Report(
        seed=seed,
        elections=len(cluster.oracle.leaders),
        acked=acked,
        reads=reads,
        unknown=unknown,
        events=world.events,
        incarnations=cluster.incarnations,
        undecided=cluster.undecided,
        faults=faults.counts if faults is not None else Counter(),
        violations=cluster.oracle.violations,
        digest=world.digest(),
        trace=[
            f"{when_s:10.4f} {who:9} {what}"
            for when_s, who, what in cluster.oracle.story or world.trace
        ],
    )


def _live(cluster: Cluster, plan: Plan) -> Faults | CalmFaults:
    """Run the simulation and check the result."""
    world = cluster.world
    cluster.start()
    if plan.subject is not None:
        _set_up(cluster, plan.subject.setup(plan.clients + 1))
    cluster.add_clients(
        plan.clients,
        keys=KEYS,
        think_s=plan.think_s,
        may_read=plan.subject is not None,
        may_retry=plan.subject is not None,
    )
    begin_s = world.now_s + plan.settle_s
    end_s = begin_s + plan.fault_s
    faults = CalmFaults(cluster, end_s) if plan.calm else Faults(cluster, plan.kinds, end_s)
    faults.begin(begin_s)
    world.run_until(end_s)
    _heal(cluster)
    _expect_progress(cluster, plan)
    _verdict(cluster, plan)
    return faults


def _release(cluster: Cluster) -> None:
    """Release the processes that are still running."""
    for host in cluster.hosts.values():
        if host.process is not None:
            host.process.dead = True
            host.process.loop.bury()


def _heal(cluster: Cluster) -> None:
    """End every fault: restart all hosts and heal the network."""
    cluster.world.note("faults", "over")
    cluster.network.heal()
    for host in cluster.hosts.values():
        disk = host.disk
        disk.slow_s, disk.full, disk.fail_syncs = 0.0, False, 0
        host.relapse_effects = 0
        host.clock.drift(cluster.world.now_s, 1.0)
        if host.process is not None:
            host.process.doomed_at = -1


def _expect_progress(cluster: Cluster, plan: Plan) -> None:
    """A quiet cluster must elect, serve every client, and bring all replicas to one place."""
    world = cluster.world
    begin_s = world.now_s
    # The load continues for part of it; requests still pending then must be served.
    world.run_until(begin_s + plan.quiet_s / 5)
    for client in cluster.clients:
        client.stopped = True
    probe = RetriedRequest(cluster, Request(plan.clients, 1, Op.PUT, KEYS, 1))
    probe.ask()
    end_s = begin_s + plan.quiet_s
    while world.now_s < end_s and not (probe.done and _converged(cluster)):
        world.run_until(world.now_s + 0.1)
    if not probe.done:
        cluster.oracle.broken(
            "no-progress", f"no write in {plan.quiet_s} s without faults: {_states(cluster)}"
        )
    if not _converged(cluster):
        cluster.oracle.broken(
            "stuck", f"replicas differ after {plan.quiet_s} s: {_states(cluster)}"
        )


def _set_up(cluster: Cluster, commands: list[bytes]) -> None:
    """Apply these commands in order before any other request."""
    for number, command in enumerate(commands):
        errand = RetriedRequest(cluster, Request(0, number, Op.PUT, 0, raw=command))
        errand.ask()
        while not errand.done:
            cluster.world.run_until(cluster.world.now_s + 0.05)
            if cluster.world.now_s > SET_UP_S:
                cluster.oracle.broken("no-progress", f"not set up: {_states(cluster)}")
                return


class RetriedRequest:
    """A request that is sent to each node in turn until one executes it."""

    def __init__(self, cluster: Cluster, request: Request) -> None:
        self.done = False
        self._cluster = cluster
        self._request = request
        self._turn = 0

    def ask(self) -> None:
        if self.done:
            return
        self._turn += 1
        names = self._cluster.names
        self._cluster.ask(names[self._turn % len(names)], self._request, self._answered)
        self._cluster.world.after(0.3, self.ask)

    def _answered(self, answer: Answer) -> None:
        self.done = self.done or answer.verdict is Verdict.DONE


def _converged(cluster: Cluster) -> bool:
    seen = cluster.seen()
    places = {(one.applied, one.commit, one.term) for one in seen.values()}
    settled = all(one.applied == one.commit == one.last for one in seen.values())
    leads = sum(one.leads for one in seen.values())
    return len(seen) == len(cluster.names) and len(places) == 1 and settled and leads == 1


def _states(cluster: Cluster) -> str:
    seen = cluster.seen()
    return "; ".join(f"{name}: {seen.get(name, 'down')}" for name in cluster.names)


def _verdict(cluster: Cluster, plan: Plan) -> None:
    oracle = cluster.oracle
    if _converged(cluster):
        digests = {name: cluster.programs[name].state() for name in cluster.names}
        if len(set(digests.values())) > 1:
            oracle.broken("states-differ", repr(digests))
    for name, seen in cluster.seen().items():
        if seen.log_entries > plan.log_entries_max:
            oracle.broken("log-unbounded", f"{name} keeps {seen.log_entries} entries")
        if seen.halted:
            oracle.broken("halted", f"{name}: {seen.halted}")
        if seen.pending:
            oracle.broken("pending", f"{name} still owes {seen.pending} answers")
    if plan.subject is not None:
        judge(oracle, cluster.histories(), plan.subject)
        cluster.undecided = check_histories(oracle, cluster.histories())
    else:
        _find_acknowledged(cluster)


def _find_acknowledged(cluster: Cluster) -> None:
    """Without sessions each put has a key of its own: what was acknowledged must be everywhere."""
    for name, program in cluster.programs.items():
        lost = [
            operation
            for history in cluster.histories()
            for operation in history
            if operation.outcome is Outcome.OK and not program.holds(operation.request)
        ]
        if lost and _converged(cluster):
            cluster.oracle.broken("lost-write", f"{name} lacks {len(lost)}: {lost[0]}")
