"""The simulated cluster, which is the same for every controller."""

from __future__ import annotations

from array import array
from dataclasses import dataclass
from typing import Final

from kvorum.autoscaler.model import Observation

STEP_S: Final = 15
START_S: Final = 90
RAMP_S: Final = 120
DRAIN_S: Final = 180
ZONES: Final = 3
REVERSAL_WINDOW_S: Final = 1_800

_EPSILON: Final = 1e-9


@dataclass(slots=True)
class _Shard:
    wait_s: float = START_S
    capacity: float = 0.0
    joined: bool = False


class Plant:
    """Shards and edge nodes that take time to start and stop, and what they cost and serve.

    A node is billed from its request until it has stopped. A shard's capacity rises linearly for
    `ramp_s` after its start, as slots and their blocks migrate to it, and falls while it drains.

    Attributes:
        requested: the shards last requested.
        overload_minutes: time during which the demand exceeded what could be served.
        node_hours: of cache nodes and edge nodes.
        edge_node_hours: of edge nodes alone.
        direction_changes: changes of `requested` in the opposite direction to the one before.
        reversals: those that came within `REVERSAL_WINDOW_S` of the one before.
        capacities: the capacity in each step, with the demand that edge nodes served.
    """

    def __init__(self, shards: int, ramp_s: float = RAMP_S) -> None:
        self.requested = shards
        self._ramp_s = ramp_s
        self.overload_minutes = self.node_hours = self.edge_node_hours = 0.0
        self.direction_changes = self.reversals = 0
        self.capacities = array("d")
        self._shards = [_Shard(0, 1.0, joined=True) for _ in range(shards)]
        self._edges_ready_s: list[float] = []
        self._time_s = self._changed_s = 0.0
        self._direction = 0
        self._is_steady = True

    @property
    def ready(self) -> int:
        """Requested shards whose nodes have started."""
        if self._is_steady:
            return self.requested
        return sum(shard.wait_s <= 0 for shard in self._shards[: self.requested])

    def observe(self, demand: float) -> Observation:
        """Return the cluster's state, with the `demand` of the step that has just ended."""
        kept = sum(shard.joined for shard in self._shards[: self.requested])
        draining = sum(shard.joined for shard in self._shards[self.requested :])
        return Observation(
            time_s=self._time_s,
            demand=demand,
            shards=kept + draining,
            starting=self.requested - kept,
            draining=draining,
            edges=self._ready_edges(),
            zones=ZONES,
        )

    def advance(self, demand: float, shards: int, edges: int = 0, offload: float = 0.0) -> None:
        """Request `shards` and `edges`, and serve `demand` for one step."""
        if shards != self.requested:
            self._request(shards)
        nodes = len(self._shards) * ZONES + edges
        capacity = shards if self._is_steady else self._move()
        if edges or self._edges_ready_s:
            del self._edges_ready_s[edges:]
            self._edges_ready_s += [self._time_s + START_S] * (edges - len(self._edges_ready_s))
            capacity += min(offload * demand, self._ready_edges() / ZONES)
            self.edge_node_hours += edges * STEP_S / 3_600
        if demand > capacity + _EPSILON:
            self.overload_minutes += STEP_S / 60
        self.node_hours += nodes * STEP_S / 3_600
        self.capacities.append(capacity)
        self._time_s += STEP_S

    def _ready_edges(self) -> int:
        return sum(ready_s <= self._time_s for ready_s in self._edges_ready_s)

    def _request(self, shards: int) -> None:
        direction = 1 if shards > self.requested else -1
        if direction == -self._direction:
            self.direction_changes += 1
            self.reversals += self._time_s - self._changed_s <= REVERSAL_WINDOW_S
        self.requested, self._direction, self._changed_s = shards, direction, self._time_s
        self._shards += [_Shard() for _ in range(shards - len(self._shards))]
        self._stop_empty()
        self._is_steady = False

    def _move(self) -> float:
        """Advance the starts, ramps and drains, and return the mean capacity during the step."""
        total = 0.0
        for at, shard in enumerate(self._shards):
            before = shard.capacity
            if at >= self.requested:
                shard.capacity = max(0.0, before - STEP_S / DRAIN_S)
            elif shard.wait_s > 0:
                shard.wait_s -= STEP_S
            else:
                shard.capacity = min(1.0, before + STEP_S / self._ramp_s)
                shard.joined |= shard.capacity == 1
            total += (before + shard.capacity) / 2
        self._stop_empty()
        self._is_steady = len(self._shards) == self.requested == total
        return total

    def _stop_empty(self) -> None:
        surplus = self._shards[self.requested :]
        self._shards[self.requested :] = [one for one in surplus if one.capacity > _EPSILON]
