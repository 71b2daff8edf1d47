"""The tables, clock and counters that most engine components share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.eviction.adaptive_ttl import AdaptiveTtl
from kvorum.node.engine.index.namespaces import Namespace, Namespaces
from kvorum.node.engine.index.parts import PartTable
from kvorum.node.engine.index.table import BlockTable
from kvorum.node.engine.reuse_sampler import ReuseSampler
from kvorum.node.engine.status import Counters


@dataclass(frozen=True, slots=True)
class EngineContext:
    """Dependencies common to the engine's components.

    `mirrored` has the slots of other shards of which this node serves copies. Another shard
    decides about those blocks, so they cause no prune, zone copy or restore here.

    `key_listeners` are called with the keys that become visible (True) or are dropped (False).
    """

    rows: BlockTable
    parts: PartTable
    namespaces: Namespaces
    clock: Clock
    counters: Counters
    adaptive_ttl: AdaptiveTtl
    reuse: ReuseSampler
    mirrored: set[int] = field(default_factory=set)
    key_listeners: list[Callable[[Namespace, Sequence[bytes], bool], None]] = field(
        default_factory=list
    )
