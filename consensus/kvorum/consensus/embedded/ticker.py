"""The one timer of all replicas in a process.

They tick together, so their heartbeats, and the responses that they hold back, leave in one
message per peer. A process that leads no group ticks when a heartbeat arrives, and its timer fires
only if none does.
"""

from __future__ import annotations

import math
from contextlib import ExitStack
from typing import Final, Protocol

from kvorum.consensus.embedded.ports import Clock, RandomSource, Timer

_TIMER_SLACK_S: Final = 0.001
"""An event loop may round a delay down to milliseconds, but a tick must not be early."""


class Ticked(Protocol):
    """A replica, as its `Ticker` sees it."""

    @property
    def is_leader(self) -> bool:
        """Whether it sends heartbeats."""

    @property
    def is_following(self) -> bool:
        """Whether it knows another member as its leader."""

    def tick(self, late_s: float, /) -> None:
        """Do what is due, and schedule the next tick. `late_s` is negative for an early one."""


class Ticker:
    """Ticks all replicas at the earliest deadline of any of them."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._replicas: list[Ticked] = []
        self._timer: Timer | None = None
        self._due_s = math.inf
        self._draw = 0.0
        self._drawn_s = -math.inf

    def add(self, replica: Ticked) -> None:
        """Include a replica in every tick."""
        self._replicas.append(replica)

    def remove(self, replica: Ticked) -> None:
        """Stop ticking a replica, if it was added."""
        if replica in self._replicas:
            self._replicas.remove(replica)

    @property
    def has_leader(self) -> bool:
        """Whether a replica leads, so that the process sends heartbeats in every interval."""
        return any(replica.is_leader for replica in self._replicas)

    @property
    def has_follower(self) -> bool:
        """Whether another member leads one of the groups."""
        return any(replica.is_following for replica in self._replicas)

    def schedule(self, deadline_s: float, resolution_s: float) -> None:
        """Make sure that a tick runs at `deadline_s`, or at most `resolution_s` later."""
        if deadline_s + _TIMER_SLACK_S >= self._due_s:
            return
        now_s = self._clock.now_s()
        delay_s = max(deadline_s - now_s + _TIMER_SLACK_S, resolution_s)
        if now_s + delay_s >= self._due_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due_s = now_s + delay_s
        self._timer = self._clock.call_later(delay_s, self._tick)

    def tick_if_due(self, within_s: float) -> None:
        """Run a tick that is almost due now, which saves its wake-up. Leaders keep their pace."""
        if self._due_s - self._clock.now_s() < within_s and not self.has_leader:
            self._tick()

    def _tick(self) -> None:
        late_s = self._clock.now_s() - self._due_s
        self._due_s = math.inf
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        with ExitStack() as ticks:  # an exception in one replica must not stop the others' timers
            for replica in self._replicas:
                ticks.callback(replica.tick, late_s)

    def draw(self, random: RandomSource, keep_s: float) -> float:
        """Return a random number in [0, 1) that all replicas share for `keep_s`.

        With equal election timeouts, groups that start or lose their leader together usually elect
        the same member, and its followers then exchange no heartbeats with each other.
        """
        now_s = self._clock.now_s()
        if now_s - self._drawn_s >= keep_s:
            self._draw = random.random()
            self._drawn_s = now_s
        return self._draw
