"""Handover: what the two processes of a node tell one another of stores on the strong tier.

A client on this machine stages the bytes in an area of shared memory, which the data process made
for it. The strong tier is in the control process: it is told where the bytes lie, and takes them
from there. See `bulk.handing` for one end, and `service.handed` for the other.
"""

from __future__ import annotations

from dataclasses import dataclass
from struct import Struct
from typing import Final

from kvorum.node.engine.events import Event, NamespaceId
from kvorum.v1.bulk import PutItem, PutResult

AREA: Final = Struct("<Q")
"""What comes with the descriptor of an area: its number."""


@dataclass(frozen=True, slots=True)
class Handover:
    """A store whose bytes lie in a staging area.

    Attributes:
        number: of the store; its answer has the same.
        area: number of the area.
        namespace: where to store.
        fingerprint_digest: the fingerprint under which the caller writes.
        writer: name of the group of workers whose parts belong together.
        condition: when to store, a number of `kvorum.v1.PutCondition`.
        items: what is stored; `offset` is where in the area the bytes of each begin.
        left_ms: milliseconds that it may take.
    """

    number: int
    area: int
    namespace: NamespaceId
    fingerprint_digest: bytes
    writer: str
    condition: int
    items: tuple[PutItem, ...]
    left_ms: int


@dataclass(frozen=True, slots=True)
class Handed(Event[None]):
    """What became of the items of a store that was handed over."""

    number: int
    results: tuple[PutResult, ...]
