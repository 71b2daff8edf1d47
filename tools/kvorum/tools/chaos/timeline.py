"""What clients observed during a chaos run: before, during and after the fault.

Times are seconds since the start of the run.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple


class Phase(enum.StrEnum):
    """Parts of a run."""

    BEFORE = "before"
    DURING = "during"
    AFTER = "after"


class ReadSample(NamedTuple):
    """One lookup and fetch of a prompt.

    Attributes:
        at_s: its start.
        took_s: its duration.
        asked: blocks in the prompt.
        found: blocks that the lookup reported.
        fetched: blocks that arrived.
        holders: nodes reported to hold the first block that did not arrive.
    """

    at_s: float
    took_s: float
    asked: int
    found: int
    fetched: int
    holders: tuple[str, ...] = ()


class StrongResponse(NamedTuple):
    """The time of a strong-tier response, and the client's zone."""

    at_s: float
    zone: str


class Attempt(NamedTuple):
    """The end of a request. `stream` names its kind and its client's zone."""

    at_s: float
    stream: str
    is_refused: bool


@dataclass(slots=True)
class Outage:
    """A period in which some nodes were unavailable."""

    nodes: frozenset[str]
    begin_s: float
    end_s: float = math.inf


@dataclass(slots=True)
class Timeline:
    """The observations of a run.

    Attributes:
        readings: reads of stored prompts, in approximate order.
        injections: the start time of each injection.
        confirmed: injections whose effect was observed.
        outages: node outages.
        responses: strong-tier responses.
        attempts: requests on both tiers, in order.
        healthy: the periods in which `kvorum status` would have reported "ok".
        fault_s: the start of the fault phase.
        healed_s: its end.
        end_s: when the clients stopped.
        errors: error and miss counts by type.
        wrong: eventual-tier payloads that differed from what was stored.
    """

    readings: list[ReadSample] = field(default_factory=list)
    injections: list[float] = field(default_factory=list)
    confirmed: int = 0
    outages: list[Outage] = field(default_factory=list)
    responses: list[StrongResponse] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    healthy: list[tuple[float, float]] = field(default_factory=list)
    fault_s: float = math.inf
    healed_s: float = math.inf
    end_s: float = math.inf
    errors: Counter[str] = field(default_factory=Counter)
    wrong: int = 0

    def span(self, phase: Phase) -> tuple[float, float]:
        """Return when a phase began and ended."""
        return {
            Phase.BEFORE: (0.0, self.fault_s),
            Phase.DURING: (self.fault_s, self.healed_s),
            Phase.AFTER: (self.healed_s, self.end_s),
        }[phase]

    def read_in(self, phase: Phase) -> list[ReadSample]:
        """Return the readings that began in a phase."""
        begin, end = self.span(phase)
        return [one for one in self.readings if begin <= one.at_s < end]

    def hit_ratio(self, phase: Phase) -> float | None:
        """Return the share of blocks that arrived; None without reads."""
        return hit_ratio(self.read_in(phase))

    def stale_window_s(self) -> float:
        """Return how long into an outage lookups still reported blocks on unavailable nodes.

        Timeouts of available nodes do not count.
        """
        since = [
            one.at_s - outage.begin_s
            for one in self.readings
            if one.fetched < one.found
            for outage in self.outages
            if outage.begin_s <= one.at_s < outage.end_s and outage.nodes & set(one.holders)
        ]
        return max(since, default=0.0)

    def silence_s(self) -> float:
        """Return the longest gap between strong-tier responses since the fault began."""
        times = [one.at_s for one in self.responses if self.fault_s <= one.at_s < self.end_s]
        edges = [self.fault_s, *sorted(times), self.end_s]
        return max(later - earlier for earlier, later in itertools.pairwise(edges))

    def refused_while_healthy_s(self) -> float:
        """Return the longest time for which one stream was refused although the health was ok."""
        longest = 0.0
        for stream in {one.stream for one in self.attempts}:
            own = (one for one in self.attempts if one.stream == stream)
            for is_refused, run in itertools.groupby(own, lambda one: one.is_refused):
                if is_refused:
                    times = [one.at_s for one in run]
                    overlaps = (min(b, times[-1]) - max(a, times[0]) for a, b in self.healthy)
                    longest = max(longest, sum(one for one in overlaps if one > 0))
        return longest

    def serves_again_s(self, zones: Collection[str]) -> float | None:
        """Return the time from the fault's end until every zone got a response; None if never."""
        first = {
            one.zone: one.at_s - self.healed_s
            for one in reversed(self.responses)
            if one.at_s >= self.healed_s
        }
        return max(first.values()) if first.keys() >= set(zones) else None


def hit_ratio(readings: Sequence[ReadSample]) -> float | None:
    """Return the share of blocks that arrived; None without reads."""
    asked = sum(one.asked for one in readings)
    return sum(one.fetched for one in readings) / asked if asked else None
