"""What nearly every module of the engine looks at: the tables, the time and the counts."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.eviction.adaptive_ttl import Lifespans
from kvorum.node.engine.index.namespaces import Namespaces
from kvorum.node.engine.index.parts import Parts
from kvorum.node.engine.index.table import Rows
from kvorum.node.engine.status import Counters


@dataclass(frozen=True, slots=True)
class Ground:
    """The ground that the engine stands on.

    Attributes:
        rows: the visible blocks, one row each.
        parts: what is stored of them, and which bytes of the arena are taken.
        namespaces: which namespaces exist.
        clock: when the present event happens.
        counters: what was counted.
        lifespans: how long blocks with adaptive lifetimes may stay.
    """

    rows: Rows
    parts: Parts
    namespaces: Namespaces
    clock: Clock
    counters: Counters
    lifespans: Lifespans
