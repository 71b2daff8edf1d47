"""Members around a real `HostLogs`, and hosts around a real `Follower`.

Their processes are generators that yield the seconds to wait.
"""

import math

from kvorum.consensus.machines.control.host_logs import Append, Enroll, HostLogs, RosterEntry
from kvorum.node.groups.host_log import BARRIER_AGE_S_MAX
from kvorum.node.ipc.host_messages import HOST_POLL_S
from kvorum.node.member.cluster.hosts import SETTLE_S_MAX
from kvorum.placement.host_changes import Action, Follower, HostChange, lease_s
from tests.sim.hosts.oracle import LEASES_MS, Version

FAILED = object()


def new_logs():
    return HostLogs(lambda *_: True)


class Node:
    """Its processes end when `run` changes, and wait while it is paused."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.run = None
        self.paused_until_s = 0.0
        self.is_full = False
        self.wall_offset_s = 0.0

    def timestamp(self):
        return round((1e6 + self.world.now_s + self.wall_offset_s) * 1e6)

    def crash(self):
        self.run = None


class Member(Node):
    def __init__(self, world, name):
        super().__init__(world, name)
        self.logs = new_logs()
        self.applied = 0

    def start(self):
        self.run = self.world.rng.getrandbits(63)
        self.barrier_s = -math.inf
        self.serial = 1
        self.confirmed = {}

    def replace_volume(self):
        """Get the leader's state through a snapshot."""
        self.logs = new_logs()
        self.applied = len(self.world.commands)
        for chunk in self.world.leader.encoded(4_096):
            self.logs.load(chunk)

    def _apply_until(self, index):
        for _, body in self.world.commands[self.applied : index]:
            self.logs.record_hosts(None, body)
            self.applied += 1

    def _barrier(self):
        started_s = self.world.now_s
        yield self.world.delay_s()
        if not self.world.has_quorum(self):
            return False
        index = len(self.world.commands)
        yield self.world.delay_s()
        self._apply_until(index)
        self.barrier_s = max(self.barrier_s, started_s)
        return True

    def submit(self, operations):
        """Return the oracle's commits, or `FAILED`."""
        yield self.world.delay_s()
        if not self.world.has_quorum(self):
            return FAILED
        commits = self.world.commit(self.run, operations)
        index = len(self.world.commands)
        yield self.world.delay_s()
        self._apply_until(index)
        self.serial += 1
        return commits

    def delete(self, name, keys):
        changes = [HostChange(*name, Action.DELETE, 0, self.timestamp(), key) for key in keys]
        commits = yield from self.submit(list(map(Append, changes)))
        if commits is FAILED:
            return
        serial, hosts = self.serial, self.world.hosts
        absent = {host.name for host in hosts if not host.has_lease()} - self.logs.roster.keys()
        for _ in range(10):
            confirmed = {host for host, known in self.confirmed.items() if known >= serial}
            for commit in commits:
                commit.confirmed = absent | confirmed
            yield SETTLE_S_MAX / 10

    def sync(self, entry, poll, confirms):
        received_s = self.world.now_s
        if confirms is not None and confirms[0] == self.run:
            self.confirmed[entry.name] = confirms[1]
            while confirms[1] == self.serial and self.world.now_s < received_s + HOST_POLL_S:
                yield 0.25
        serial = self.serial
        is_recent = self.world.now_s - self.barrier_s < BARRIER_AGE_S_MAX
        if (not is_recent or self.logs.needs_barrier(poll)) and not (yield from self._barrier()):
            return FAILED
        is_enrolled = self.logs.roster.get(entry.name) == entry
        if not is_enrolled and (yield from self.submit([Enroll(entry)])) is FAILED:
            return FAILED
        return (self.run, serial), self.logs.read(poll.position, self.barrier_s - received_s)


