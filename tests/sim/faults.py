"""Fault injection: faults are drawn from the seed, and end before the run is checked."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from tests.sim.disk import SimDisk
from tests.sim.fault_profiles import Kinds
from tests.sim.fault_scripts import SCRIPT_S, SCRIPTS, Play, perform
from tests.sim.model import POISON
from tests.sim.network import Network
from tests.sim.process import HostClock, Process
from tests.sim.requests import Answer, Op, Request, Seen
from tests.sim.world import World

FAULT_GAP_S = 0.65
DOOM_EFFECTS_MAX = 60
JUMP_MS = 3_600_000
ALONE_S = 2.5
"""An isolated leader must have stepped down after this long, even with the slowest clock."""


@dataclass
class Host:
    """The state that survives a crash (name, disk and clock), and the current process."""

    name: str
    disk: SimDisk
    clock: HostClock
    process: Process | None = None
    power_lost: bool = False
    down_until_s: float = 0.0
    relapse_effects: int = 0
    """After how many effects of its next process the power goes; 0 for not at all."""
    excuse: str = ""
    """The disk fault that allows its process to halt or refuse to start."""
    rejoins: bool = False
    """Whether it starts with the disk it got in the place of a lost one."""


class Site(Protocol):
    """The cluster, as far as faults touch it."""

    world: World
    network: Network
    hosts: dict[str, Host]

    def leader(self) -> str | None:
        """Return the leader, if any."""

    def seen(self) -> dict[str, Seen]:
        """Return the status that each running replica reports."""

    def all_are_members(self) -> bool:
        """Whether every host is up and has a vote, so that one may lose everything."""

    def expect_follower(self, name: str, process: Process | None) -> None:
        """A process that nothing has reached for long must not lead any more."""

    def left_behind(self) -> None:
        """Replicas that all see each other again are still in different terms."""

    def expect_no_election(self) -> None:
        """Require that the current leader stays leader from now on."""

    def ask(self, node: str, request: Request, reply: Callable[[Answer], None]) -> None:
        """Deliver a request to a node."""

    def lost_disk(self, host: Host) -> None:
        """Note that a host has an empty disk and must be readmitted."""


@dataclass
class Faults:
    """Injects one random fault after another until it is stopped."""

    site: Site
    kinds: Kinds
    end_s: float
    counts: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.random: random.Random = self.site.world.stream("faults")
        self._calls: dict[str, Callable[[], None]] = {
            name: partial(self._play, SCRIPTS[name])
            if name in SCRIPTS
            else getattr(self, f"_{name}")
            for name, _ in self.kinds.weights
        }
        self._is_running = False

    def begin(self, at_s: float) -> None:
        """Let the first fault come at `at_s`."""
        self.site.world.at(at_s, self._next)

    def _next(self) -> None:
        world = self.site.world
        if world.now_s >= self.end_s:
            return
        if self._is_running:  # a scripted sequence is not interrupted
            world.after(FAULT_GAP_S, self._next)
            return
        has_time = world.now_s + SCRIPT_S < self.end_s
        fitting = [kind for kind in self.kinds.weights if has_time or kind[0] not in SCRIPTS]
        names, weights = zip(*fitting, strict=True)
        kind = self.random.choices(names, weights)[0]
        self.counts[kind] += 1
        world.note("faults", kind)
        self._calls[kind]()
        world.after(self.random.expovariate(1 / FAULT_GAP_S), self._next)

    def _play(self, script: Play) -> None:
        self._is_running = True
        perform(self.site, script(self.site, self.random), self._played)

    def _played(self) -> None:
        self._is_running = False

    # The victim is often the leader, where a fault matters most.

    def _host(self) -> Host:
        leader = self.site.leader()
        if leader is not None and self.random.random() < 0.4:
            return self.site.hosts[leader]
        return self.random.choice(list(self.site.hosts.values()))

    def _until_s(self, longest_s: float) -> float:
        """A time ahead; most faults are short, and none outlasts the faults' end."""
        return min(self.end_s, self.site.world.now_s + 0.02 + self.random.random() ** 2 * longest_s)

    # Processes and hosts.

    def _doom(self, host: Host, *, power: bool) -> None:
        process = host.process
        if process is None or process.dead:
            return
        host.power_lost = power
        host.down_until_s = self._until_s(3.0)
        if self.random.random() < 0.75:
            process.doom(self.random.randint(1, DOOM_EFFECTS_MAX))
        else:
            process.kill()

    def _kill(self) -> None:
        self._doom(self._host(), power=False)

    def _power(self) -> None:
        self._doom(self._host(), power=True)

    def _kill_all(self) -> None:
        for host in self.site.hosts.values():
            self._doom(host, power=False)

    def _power_all(self) -> None:
        for host in self.site.hosts.values():
            self._doom(host, power=True)

    def _relapse(self) -> None:
        """Kill processes during writes and again during the election; cut power after restart."""
        hosts = list(self.site.hosts.values())
        struck = hosts if self.random.random() < 0.7 else [self._host()]
        for host in struck:
            host.disk.slow_s = 0.4
            heal = partial(setattr, host.disk, "slow_s", 0.0)
            self.site.world.at(min(self.end_s, self.site.world.now_s + 2.5), heal)
        first_s = 0.4 * self.random.random()
        self.site.world.after(first_s, lambda: self._strike(struck, relapse=False))
        second_s = first_s + 0.7 + 0.7 * self.random.random()
        self.site.world.after(second_s, lambda: self._strike(struck, relapse=True))

    def _strike(self, hosts: list[Host], *, relapse: bool) -> None:
        if self.site.world.now_s < self.end_s:
            for host in hosts:
                self._doom(host, power=False)
                host.down_until_s = self.site.world.now_s + 0.05
                host.relapse_effects = self.random.randint(5, 120) if relapse else 0

    def _blackout(self) -> None:
        """Cut all power while all disks but one lag; the most current one restarts last."""
        quick = self._host()
        slow = [host for host in self.site.hosts.values() if host is not quick]
        self._slow_down(slow, 0.5, 1.5)
        self.site.world.after(0.3 + self.random.random(), lambda: self._strike_all(quick))

    def _strike_all(self, last: Host) -> None:
        if self.site.world.now_s < self.end_s:
            for host in self.site.hosts.values():
                host.power_lost = True
                host.down_until_s = self._until_s(0.5)
                if host.process is not None:
                    host.process.kill()
            last.down_until_s = min(self.end_s, self.site.world.now_s + 2.5)

    def _doze(self) -> None:
        """Pause a leader for about the election timeout, while its peers' disks are slow."""
        leader = self.site.leader()
        process = self.site.hosts[leader].process if leader is not None else None
        if process is not None and not process.dead:
            self._slow_followers(0.4, 1.5)
            process.pause(min(self.end_s, self.site.world.now_s + 0.5 + self.random.random()))

    def _pause(self) -> None:
        process = self._host().process
        if process is not None and not process.dead:
            process.pause(self._until_s(3.0))

    def _poison(self) -> None:
        """Propose a command that makes the state machine raise."""
        self.site.ask(self._host().name, Request(0, 0, Op.PUT, 0, raw=POISON), lambda _: None)

    def _jump(self) -> None:
        self._host().clock.jump_ms += self.random.randint(-JUMP_MS, JUMP_MS)

    def _drift(self) -> None:
        rate = 0.95 + 0.1 * self.random.random()
        if self.random.random() < 0.4:  # no guarantee may depend on accurate clocks
            rate = 0.4 + 1.6 * self.random.random()
        self._host().clock.drift(self.site.world.now_s, rate)

    # The network.

    def _pair(self) -> tuple[str, str]:
        one = self._host().name
        other = self.random.choice([name for name in self.site.hosts if name != one])
        return one, other

    def _cut(self) -> None:
        self.site.network.cut(*self._pair())

    def _isolate(self) -> None:
        """Nothing reaches one host, nor leaves it."""
        one = self._host().name
        others = [name for name in self.site.hosts if name != one]
        long_s = self.site.world.now_s + 1.0 + self.random.random() * 4.0
        until_s = min(self.end_s, long_s) if self.random.random() < 0.5 else self._until_s(5.0)
        self.site.network.block(both_ways([one], others), until_s)
        if until_s - self.site.world.now_s > ALONE_S:
            process = self.site.hosts[one].process
            self.site.world.after(ALONE_S, lambda: self.site.expect_follower(one, process))

    def _split(self) -> None:
        """Two groups that cannot see each other."""
        names = list(self.site.hosts)
        self.random.shuffle(names)
        at = self.random.randrange(1, len(names))
        self.site.network.block(both_ways(names[:at], names[at:]), self._until_s(5.0))

    def _one_way(self) -> None:
        """Block a host's incoming or outgoing traffic, for all peers or for one."""
        one, other = self._pair()
        others = [other] if self.random.random() < 0.5 else [n for n in self.site.hosts if n != one]
        pairs = [(one, peer) for peer in others]
        if self.random.random() < 0.5:
            pairs = [pair[::-1] for pair in pairs]
        self.site.network.block(pairs, self._until_s(4.0))

    def _flap(self) -> None:
        """A link that comes and goes."""
        one, other = self._pair()
        for _ in range(self.random.randint(3, 8)):
            at_s = self._until_s(3.0)
            self.site.world.at(at_s, lambda: self.site.network.cut(one, other))

    def _slow(self) -> None:
        one, other = self._pair()
        until_s = self._until_s(3.0)
        delay_s = self.random.random() ** 2 * 0.8
        self.site.network.slow(one, other, delay_s, until_s)
        if self.random.random() < 0.5:
            self.site.network.slow(other, one, delay_s, until_s)

    def _lame(self) -> None:
        """A leader whose clock runs slowly is cut off, and doesn't notice for long."""
        leader = self.site.leader()
        if leader is not None:
            now_s, others = self.site.world.now_s, [n for n in self.site.hosts if n != leader]
            self.site.hosts[leader].clock.drift(now_s, 0.4 + 0.2 * self.random.random())
            until_s = min(self.end_s, now_s + 1.5 + 2.0 * self.random.random())
            self.site.network.block(both_ways([leader], others), until_s)

    def _exile(self) -> None:
        """Isolate a leader for so long that it needs a snapshot afterwards."""
        leader = self.site.leader()
        if leader is not None:
            others = [name for name in self.site.hosts if name != leader]
            until_s = min(self.end_s, self.site.world.now_s + 3.5 + 1.5 * self.random.random())
            self.site.network.block(both_ways([leader], others), until_s)

    def _stale(self) -> None:
        """Delay a follower's responses for a while, then drop them."""
        leader = self.site.leader()
        one, other = self._pair()
        if leader is not None and leader != one:
            one, other = leader, one
        until_s = self._until_s(3.0)
        self.site.network.slow(other, one, 3.0, until_s)
        self.site.world.at(until_s, lambda: self.site.network.cut(one, other))

    # Disks.

    def _for_a_while(self, longest_s: float, end: Callable[[], None]) -> None:
        self.site.world.at(self._until_s(longest_s), end)

    def _slow_disk(self) -> None:
        """One disk is slow, or all but the leader's."""
        if self.random.random() < 0.5:
            self._slow_followers(self.random.random() ** 2 * 0.5, 3.0)
        else:
            self._slow_down([self._host()], self.random.random() ** 2 * 0.5, 3.0)

    def _slow_followers(self, slow_s: float, longest_s: float) -> None:
        leader = self.site.leader()
        followers = [host for name, host in self.site.hosts.items() if name != leader]
        self._slow_down(followers, slow_s, longest_s)

    def _slow_down(self, hosts: list[Host], slow_s: float, longest_s: float) -> None:
        for host in hosts:
            host.disk.slow_s = slow_s
            self._for_a_while(longest_s, partial(setattr, host.disk, "slow_s", 0.0))

    def _sync_fails(self) -> None:
        if not self.site.all_are_members():
            return  # what the sync leaves may turn out to be a lost disk: never two of them
        host = self._host()
        host.disk.fail_syncs = 1
        host.excuse = "a sync failed"
        if self.random.random() < 0.5:  # what the failed sync left may be gone only now
            self.site.world.at(self._until_s(6.0), lambda: self._doom(host, power=True))

    def _full(self) -> None:
        host = self._host()
        host.disk.full = True
        host.excuse = "the disk was full"
        self._for_a_while(3.0, lambda: setattr(host.disk, "full", False))

    def _lose_disk(self) -> None:
        """One host gets an empty disk; never two, as that would be more than a minority.

        It is often a host with entries that others lack, whose other holder is then isolated.
        """
        if not self.site.all_are_members():
            return
        host, leader = self._host(), self.site.leader()
        if leader in (None, host.name) or self.random.random() < 0.3:
            self._wipe(host)
            return
        names = [name for name in self.site.hosts if name not in (leader, host.name)]
        behind = names[: len(self.site.hosts) // 2]
        ahead = [name for name in self.site.hosts if name not in behind and name != host.name]
        now_s = self.site.world.now_s
        wipe_s = min(self.end_s, now_s + 0.3 + self.random.random())
        self.site.network.block(both_ways(behind, [host.name, *ahead]), wipe_s)
        self.site.world.at(wipe_s, lambda: self._wipe(host))
        apart_s = min(self.end_s, wipe_s + 1.5 + 2.5 * self.random.random())
        self.site.world.at(
            wipe_s,
            lambda: self.site.network.block(both_ways([*behind, host.name], ahead), apart_s),
        )

    def _wipe(self, host: Host) -> None:
        if host.process is not None and self.site.all_are_members():
            host.process.kill()
            host.disk.wipe()
            self.site.lost_disk(host)

    def _rot(self) -> None:
        """One bit of a disk flips while its process is down: it must notice."""
        host = self._host()
        if host.process is not None and self.site.all_are_members():
            host.process.kill()
            name = host.disk.rot()
            self.site.world.note(host.name, f"a bit of {name} flips")
            host.excuse = "a bit flipped"


def both_ways(some: list[str], others: list[str]) -> list[tuple[str, str]]:
    """All directed pairs between two groups."""
    return [pair for one in some for other in others for pair in ((one, other), (other, one))]
