"""Journal: what clients of the eventual tier met and when, and what that says of each phase.

Times are seconds since the run's begin. The first phase has no fault, the second has one, and in
the third everything is whole again.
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
    """One prompt that was looked up and fetched.

    Attributes:
        at_s: when it began.
        took_s: seconds that lookup and fetch took.
        asked: blocks of the prompt.
        found: blocks that the lookup promised.
        fetched: blocks that arrived.
        holders: nodes that had promised the first block that did not.
    """

    at_s: float
    took_s: float
    asked: int
    found: int
    fetched: int
    holders: tuple[str, ...] = ()


class StrongResponse(NamedTuple):
    """The strong tier answered somebody.

    Attributes:
        at_s: when.
        zone: whose client it was.
    """

    at_s: float
    zone: str


@dataclass(slots=True)
class Outage:
    """Some nodes could not answer for a time.

    Attributes:
        nodes: which.
        begin_s: from when on.
        end_s: until when.
    """

    nodes: frozenset[str]
    begin_s: float
    end_s: float = math.inf


@dataclass(slots=True)
class Timeline:
    """What happened.

    Attributes:
        readings: of prompts that had been stored, by their begin or nearly so.
        harms: when something began to be done to the cluster.
        proven: how many of these were seen to have happened.
        outages: of nodes, one for each time.
        answers: of the strong tier.
        fault_s: when the second phase began.
        healed_s: when the third began.
        end_s: when the clients stopped.
        errors: what clients were told instead of what they asked for, by type.
        wrong: payloads of the eventual tier that were not what was stored.
    """

    readings: list[ReadSample] = field(default_factory=list)
    harms: list[float] = field(default_factory=list)
    proven: int = 0
    outages: list[Outage] = field(default_factory=list)
    answers: list[StrongResponse] = field(default_factory=list)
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
        """Return the share of blocks that arrived; None if nothing was asked for."""
        return hit_ratio(self.read_in(phase))

    def stale_window_s(self) -> float:
        """Return how long after a node was gone a lookup still promised a block by it, in vain.

        What a node that is there does not bring in time is late and not stale.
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
        """Return the longest time without an answer of the strong tier since the fault's begin."""
        times = [one.at_s for one in self.answers if self.fault_s <= one.at_s < self.end_s]
        edges = [self.fault_s, *sorted(times), self.end_s]
        return max(later - earlier for earlier, later in itertools.pairwise(edges))

    def serves_again_s(self, zones: Collection[str]) -> float | None:
        """Return the time from the fault's end until all zones had an answer; None if never."""
        first = {
            one.zone: one.at_s - self.healed_s
            for one in reversed(self.answers)
            if one.at_s >= self.healed_s
        }
        return max(first.values()) if first.keys() >= set(zones) else None


def hit_ratio(readings: Sequence[ReadSample]) -> float | None:
    """Return the share of blocks that arrived; None if nothing was asked for."""
    asked = sum(one.asked for one in readings)
    return sum(one.fetched for one in readings) / asked if asked else None
