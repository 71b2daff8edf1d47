"""Virtual time: one heap of events, one seed, one order. Nothing here reads a clock or a socket.

A `World` owns the time of a run. Everything that happens is an event with an owner; events of a
process that died are discarded, those of a paused one wait. What is drawn is drawn from streams
that are derived from the seed and a name, so that a new draw in one place moves no draw in another.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from collections import deque
from collections.abc import Callable
from typing import Protocol

TRACE_EVENTS_MAX = 400
EVENTS_AT_ONCE_MAX = 100_000


class StandstillError(Exception):
    """Too many events ran at one instant, so virtual time cannot advance."""


class Owner(Protocol):
    """The owner of an event."""

    @property
    def gone(self) -> bool:
        """Whether its events are to be discarded."""

    @property
    def free_at_s(self) -> float:
        """When it can run its next event: it may be paused, or busy."""

    def run(self, call: Callable[[], None]) -> None:
        """Run one event as this process."""


class Event:
    """One thing that will happen, unless it is cancelled or its owner dies."""

    __slots__ = ("call", "cancelled", "owner", "when_s")

    def __init__(self, when_s: float, call: Callable[[], None], owner: Owner | None) -> None:
        self.when_s = when_s
        self.call = call
        self.owner = owner
        self.cancelled = False

    def cancel(self) -> None:
        """Make it not happen."""
        self.cancelled = True


class World:
    """The clock, the events and the trace of one run."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_s = 0.0
        self.events = 0
        self.trace: deque[tuple[float, str, str]] = deque(maxlen=TRACE_EVENTS_MAX)
        self._digest = hashlib.blake2b(digest_size=16)
        self._heap: list[tuple[float, int, Event]] = []
        self._soon: deque[tuple[float, int, Event]] = deque()
        self._sequence = 0

    def stream(self, name: str) -> random.Random:
        """Randomness of its own for `name`: the same for one seed in every process."""
        key = hashlib.blake2b(f"{self.seed}/{name}".encode(), digest_size=8).digest()
        return random.Random(int.from_bytes(key, "big"))

    def at(self, when_s: float, call: Callable[[], None], owner: Owner | None = None) -> Event:
        """Schedule `call` at `when_s` as `owner`; equal times run in scheduling order."""
        event = Event(when_s, call, owner)
        self._sequence += 1
        if when_s <= self.now_s:
            self._soon.append((self.now_s, self._sequence, event))
        else:
            heapq.heappush(self._heap, (when_s, self._sequence, event))
        return event

    def after(self, delay_s: float, call: Callable[[], None], owner: Owner | None = None) -> Event:
        """Have `call` happen `delay_s` from now."""
        return self.at(self.now_s + delay_s, call, owner)

    def note(self, who: str, what: str) -> None:
        """Write a line into the trace; the digest of all lines tells two runs apart."""
        self.trace.append((self.now_s, who, what))
        self._digest.update(f"{self.now_s!r} {who} {what}\n".encode())

    def digest(self) -> str:
        """Of everything that was noted so far."""
        return self._digest.hexdigest()

    def run_until(self, end_s: float, stop: Callable[[], bool] | None = None) -> None:
        """Let everything happen that is due by `end_s`, or until `stop` returns true.

        Raises:
            StandstillError: if so much happens at one instant that the run would never end.
        """
        instant_s, at_instant = -1.0, 0
        while (item := self._next(end_s)) is not None:
            if stop is not None and stop():
                return
            self.now_s = max(self.now_s, item[0])
            if self.now_s == instant_s:
                at_instant += 1
                if at_instant > EVENTS_AT_ONCE_MAX:
                    raise StandstillError(f"time stands still at {self.now_s} s")
            else:
                instant_s, at_instant = self.now_s, 0
            self._happen(item[2])
        self.now_s = max(self.now_s, end_s)

    def _next(self, end_s: float) -> tuple[float, int, Event] | None:
        soon, heap = self._soon, self._heap
        if soon and (not heap or soon[0][:2] < heap[0][:2]):
            return soon.popleft()
        if heap and heap[0][0] <= end_s:
            return heapq.heappop(heap)
        return None

    def _happen(self, event: Event) -> None:
        owner = event.owner
        if event.cancelled or (owner is not None and owner.gone):
            return
        self.events += 1
        if owner is None:
            event.call()
        elif owner.free_at_s > self.now_s:
            self._sequence += 1
            heapq.heappush(self._heap, (owner.free_at_s, self._sequence, event))
        else:
            owner.run(event.call)
