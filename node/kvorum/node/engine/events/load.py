"""Events that measure the load and tune the engine."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core.status.reuse import ReuseSample
from kvorum.core.status.tally import Tally
from kvorum.node.engine.events.base import Event, NamespaceId


@dataclass(frozen=True, slots=True)
class AddTally(Event[None]):
    """Add a client's validated results to the counters, even if the namespace is gone."""

    namespace: NamespaceId
    tally: Tally


@dataclass(frozen=True, slots=True)
class GetReuse(Event[ReuseSample]):
    """Return the sampled reuse distances of recent lookups."""


@dataclass(frozen=True, slots=True)
class GetPinnedBytes(Event[tuple[dict[int, int], int]]):
    """Return the pinned arena bytes by slot, and their limit."""


@dataclass(frozen=True, slots=True)
class SetSampledSlots(Event[None]):
    """Set the slots whose lookups all reach this shard: one byte per slot, 1 or 0."""

    slots: bytes


@dataclass(frozen=True, slots=True)
class SetEviction(Event[None]):
    """Switch the eviction policy during the next ticks; an empty `name` selects the setting."""

    name: str


@dataclass(frozen=True, slots=True)
class ListPopular(Event[list[tuple[NamespaceId, bytes]]]):
    """Return the keys of the cold blocks that were looked up most, each after its prefix."""

    blocks_max: int


@dataclass(frozen=True, slots=True)
class MakeRoom(Event[int]):
    """Free memory for promoting a cold block, by evicting only less popular ones.

    Reply: its arena bytes, or 0 if it should not be promoted.
    """

    namespace: NamespaceId
    key: bytes


@dataclass(frozen=True, slots=True)
class LimitWriters(Event[None]):
    """Give arena memory only to these tenants, for any purpose; None for all."""

    tenants: frozenset[str] | None


@dataclass(frozen=True, slots=True)
class EvictTo(Event[int]):
    """Evict up to `blocks_max` blocks while more than `size_bytes` of memory are in use.

    That includes the read buffers. Returns what is in use afterwards.
    """

    size_bytes: int
    blocks_max: int
