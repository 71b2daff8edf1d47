"""A view of one row of the engine's columnar block table, with named fields."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Extent, NamespaceId
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    LIVE,
    NO_ROW,
    ORPHANED,
    PARKED,
    PINNED,
    REACHABLE,
    TRACKED,
)
from kvorum.node.engine.state import State


@dataclass(frozen=True)
class Block:
    """One row of an engine."""

    state: State
    row: int

    def __hash__(self) -> int:
        return self.row

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Block) and other.row == self.row

    def has(self, flag: int) -> bool:
        return bool(self.state.rows.flags[self.row] & flag)

    @property
    def live(self) -> bool:
        return self.has(LIVE)

    @property
    def candidate(self) -> bool:
        return self.has(CANDIDATE)

    @property
    def orphaned(self) -> bool:
        return self.has(ORPHANED)

    @property
    def known(self) -> bool:
        return self.has(TRACKED)

    @property
    def reachable(self) -> bool:
        return self.has(REACHABLE)

    @property
    def pinned(self) -> bool:
        return self.has(PINNED)

    @property
    def parked(self) -> bool:
        return self.has(PARKED)

    @property
    def cold(self) -> bool:
        return self.has(COLD)

    @property
    def namespace(self) -> Namespace:
        return self.state.namespaces.numbered(self.state.rows.ns_id[self.row])

    @property
    def key(self) -> bytes:
        return self.state.rows.key[self.row]

    @property
    def parent(self) -> bytes:
        return self.state.rows.parent[self.row]

    @property
    def index(self) -> int:
        return self.state.rows.index[self.row]

    @property
    def depth(self) -> int:
        return self.index % self.namespace.blocks_per_segment

    @property
    def parent_row(self) -> Block | None:
        parent_row = self.state.rows.parent_row[self.row]
        return None if parent_row == NO_ROW else Block(self.state, parent_row)

    @property
    def children(self) -> list[Block]:
        return [Block(self.state, one) for one in self.state.rows.children(self.row)]

    @property
    def line(self) -> list[Block]:
        return [Block(self.state, one) for one in self.state.rows.ancestry(self.row)]

    @property
    def group(self) -> int:
        return self.state.rows.group[self.row]

    @property
    def runs(self) -> list[int]:
        return list(self.state.parts.runs_of(self.state.rows.run[self.row]))

    @property
    def extents(self) -> list[Extent]:
        return self.state.parts.extents(self.runs)

    @property
    def arena_bytes(self) -> int:
        return self.state.store.arena_bytes(self.row)


def blocks_of(engine: Engine, name: NamespaceId) -> dict[bytes, Block]:
    """Return the visible blocks of a namespace by key."""
    engine.catch_up()
    rows = engine._state.namespaces.get(name).rows
    return {key: Block(engine._state, row) for key, row in rows.items()}
