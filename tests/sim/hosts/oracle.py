"""Knows every store and change in true time, and judges what hosts serve and discard."""

from collections import defaultdict
from dataclasses import dataclass, field

from kvorum.consensus.machines.control import host_logs
from kvorum.placement.host_changes import Action, HostChange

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


def outdates(change, version):
    is_named = change.name == version.name and version.key in change.split_keys()
    if change.action is Action.OVERWRITE:
        return is_named and (version.is_overwrite, version.clock) < (True, change.clock)
    return is_named


class Oracle:
    def __init__(self):
        self._versions = defaultdict(list)
        self._commits = []  # the one at position n has the number n + 1
        self._lost = []
        self._restored = []  # after each restore: the last number, and the remaining epochs

    def stored(self, version):
        self._versions[version.name, version.key].append(version)

    def committed(self, change, index, now_s):
        commit = Commit(change._replace(number=len(self._commits) + 1), index, now_s)
        self._commits.append(commit)
        for key in change.split_keys():
            for version in self._versions[change.name, key]:
                if outdates(change, version):
                    version.removals.append(commit)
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

    def check_dropped(self, host, version, position):
        """A change after `position` must name the block, or its own log must have overflowed."""
        missed = [
            commit.change
            for commit in (*self._commits[position.number :], *self._lost)
            if commit.change.name == version.name and commit.change.number > position.number
        ]
        kept_bytes = host_logs.ALL_LOGS_BYTES_MAX / len(LEASES_MS) / 2
        has_overflowed = sum(map(host_logs.size_bytes, missed)) > kept_bytes
        if not has_overflowed and not any(outdates(change, version) for change in missed):
            raise ViolationError(f"{host} discarded a block without need")

    def check_started_over(self, host, position):
        for number, epochs in self._restored:
            if position.needs > number or position.epoch not in epochs:
                return
        raise ViolationError(f"{host} discarded everything without need")
