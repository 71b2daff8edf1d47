"""Members and hosts that add transport, delays and blocks to the real rules of both sides.

Their processes are generators that yield the seconds to wait.
"""

import math
from types import SimpleNamespace

from kvorum.consensus.machines.control.host_leases import LeaseRequest, Lessor, Step
from kvorum.consensus.machines.control.host_logs import Append, Enroll, HostLogs, RosterEntry
from kvorum.node.ipc.host_messages import HOST_POLL_S
from kvorum.node.member.cluster.hosts import SETTLE_S_MAX
from kvorum.placement.hosts.changes import Action, Follower, HostChange, lease_s
from kvorum.placement.hosts.serials import Confirmation, Contact, ContactState, Serials
from tests.sim.hosts.oracle import LEASES_MS, Version

FAILED = object()


class NoQuorumError(Exception):
    """Fails the call in whose handler it is raised."""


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
        self.lag_s = 0.0
        self.wall_offset_s = 0.0

    def timestamp(self):
        return round((1e6 + self.world.now_s + self.wall_offset_s) * 1e6)

    def crash(self):
        self.run = None


class Member(Node):
    """Its replica lags as far as Raft allows: only its own barriers and commands advance it."""

    revision = 0  # no command changes the rest of the control state

    def __init__(self, world, name):
        super().__init__(world, name)
        self.host_logs = new_logs()
        self.applied = 0

    def start(self):
        self.run = self.world.rng.getrandbits(63)
        self.lessor = Lessor()
        self.serials = Serials()
        self.registered = {}  # a host's run and its progress, by name

    def replace_volume(self):
        """Get the leader's state through a snapshot."""
        self.host_logs = new_logs()
        self.applied = len(self.world.commands)
        for chunk in self.world.leader.encoded(4_096):
            self.host_logs.load(chunk)

    def _reach_quorum(self):
        yield self.world.delay_s()
        if not self.world.has_quorum(self):
            raise NoQuorumError

    def _catch_up(self):
        index = len(self.world.commands)
        yield self.world.delay_s() + self.lag_s
        for _, body in self.world.commands[self.applied : index]:
            self.host_logs.record_hosts(None, body)
            self.applied += 1

    def pass_barrier(self):
        with self.lessor.barrier(self.world.now_s):
            yield from self._reach_quorum()
            yield from self._catch_up()

    def submit(self, operations):
        """Return the oracle's commits."""
        yield from self._reach_quorum()
        commits = self.world.commit(self.run, operations)
        yield from self._catch_up()
        return commits

    def append(self, changes):
        yield from self.submit(list(map(Append, changes)))
        self.serials.advance()

    def delete(self, name, keys):
        """The oracle gets `unconfirmed` repeatedly, because a client's deadline can be any."""
        changes = [HostChange(*name, Action.DELETE, 0, self.timestamp(), key) for key in keys]
        commits = yield from self.submit(list(map(Append, changes)))
        roster = self.host_logs.roster
        settlement = self.serials.settle([one for _, one in self.registered.values()], roster)
        # A return to an earlier state may have taken a host with a lease off the roster.
        covered = {one.name for one in self.world.hosts if one.is_listed or not one.may_serve()}
        covered.update(roster)
        for _ in range(10):
            for commit in commits:
                commit.confirmed = covered.difference(settlement.unconfirmed())
            yield SETTLE_S_MAX / 10

    def unpin(self, name, keys):
        yield from self.append(
            [HostChange(*name, Action.UNPIN, 0, self.timestamp(), k) for k in keys]
        )

    def sync(self, stream, host, poll, serial, may_wait):
        request = LeaseRequest(host, poll, self.revision, self.world.now_s)
        if self._register(host).on_poll(stream, serial, may_wait=may_wait):
            ends_s = self.world.now_s + HOST_POLL_S
            while self.serials.is_current(serial) and self.world.now_s < ends_s:
                yield 0.25
        serial = self.serials.current
        for step in self.lessor.steps(self, request, self.world.now_s):
            if step is Step.PASS_BARRIER:
                yield from self.pass_barrier()
            elif step is Step.ENROLL:
                yield from self.submit([Enroll(host)])
        return serial, self.lessor.page(self, request)

    def _register(self, host):
        known, progress = self.registered.get(host.name, (None, None))
        if known != host:
            progress = Confirmation(host.name)
            self.registered[host.name] = host, progress
        return progress


