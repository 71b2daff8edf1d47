"""A member's record of erasures, which keeps peers and the remote store from undoing them."""

from __future__ import annotations

from typing import Final

from kvorum.core.owners import tags_of
from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.engine.index.namespaces import Namespace

ERASURES_MAX: Final = 65_536
"""Erasures that a member remembers, one for each namespace. It needs them for late copies."""


class Erasures:
    """The timestamp of the latest erasure of each tag."""

    def __init__(self) -> None:
        self._clocks = FairRecord[int, int, int](ERASURES_MAX)

    def latest(self, namespace: Namespace, tag: int) -> int:
        """Return when a tag was last erased; 0 for never."""
        return self._clocks.get(namespace.number, tag) or 0

    def record(self, namespace: Namespace, tag: int, clock: int) -> None:
        """Add an erasure."""
        self._clocks.put(namespace.number, tag, max(clock, self.latest(namespace, tag)))

    def covers(self, namespace: Namespace, owner: bytes, clock: int) -> bool:
        """Return whether a block with this owner was erased after its store at `clock`."""
        return any(self.latest(namespace, tag) >= clock for tag in tags_of(owner))
