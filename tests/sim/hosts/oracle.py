"""Knows every store and change in true time, and judges what hosts serve and give up."""

from collections import defaultdict
from dataclasses import dataclass, field

from kvorum.consensus.machines.control import host_logs
from kvorum.placement.hosts import changes as host_changes
from kvorum.placement.hosts.changes import Action, HostChange

LEASES_MS = {("t", "default"): 0, ("t", "long"): 40_000, ("t", "busy"): 0}


class ViolationError(AssertionError):
    pass


@dataclass(eq=False)
class Commit:
    """A change, its command's index, and the hosts that its client takes to have applied it."""

    change: HostChange
    index: int
    at_s: float
    confirmed: set = field(default_factory=set)
    is_lost: bool = False


@dataclass(eq=False)
class Version:
    """One store of a block. All its copies share this object."""

    name: tuple
    key: bytes
    clock: int
    is_overwrite: bool
    removals: list = field(default_factory=list)


@dataclass(eq=False)
class Pin:
    """One pin of a block on one host, and the later commits that end it."""

    name: tuple
    key: bytes
    clock: int
    unpins: list = field(default_factory=list)


def ends(change, pin):
    is_named = change.name == pin.name and pin.key in change.split_keys()
    return change.action is Action.UNPIN and is_named and pin.clock <= change.clock


def fills(changes, all_bytes_max):
    """Whether one namespace's changes can exceed its share of the logs."""
    return sum(map(host_logs.size_bytes, changes)) > all_bytes_max / len(LEASES_MS) / 2


def outdates(change, version):
    if change.action is Action.UNPIN:
        return False
    is_named = change.name == version.name and version.key in change.split_keys()
    if change.action is Action.OVERWRITE:
        return is_named and (version.is_overwrite, version.clock) < (True, change.clock)
    return is_named


class Oracle:
    def __init__(self):
        self._versions = defaultdict(list)
        self._pins = defaultdict(list)
        self._changed_keys = defaultdict(set)
        self._commits = []  # the one at position n has the number n + 1
        self._lost = []
        self._restored = []  # after each restore: the last number, and the remaining epochs

    def stored(self, version):
        self._versions[version.name, version.key].append(version)

    def pinned(self, name, key, clock):
        self._pins[name, key].append(Pin(name, key, clock))
        return self._pins[name, key][-1]

    def committed(self, change, index, now_s):
        commit = Commit(change._replace(number=len(self._commits) + 1), index, now_s)
        self._commits.append(commit)
        for key in change.split_keys():
            for version in self._versions[change.name, key]:
                if outdates(change, version):
                    version.removals.append(commit)
            for pin in self._pins[change.name, key]:
                if ends(change, pin):
                    pin.unpins.append(commit)
            if change.action is not Action.UNPIN:
                self._changed_keys[change.name].add(key)
        return commit

    def restored(self, index, epochs):
        while self._commits and self._commits[-1].index > index:
            self._lost.append(self._commits.pop())
            self._lost[-1].is_lost = True
        self._restored.append((len(self._commits), epochs))

    def check_served(self, host, version, now_s):
        lease_s = LEASES_MS[version.name] / 1000 or 10.0
        for commit in version.removals:
            if commit.is_lost:
                continue
            if now_s > commit.at_s + lease_s:
                late_s = now_s - commit.at_s
                raise ViolationError(f"{host} served a block {late_s:.2f} s after its removal")
            if host in commit.confirmed:
                raise ViolationError(f"{host} served a block whose delete it had confirmed")

    def _missed(self, name, position, *, unpins=False):
        """Return a namespace's unpins, or its other changes, after a position."""
        changes = (commit.change for commit in (*self._commits[position.number :], *self._lost))
        return [
            change
            for change in changes
            if change.name == name
            and change.number > position.number
            and (change.action is Action.UNPIN) == unpins
        ]

    def check_dropped(self, host, version, position):
        """A change after `position` must name the block, or its own log must have overflowed."""
        missed = self._missed(version.name, position)
        has_overflowed = fills(missed, host_logs.ALL_LOGS_BYTES_MAX)
        if not has_overflowed and not any(outdates(change, version) for change in missed):
            raise ViolationError(f"{host} discarded a block without need")

    def check_unpinned(self, host, pin, position):
        missed = self._missed(pin.name, position, unpins=True)
        has_overflowed = fills(missed, host_logs.ALL_UNPINS_BYTES_MAX)
        # A repeated unpin replaces the one that the host has applied, with the later timestamp.
        if not has_overflowed and not any(pin.key in change.split_keys() for change in missed):
            raise ViolationError(f"{host} ended a pin without need")

    def check_pins(self, host, pins):
        """Call it once the host has applied all changes."""
        if any(not commit.is_lost for pin in pins for commit in pin.unpins):
            raise ViolationError(f"{host} kept a pin after its unpin")

    def check_cancelled(self, host, copy, position):
        """A change since the copy began must name it, or its own log must have overflowed."""
        missed = self._missed(copy.name, position)
        has_overflowed = fills(missed, host_logs.ALL_LOGS_BYTES_MAX)
        if not has_overflowed and all(copy.keys.isdisjoint(x.split_keys()) for x in missed):
            raise ViolationError(f"{host} cancelled a copy without need")

    def check_needed(self, host, copy, first_position):
        """A holder needs only the changes of the copy's blocks, unless their namespace has many."""
        number = copy.after_change
        if number <= first_position.number:
            return
        commits = (*self._commits[number - 1 : number], *self._lost)
        own = [x.change for x in commits if (x.change.number, x.change.name) == (number, copy.name)]
        if any(not copy.keys.isdisjoint(change.split_keys()) for change in own):
            return
        has_many = len(self._changed_keys[copy.name]) > host_changes.NAMED_MAX / len(LEASES_MS)
        if own and has_many:
            return
        if not own or not fills(
            self._missed(copy.name, first_position), host_logs.ALL_LOGS_BYTES_MAX
        ):
            raise ViolationError(f"{host} required an unrelated change of a holder")

    def check_started_over(self, host, position):
        for number, epochs in self._restored:
            if position.needs > number or position.epoch not in epochs:
                return
        raise ViolationError(f"{host} discarded everything without need")
