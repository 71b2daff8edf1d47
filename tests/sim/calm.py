"""Faults that must not cause an election: one follower at a time, and only briefly.

Only these runs show the need for pre-vote and stickiness. Without them no data is lost, but a
replica that returns from a partition deposes a healthy leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from tests.sim.faults import Host, Site, both_ways

BETWEEN_S = 1.5
AWAY_S = 3.0


class CalmFaults:
    """Injects one fault into one follower at a time, with pauses in between."""

    def __init__(self, site: Site, end_s: float) -> None:
        self.counts: Counter[str] = Counter()
        self._site = site
        self._end_s = end_s
        self._random = site.world.stream("calm")
        self._calls: tuple[Callable[[Host, float], None], ...] = (
            self._isolate,
            self._deafen,
            self._lose_sight,
            self._lose_sight,
            self._silence,
            self._pause,
            self._kill,
        )

    def begin(self, at_s: float) -> None:
        """Let the first fault come at `at_s`; from then on there must be no election."""
        self._site.world.at(at_s, self._reign)

    def _reign(self) -> None:
        if self._site.leader() is None:
            self._site.world.after(0.5, self._reign)
            return
        self._site.expect_no_election()
        self._next()

    def _next(self) -> None:
        world, leader = self._site.world, self._site.leader()
        if world.now_s >= self._end_s - AWAY_S - BETWEEN_S or leader is None:
            return
        followers = [host for name, host in self._site.hosts.items() if name != leader]
        away_s = 0.2 + self._random.random() * (AWAY_S - 0.2)
        call = self._random.choice(self._calls)
        self.counts[f"calm{call.__name__}"] += 1
        world.note("faults", call.__name__)
        call(self._random.choice(followers), away_s)
        world.after(away_s + BETWEEN_S, self._next)

    def _others(self, host: Host) -> list[str]:
        return [name for name in self._site.hosts if name != host.name]

    def _isolate(self, host: Host, away_s: float) -> None:
        pairs = both_ways([host.name], self._others(host))
        self._site.network.block(pairs, self._site.world.now_s + away_s)

    def _deafen(self, host: Host, away_s: float) -> None:
        pairs = [(other, host.name) for other in self._others(host)]
        self._site.network.block(pairs, self._site.world.now_s + away_s)

    def _silence(self, host: Host, away_s: float) -> None:
        pairs = [(host.name, other) for other in self._others(host)]
        self._site.network.block(pairs, self._site.world.now_s + away_s)

    def _lose_sight(self, host: Host, away_s: float) -> None:
        """It and the leader don't see each other, and all others see both."""
        leader = self._site.leader()
        if leader is not None:
            pairs = both_ways([host.name], [leader])
            self._site.network.block(pairs, self._site.world.now_s + away_s)

    def _pause(self, host: Host, away_s: float) -> None:
        if host.process is not None:
            host.process.pause(self._site.world.now_s + away_s)

    def _kill(self, host: Host, away_s: float) -> None:
        if host.process is not None:
            host.down_until_s = self._site.world.now_s + away_s
            host.process.kill()