class Host(Node):
    """`drive` can lag behind `blocks` and `pins`, but never behind the position in `saved`."""

    def __init__(self, world, name, *, has_drives):
        super().__init__(world, name)
        self.has_drives = has_drives
        self.clock_rate = 1.0
        self.blocks = {}
        self.pins = {}
        self.drive = {}, {}
        self.saved = None
        self.outbox = []
        self.listed_s = -math.inf

    def start(self):
        self.run = self.world.rng.getrandbits(63)
        self.follower = Follower()
        self.follower.start_at(self.saved)
        self.blocks, self.pins = map(dict, self.drive if self.saved else ({}, {}))
        self.first_position = self.saved
        self.is_applying = False
        self.polls_sent_s = {}  # of the latest poll, by member
        self.world.counts["restored blocks"] += len(self.blocks)
        for process in (*map(self._follow, self.world.members), self._save(), self._log()):
            self.world.spawn(self, process)

    def replace_volume(self):
        self.saved = None
        self.outbox = []

    @property
    def is_listed(self):
        """Whether it has caught up with a member since they all returned to an earlier state."""
        return self.listed_s > self.world.restored_s

    def _monotonic_s(self):
        return self.world.now_s * self.clock_rate

    def has_lease(self, name=None):
        lease_ms = LEASES_MS[name] if name else max(LEASES_MS.values())
        return self.run and self._monotonic_s() < self.follower.confirmed_s + lease_s(lease_ms)

    def may_serve(self):
        """Whether it has a lease, or may get one from the members' lost history."""
        polls_s = self.polls_sent_s.values() if self.run else ()
        return self.has_lease() or any(sent_s < self.world.restored_s for sent_s in polls_s)

    def store(self, name, key, *, is_overwrite):
        if self.has_lease(name) and (is_overwrite or (name, key) not in self.blocks):
            version = self.blocks[name, key] = Version(name, key, self.timestamp(), is_overwrite)
            self.world.oracle.stored(version)
            if is_overwrite:
                self.outbox.append(HostChange(*name, Action.OVERWRITE, 0, version.clock, key))

    def pin(self, name, key):
        if self.has_lease(name) and (name, key) in self.blocks:
            self.pins[name, key] = self.world.oracle.pinned(name, key, self.timestamp())

    def copy(self, holder, name, key):
        if not self.has_lease(name):
            return
        oracle, position = self.world.oracle, self.follower.position
        with self.follower.copying(name, [key]) as copy:
            oracle.check_needed(self.name, copy, self.first_position)
            handler = holder.fill(name, key, copy.after_change)
            version = yield from self.world.call(self, holder, handler)
        if copy.is_outdated:
            oracle.check_cancelled(self.name, copy, position)
            self.world.counts["cancelled copies"] += 1
        elif version not in (None, FAILED):
            self.blocks.setdefault((name, key), version)
            self.world.counts["copies"] += 1

    def fill(self, name, key, needed):
        yield 0.0
        # A restart of all members empties the directory.
        if self.is_listed and self.has_lease(name) and self.follower.has_applied(needed):
            return self.blocks.get((name, key))
        return None

    def _follow(self, member):
        entry, contact, stream = RosterEntry(self.name, self.run, self.has_drives), Contact(), None
        while True:
            if stream is None or stream.run != member.run:  # between polls, it reopens unnoticed
                stream = SimpleNamespace(run=member.run)
            poll, sent_s = self.follower.poll(self._monotonic_s()), self.world.now_s
            is_serving, may_wait = self.has_lease(), contact.may_wait(needs_lease=poll.has_lapsed)
            self.polls_sent_s[member] = sent_s
            handler = member.sync(stream, entry, poll, contact.serial, may_wait)
            response = yield from self.world.call(self, member, handler)
            if response is FAILED:
                contact.on_failure()
                stream = None
                yield 0.5
                continue
            serial, page = response
            contact.on_response(serial, reported_serving=is_serving)
            while self.is_applying:
                yield 0.02
            self.is_applying = True
            if (yield from self._apply(poll, page)):
                contact.on_caught_up()
                self.listed_s = max(self.listed_s, sent_s)
            self.is_applying = False
            if contact.state is ContactState.ANNOUNCING:
                yield 0.1

    def _apply(self, poll, page):
        if page is None:
            if poll.position == self.follower.position:
                self._start_over(poll.position)
                yield 0.0
            return False
        position, changes = self.follower.position, self.follower.receive(poll, page)
        if changes is None:
            return False
        self.first_position = self.first_position or page.position
        if changes:
            yield self.world.delay_s()
        for change in changes:
            if change.action is Action.UNPIN:
                self._unpin(change, position)
            for version in self._removed_by(change):
                self.world.oracle.check_dropped(self.name, version, position)
                del self.blocks[version.name, version.key]
                self.pins.pop((version.name, version.key), None)
                self.world.counts[f"blocks removed by {change.action.name.lower()}"] += 1
        self.follower.advance(poll, page)
        return not page.more

    def _unpin(self, change, position):
        for (name, key), pin in list(self.pins.items()):
            is_named = not change.keys or key in change.split_keys()
            if name == change.name and is_named and pin.clock <= change.clock:
                self.world.oracle.check_unpinned(self.name, pin, position)
                del self.pins[name, key]
                self.world.counts["pins ended" if change.keys else "pins released"] += 1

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
            self.drive = dict(self.blocks), dict(self.pins)
            if not self.is_full and self.follower.confirmed_s > -math.inf:
                self.saved = self.follower.position

    def _log(self):
        while True:
            yield 0.5
            if changes := list(self.outbox):
                member = self.world.rng.choice(self.world.members)
                result = yield from self.world.call(self, member, member.append(changes))
                if result is not FAILED:
                    del self.outbox[: len(changes)]
