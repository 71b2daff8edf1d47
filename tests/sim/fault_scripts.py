"""Scripted fault sequences that random faults rarely produce, because each depends on the last.

A script watches the replicas and injects each fault at the moment that matters. The seed still
selects the victims and the outcome; a script whose conditions are not met ends without effect.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.faults import Site

POLL_S = 0.001
SCRIPT_S = 10.0
"""Longer than any script."""
LAG_S = 0.05
"""How much later messages between the others may come: a script must be faster than they are."""


@dataclass(frozen=True, slots=True)
class Until:
    """What a script waits for, and for how many seconds at most."""

    holds: Callable[[], bool]
    timeout_s: float


FaultScript = Generator[Until, bool, None]
"""Yields conditions to wait for, and receives whether each was met in time."""


def overtaken(site: Site, chance: random.Random) -> FaultScript:
    """A leader returns with entries that a later term has superseded (Raft, figure 8).

    It is elected again and a quorum accepts some of those entries. Before that quorum has an entry
    of the new term, the other leader wins, because its log ends in a later term than theirs.
    """
    network, names = site.network, sorted(site.seen())
    old = site.leader()
    if old is None:
        return
    others = [name for name in names if name != old]
    _lag(site, others)
    _shut(site, [old], others)

    def rivals() -> list[str]:
        seen = site.seen()
        return [name for name in others if name in seen and seen[name].leads]

    if not (yield Until(lambda: bool(rivals()), 3.0)):
        return
    rival = rivals()[0]
    rest = [name for name in others if name != rival]
    _shut(site, [rival], [old, *rest])
    _open(site, [old], rest)
    passed = site.seen()[rival].term

    def is_back() -> bool:
        one = site.seen().get(old)
        return one is not None and one.leads and one.term > passed

    if not (yield Until(is_back, 4.0)):
        return
    had = {name: one.last for name, one in site.seen().items()}

    def have_taken() -> bool:
        taken = [n for n, one in site.seen().items() if n in rest and one.last > had.get(n, 0)]
        return len(taken) + 1 > len(names) // 2

    if not (yield Until(have_taken, 1.0)):
        return
    for name in rest:
        network.block([(old, name)], site.world.now_s + 9.0)
    ready_s = site.world.now_s + 0.1 + 0.2 * chance.random()
    yield Until(lambda: site.world.now_s >= ready_s, 1.0)
    _shut(site, [old], rest)
    _open(site, [rival], rest)
    yield Until(lambda: any(site.seen()[name].leads for name in others if name in site.seen()), 3)


def false_alarm(site: Site, _chance: random.Random) -> FaultScript:
    """A follower starts a new term just when the leader becomes reachable again.

    No peer learns of that term, and the leader, whose clock is slow, continues in the earlier one.
    It must learn of the new term eventually, or the follower would never follow a leader again.
    """
    leader = site.leader()
    if leader is None:
        return
    others = [name for name in sorted(site.seen()) if name != leader]
    term = site.seen()[leader].term
    site.hosts[leader].clock.drift(site.world.now_s, 0.5)
    for name in others:
        site.hosts[name].disk.slow_s = 0.3
    _shut(site, [leader], others)

    def alarmed() -> list[str]:
        seen = site.seen()
        return [name for name in others if name in seen and seen[name].term > term]

    if not (yield Until(lambda: bool(alarmed()), 3.0)):
        return
    one = alarmed()[0]
    rest = [name for name in others if name != one]
    _shut(site, [one], [leader, *rest])
    _open(site, [leader], rest)
    calm_s = site.world.now_s + 0.7
    yield Until(lambda: site.world.now_s >= calm_s, 1.0)
    _restore(site)

    def agree() -> bool:
        return len({each.term for each in site.seen().values()}) == 1

    if not (yield Until(agree, 5.0)):
        site.left_behind()


Play = Callable[["Site", random.Random], FaultScript]

SCRIPTS: dict[str, Play] = {
    "overtaken": overtaken,
    "false_alarm": false_alarm,
}


def perform(site: Site, script: FaultScript, over: Callable[[], None]) -> None:
    """Run a script as far as its conditions are met, then undo its faults."""

    def end() -> None:
        _restore(site)
        over()

    def wait(until: Until, deadline_s: float) -> None:
        held = until.holds()
        if held or site.world.now_s >= deadline_s:
            go_on(lambda: script.send(held))
        else:
            site.world.after(POLL_S, lambda: wait(until, deadline_s))

    def go_on(resume: Callable[[], Until]) -> None:
        try:
            until = resume()
        except StopIteration:
            end()
        else:
            wait(until, site.world.now_s + until.timeout_s)

    go_on(lambda: next(script))


def _restore(site: Site) -> None:
    for host in site.hosts.values():
        host.disk.slow_s = 0.0
        host.clock.drift(site.world.now_s, 1.0)
    site.network.heal()


def _lag(site: Site, names: list[str]) -> None:
    for one in names:
        for other in names:
            if one != other:
                site.network.slow(one, other, LAG_S, site.world.now_s + 9.0)


def _shut(site: Site, some: list[str], others: list[str]) -> None:
    site.network.block(_both_ways(some, others), site.world.now_s + 9.0)


def _open(site: Site, some: list[str], others: list[str]) -> None:
    site.network.open(_both_ways(some, others))


def _both_ways(some: list[str], others: list[str]) -> list[tuple[str, str]]:
    return [pair for one in some for other in others for pair in ((one, other), (other, one))]
