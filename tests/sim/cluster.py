"""One simulated cluster: hosts, their network, their processes and their clients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from tests.sim.clients import HOP_S, Client, Operation
from tests.sim.disk import SimDisk
from tests.sim.faults import ALONE_S, Host
from tests.sim.network import Network
from tests.sim.oracle import Oracle
from tests.sim.process import HostClock, Process
from tests.sim.requests import Answer, Program, Request, Seen
from tests.sim.world import World

WATCH_S = 0.03
OPERATE_S = 0.7
READERS = 2
DISK_LOST = "its disk was lost"
DAMAGED = ("corrupt", "CorruptLog", "CorruptSnapshot")


class Make(Protocol):
    """A factory for the program of one incarnation."""

    def __call__(self, process: Process, cluster: Cluster) -> Program: ...


class Cluster:
    """Hosts that are started again whenever their process died, until the run ends."""

    def __init__(self, world: World, voters: int, make: Make) -> None:
        self.world = world
        self.names = [f"n{number}" for number in range(voters)]
        self.network = Network(world, self.names)
        self.oracle = Oracle(world)
        self.hosts = {
            name: Host(name, SimDisk(world.stream(f"disk-{name}")), HostClock())
            for name in self.names
        }
        self.programs: dict[str, Program] = {}
        self.clients: list[Client] = []
        self.incarnations = 0
        self.undecided = 0
        """Keys whose histories the client's checker could not decide."""
        self.stops: Counter[str] = Counter()
        self._states: dict[str, tuple[int, bool]] = {}
        self._make = make
        self._random = world.stream("cluster")

    def start(self) -> None:
        """Start all hosts, and watch them."""
        for host in self.hosts.values():
            self.boot(host)
        self.world.after(WATCH_S, self._watch)
        self.world.after(OPERATE_S, self._operate)

    def boot(self, host: Host) -> None:
        """Start a process on a host."""
        if host.process is not None and not host.process.dead:
            return
        self.incarnations += 1
        chance = self.world.stream(f"process-{host.name}-{self.incarnations}")
        process = Process(self.world, host.name, host.clock, host.disk, chance)
        process.on_crash = self._crashed
        process.on_error = self._error
        host.process = process
        host.power_lost = False
        if host.relapse_effects:
            process.doom(host.relapse_effects)
            host.power_lost, host.relapse_effects = True, 0
        self.world.note(host.name, "boot")
        self.oracle.booted(host.name)
        program = self._make(process, self)
        self.programs[host.name] = program
        self.world.at(self.world.now_s, program.start, process)

    def all_are_members(self) -> bool:
        """Whether every host is up and has a vote and a sound disk, so that one may lose it."""
        return self._can_spare("")

    def expect_no_election(self) -> None:
        """Require that the current leader stays leader from now on."""
        self.oracle.last_term = max(seen.term for seen in self.seen().values())

    def left_behind(self) -> None:
        """Replicas that all see each other again are still in different terms."""
        terms = {name: seen.term for name, seen in self.seen().items()}
        self.oracle.broken("left-behind", f"terms differ without faults: {terms}")

    def expect_follower(self, name: str, process: Process | None) -> None:
        """A process that nothing has reached for long must not lead any more."""
        program = self.programs.get(name)
        if program is None or program.process is not process or process is None:
            return
        seen = program.seen()
        ran = process.free_at_s <= self.world.now_s and not process.slept_since(ALONE_S)
        if seen is not None and seen.leads and ran:
            self.oracle.broken("leads-alone", f"{name} leads term {seen.term} without a quorum")

    def _can_spare(self, name: str) -> bool:
        seen = self.seen()
        others = [other for other in self.names if other != name]
        return all(
            other in seen
            and seen[other].is_member
            and not seen[other].halted
            and self.hosts[other].disk.is_sound()
            for other in others
        )

    def lost_disk(self, host: Host) -> None:
        """Handle a host with an empty disk, which is sometimes started without `rejoin`."""
        self.world.note(host.name, "has an empty disk")
        self.oracle.wiped(host.name)
        host.rejoins = self._random.random() < 0.4
        host.excuse = DISK_LOST

    def stopped_itself(self, process: Process, reason: str) -> None:
        """Handle a process that halted or refused to start: an operator restarts it."""
        host = self.hosts[process.name]
        self.world.note(host.name, f"stops itself: {reason}"[:200])
        if not host.excuse:
            self.oracle.broken("stopped-without-cause", f"{host.name}: {reason}")
        self.stops[reason[:60]] += 1
        process.kill()
        if any(word in reason for word in DAMAGED) and self._can_spare(host.name):
            host.disk.wipe()
            self.lost_disk(host)

    def _operate(self) -> None:
        """Act as the operator: readmit voters that lost their disks until they can vote."""
        seen, leader = self.seen(), self.leader()
        for name, one in seen.items():
            if one.is_member and self.hosts[name].excuse == DISK_LOST:
                self.hosts[name].excuse = ""
                self.hosts[name].rejoins = False
            if leader is not None and name != leader and not one.is_member:
                self.programs[leader].readmit(name, one.incarnation)
        self.world.after(OPERATE_S, self._operate)

    def _error(self, process: Process, text: str) -> None:
        self.oracle.broken("exception", f"{process.name}: {text}")

    def _crashed(self, process: Process) -> None:
        host = self.hosts[process.name]
        self.world.note(host.name, "loses power" if host.power_lost else "is dead")
        self.programs.pop(host.name, None)
        self.network.leave(host.name, silently=host.power_lost)
        if host.power_lost:
            host.disk.lose_power()
        wait_s = 0.05 + self._random.random() ** 2 * 2.0
        back_s = self.world.now_s + wait_s
        if host.down_until_s > self.world.now_s:
            back_s = host.down_until_s
        self.world.at(back_s, lambda: self.boot(host))

    def leader(self) -> str | None:
        """Return the leader of the highest term."""
        leaders = [(seen.term, name) for name, seen in self.seen().items() if seen.leads]
        return max(leaders)[1] if leaders else None

    def seen(self) -> dict[str, Seen]:
        """Return the status that each running replica reports."""
        found = {}
        for name in self.names:
            program = self.programs.get(name)
            seen = program.seen() if program is not None else None
            if seen is not None:
                found[name] = seen
        return found

    def _watch(self) -> None:
        for name, seen in self.seen().items():
            state = (seen.term, seen.leads)
            if self._states.get(name) != state:
                self._states[name] = state
                self.world.note(name, f"{'leads' if seen.leads else 'follows in'} term {seen.term}")
            self.oracle.term(name, seen.term)
            self.oracle.commit(name, seen.commit)
            if seen.halted:
                process = self.hosts[name].process
                if process is not None:
                    self.stopped_itself(process, seen.halted)
            if seen.leads:
                self.oracle.leader(name, seen.term)
        self.world.after(WATCH_S, self._watch)

    # Clients.

    def add_clients(self, count: int, **manners: object) -> None:
        """Let so many clients begin."""
        for number in range(count):
            client = Client(self.world, number, self.names, self.ask, **manners)  # type: ignore[arg-type]
            # A read-only client is never blocked by a write, so it sees a deposed leader's reads.
            client.only_reads = client.may_read and number >= count - READERS
            self.clients.append(client)
            client.next()

    def ask(self, node: str, request: Request, reply: Callable[[Answer], None]) -> None:
        """Deliver a request to a node and its response back; either may be lost in a crash."""
        process = self.hosts[node].process
        if process is None or process.dead:
            return

        def answer(given: Answer) -> None:
            process.point("reply")
            self.world.at(process.now_s() + HOP_S * self._random.random(), lambda: reply(given))

        def arrive() -> None:
            process.point("request")
            program = self.programs.get(node)
            if program is not None:
                program.handle(request, answer)

        self.world.after(HOP_S * self._random.random(), arrive, process)

    def histories(self) -> list[list[Operation]]:
        """What each client saw."""
        return [client.history for client in self.clients]
