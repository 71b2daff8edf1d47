"""One seed's run: virtual time, the network, an ideal consensus, clients and faults."""

import heapq
import itertools
import math
import random
from collections import Counter
from unittest import mock

from kvorum.consensus.machines.control import host_logs
from kvorum.consensus.machines.control.host_logs import Append, Forget, encode_body
from kvorum.placement.hosts import changes as host_changes
from tests.sim.hosts.nodes import FAILED, Host, Member, Node, NoQuorumError, new_logs
from tests.sim.hosts.oracle import LEASES_MS, Oracle, ViolationError

FAULTS_S = 120.0
RECOVERY_S = 30.0
CALL_S = 7.0
KEYS = [bytes([number]) * 64 for number in range(6)]
NAMES = list(LEASES_MS)
FAULTS = (
    "crash", "pause", "lag", "partition", "clock",
    "full", "replace", "resize", "restore", "cleanup", "releases",
)  # fmt: skip
SMALL_LOGS = {
    "LOG_BYTES_MAX": 16_000,
    "ALL_LOGS_BYTES_MAX": 30_000,
    "UNPINS_BYTES_MAX": 8_000,
    "ALL_UNPINS_BYTES_MAX": 15_000,
    "PAGE_BYTES": 1_500,
}


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.now_s = 0.0
        self.restored_s = -math.inf
        self.counts = Counter()
        self.oracle = Oracle()
        self.commands = []  # each with its proposer's run
        self.leader = new_logs()
        self.members = [Member(self, f"member-{at}") for at in range(3)]
        self.hosts = [Host(self, f"host-{at}", has_drives=at > 0) for at in range(3)]
        self._other_shard = Node(self, "other shard")
        self._outside = Node(self, "outside")
        self._outside.run = self._other_shard.run = 1
        self.cuts = []
        self._events = []
        self._order = itertools.count()

    # Time and the network

    def spawn(self, node, process, delay_s=0.0):
        event = (self.now_s + delay_s, next(self._order), node, node.run, process)
        heapq.heappush(self._events, event)

    def run_until(self, end_s):
        while self._events and self._events[0][0] <= end_s:
            self.now_s, _, node, run, process = heapq.heappop(self._events)
            if run is None or node.run != run:
                continue
            if node.paused_until_s > self.now_s:
                self.spawn(node, process, node.paused_until_s - self.now_s + self.delay_s())
            elif (delay_s := next(process, None)) is not None and node.run == run:
                self.spawn(node, process, delay_s)
        self.now_s = end_s

    def delay_s(self):
        is_slow = self.now_s < FAULTS_S and self.rng.random() < 0.03
        return self.rng.uniform(0, 4.0 if is_slow else 0.02)

    def _is_connected(self, source, target):
        if source in self.hosts and target in self.hosts:
            return True
        return all((source in side) == (target in side) for side in self.cuts)

    def call(self, source, target, handler):
        """Run `handler` on `target`, and return its result or `FAILED`."""
        results, ends_s = [], self.now_s + CALL_S

        def serve():
            try:
                result = yield from handler
            except NoQuorumError:
                result = FAILED
            if self._is_connected(source, target):
                results.append(result)

        if not target.run or not self._is_connected(source, target):
            return FAILED
        self.spawn(target, serve(), self.delay_s())
        wait_s = 0.02
        while not results and self.now_s < ends_s:
            yield wait_s
            wait_s = min(2 * wait_s, 0.4)
        yield self.delay_s()
        return results[0] if results else FAILED

    def request(self, member, handler):
        """Start `handler` on a member, whatever the partitions, and ignore its result."""
        self.spawn(member, self.call(member, member, handler))

    # Consensus

    def has_quorum(self, member):
        voters = [
            one
            for one in self.members
            if one.run and not one.is_full and one.paused_until_s <= self.now_s
        ]
        return member in voters and sum(self._is_connected(member, one) for one in voters) >= 2

    def commit(self, run, operations):
        body = encode_body(run, operations)
        self.commands.append((run, body))
        self.leader.record_hosts(None, body)
        changes = [one.change for one in operations if isinstance(one, Append)]
        return [self.oracle.committed(one, len(self.commands), self.now_s) for one in changes]

    # Clients

    def _clients(self):
        while self.now_s < FAULTS_S:
            yield self.rng.expovariate(10)
            host, other = self.rng.sample(self.hosts, 2)
            name, key, draw = self.rng.choice(NAMES), self.rng.choice(KEYS), self.rng.random()
            if draw < 0.08:
                self._delete(name, [key])
            elif draw < 0.35 and host.paused_until_s <= self.now_s:
                host.store(name, key, is_overwrite=draw < 0.11)
            elif draw < 0.45 and host.paused_until_s <= self.now_s:
                host.pin(name, key)
            elif draw < 0.48:
                self._unpin(name, [key])
            else:
                self.spawn(host, host.copy(other, name, key))

    def _delete(self, name, keys):
        """One or two members get it, some from a member of another shard."""
        for member in self.rng.sample(self.members, self.rng.randint(1, 2)):
            sender = self.rng.choice((self._outside, self._other_shard))
            self.spawn(sender, self.call(sender, member, member.delete(name, keys)), self.delay_s())

    def _unpin(self, name, keys):
        for member in self.rng.sample(self.members, self.rng.randint(1, 2)):
            self.spawn(self._outside, self.call(self._outside, member, member.unpin(name, keys)))

    def _readers(self):
        """A paused host counts too, because only its control process may be paused."""
        while True:
            yield 0.1
            for host in self.hosts:
                for version in host.blocks.values():
                    if version.removals and host.has_lease(version.name):
                        self.counts["reads of removed blocks"] += 1
                        self.oracle.check_served(host.name, version, self.now_s)

    # Faults

    def _faults(self):
        enabled = self.rng.sample(FAULTS, self.rng.randint(2, len(FAULTS)))
        while self.now_s < FAULTS_S:
            kind, node = self.rng.choice(enabled), self.rng.choice(self.members + self.hosts * 2)
            duration_s = self.rng.choice((0.1, 3, 20, 60)) * self.rng.random()
            self.counts[kind] += 1
            fault = getattr(self, f"_{kind}")(node, min(duration_s, FAULTS_S - self.now_s))
            self.spawn(self._outside, fault)
            yield self.rng.expovariate(0.3)

    def _crash(self, node, duration_s):
        node.crash()
        yield duration_s / 2
        if not node.run and node.name in self.leader.roster and self.rng.random() < 0.3:
            member = self.rng.choice(self.members)
            self.request(member, member.submit([Forget(self.leader.roster[node.name])]))
        yield duration_s / 2
        if not node.run:
            node.start()

    def _pause(self, node, duration_s):
        node.paused_until_s = self.now_s + duration_s
        yield duration_s

    def _lag(self, node, duration_s):
        """A member is slow to apply commands, so its barriers end long after they began."""
        node.lag_s = self.rng.uniform(0, 2)
        yield duration_s
        node.lag_s = 0.0

    def _partition(self, node, duration_s):
        """Hosts that are cut off from the members still reach each other."""
        side = {node, *self.rng.sample(self.members + self.hosts, self.rng.randint(0, 2))}
        self.cuts.append(side)
        yield duration_s
        self.cuts.remove(side)

    def _clock(self, node, duration_s):
        node.wall_offset_s = self.rng.choice((1, 100, 100_000)) * self.rng.uniform(-1, 1)
        yield duration_s
        node.wall_offset_s = 0.0

    def _full(self, node, duration_s):
        node.is_full = True
        yield duration_s
        node.is_full = False

    def _replace(self, node, duration_s):
        node.replace_volume()
        yield from self._crash(node, duration_s)

    def _resize(self, _node, duration_s):
        """Retire the other shard with the deletes that it is forwarding, and add a new one."""
        self._other_shard.crash()
        yield duration_s
        self._other_shard.run = self.rng.getrandbits(63)

    def _restore(self, _node, _duration_s):
        """Return all members to an earlier state."""
        del self.commands[max(len(self.commands) - self.rng.choice((0, 2, 10, 1_000)), 0) :]
        self.restored_s = self.now_s
        self.oracle.restored(len(self.commands), {run for run, _ in self.commands})
        self.leader = new_logs()
        for _, body in self.commands:
            self.leader.record_hosts(None, body)
        for member in self.members:
            member.replace_volume()
            member.start()
        yield 0.0

    def _cleanup(self, _node, _duration_s):
        """Overflow one namespace's log."""
        self._delete(NAMES[-1], [self.rng.randbytes(64) for _ in range(self.rng.randint(5, 70))])
        yield 0.0

    def _releases(self, _node, _duration_s):
        """Overflow the unpins of a namespace that has few deletes."""
        self._unpin(NAMES[0], [self.rng.randbytes(64) for _ in range(self.rng.randint(5, 70))])
        yield 0.0

    def start(self, hosts):
        """Start the members, some hosts, and the readers with which the oracle checks them."""
        for node in self.members + hosts:
            node.start()
        self.spawn(self._outside, self._readers())

    def run(self):
        for host in self.hosts:
            host.clock_rate = self.rng.choice((0.991, 1.0, 1.05))
        self.start(self.hosts)
        for process in (self._clients(), self._faults()):
            self.spawn(self._outside, process)
        self.run_until(FAULTS_S + RECOVERY_S)
        for host in self.hosts:
            if not host.has_lease(NAMES[0]) or host.follower.position != self.leader.end:
                raise ViolationError(f"{host.name} has not recovered")
            self.oracle.check_pins(host.name, host.pins.values())
        if len({tuple(member.host_logs.encoded(4_096)) for member in self.members}) > 1:
            raise ViolationError("the replicas differ")


def simulate(seed):
    """Return what happened how often, and the violation if there was one."""
    world = World(seed)
    named_max = world.rng.choice((2, len(KEYS) * len(NAMES)))
    with (
        mock.patch.multiple(host_logs, **SMALL_LOGS),
        mock.patch.object(host_changes, "NAMED_MAX", named_max),
    ):
        try:
            world.run()
        except ViolationError as error:
            return world.counts, f"seed {seed}, at {world.now_s:.2f} s: {error}"
    return world.counts, None