class Host(Node):
    """`drive` can lag behind `blocks`, but never behind the position in `saved`."""

    def __init__(self, world, name, *, has_drives):
        super().__init__(world, name)
        self.has_drives = has_drives
        self.clock_rate = 1.0
        self.drive = {}
        self.saved = None
        self.outbox = []
        self.listed_s = -math.inf

    def start(self):
        self.run = self.world.rng.getrandbits(63)
        self.follower = Follower()
        self.follower.start_at(self.saved)
        self.blocks = dict(self.drive) if self.saved else {}
        self.is_applying = False
        self.world.counts["restored blocks"] += len(self.blocks)
        for process in (*map(self._follow, self.world.members), self._save(), self._log()):
            self.world.spawn(self, process)

    def replace_volume(self):
        self.saved = None
        self.outbox = []

    def _monotonic_s(self):
        return self.world.now_s * self.clock_rate

    def has_lease(self, name=None):
        lease_ms = LEASES_MS[name] if name else max(LEASES_MS.values())
        return self.run and self._monotonic_s() < self.follower.confirmed_s + lease_s(lease_ms)

    def store(self, name, key, *, is_overwrite):
        if self.has_lease(name) and (is_overwrite or (name, key) not in self.blocks):
            version = self.blocks[name, key] = Version(name, key, self.timestamp(), is_overwrite)
            self.world.oracle.stored(version)
            if is_overwrite:
                self.outbox.append(HostChange(*name, Action.OVERWRITE, 0, version.clock, key))

    def copy(self, holder, name, key):
        if not self.has_lease(name):
            return
        needed = self.follower.last_change(name, [key])
        version = yield from self.world.call(self, holder, holder.fill(name, key, needed))
        if version not in (None, FAILED) and self.follower.last_change(name, [key]) <= needed:
            self.blocks.setdefault((name, key), version)
            self.world.counts["copies"] += 1

    def fill(self, name, key, needed):
        yield 0.0
        is_listed = self.listed_s > self.world.restored_s  # a restart empties the directory
        if is_listed and self.has_lease(name) and self.follower.has_applied(needed):
            return self.blocks.get((name, key))
        return None

    def _follow(self, member):
        entry, confirms = RosterEntry(self.name, self.run, self.has_drives), None
        while True:
            poll, sent_s = self.follower.poll(self._monotonic_s()), self.world.now_s
            response = yield from self.world.call(self, member, member.sync(entry, poll, confirms))
            confirms = None
            if response is FAILED:
                yield 0.5
                continue
            while self.is_applying:
                yield 0.02
            self.is_applying = True
            if (yield from self._apply(poll, response[1])):
                confirms = response[0]
                self.listed_s = max(self.listed_s, sent_s)
            self.is_applying = False

    def _apply(self, poll, page):
        if page is None:
            if poll.position == self.follower.position:
                self._start_over(poll.position)
                yield 0.0
            return False
        position, changes = self.follower.position, self.follower.receive(poll, page)
        if changes is None:
            return False
        if changes:
            yield self.world.delay_s()
        for change in changes:
            for version in self._removed_by(change):
                self.world.oracle.check_dropped(self.name, version, position)
                del self.blocks[version.name, version.key]
                self.world.counts[f"blocks removed by {change.action.name.lower()}"] += 1
        self.follower.advance(poll, page)
        return not page.more

    def _removed_by(self, change):
        if change.action is Action.DISCARD:
            return [version for version in self.blocks.values() if version.name == change.name]
        named = filter(None, (self.blocks.get((change.name, key)) for key in change.split_keys()))
        return [one for one in named if change.removes(one.clock, is_overwrite=one.is_overwrite)]

    def _start_over(self, position):
        self.world.oracle.check_started_over(self.name, position)
        self.world.counts["foreign positions"] += 1
        if position == self.saved:
            self.saved = None
        self.start()

    def _save(self):
        while self.has_drives:
            yield self.world.rng.expovariate(1)
            self.drive = dict(self.blocks)
            if not self.is_full and self.follower.confirmed_s > -math.inf:
                self.saved = self.follower.position

    def _log(self):
        while True:
            yield 0.5
            if operations := list(map(Append, self.outbox)):
                member = self.world.rng.choice(self.world.members)
                result = yield from self.world.call(self, member, member.submit(operations))
                if result is not FAILED:
                    del self.outbox[: len(operations)]
