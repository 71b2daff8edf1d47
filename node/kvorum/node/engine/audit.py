"""The events by which a node has another one check what it holds, whatever either has evicted.

    here                                                   there
    AskPage ─▶ a claim for each block, without its bytes ─▶ CheckClaims
                      findings: deleted, doubtful, better ◀──┘

That the other node merely lacks a block is no finding.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.node.engine.effects import Replicate
from kvorum.node.engine.event import Event
from kvorum.node.engine.values import NamespaceId

CLAIMS_MAX: Final = 512
"""Blocks that one event names."""
SEARCHED_MAX: Final = 65_536
"""Rows of the index among which one `AskPage` looks for them."""


class Claim(NamedTuple):
    """A node holds this group of a block, stored at the hybrid time `clock`."""

    key: bytes
    slot: int
    group: int
    clock: int
    overwrite: bool


class Findings(NamedTuple):
    """What a node has to say to claims, each named by its position.

    Attributes:
        deleted: those that were deleted since, with the hybrid time of that.
        doubtful: those whose group it doesn't hold, and of which it may have forgotten a delete.
        better: those that it would take in place of the group that it holds.
    """

    deleted: dict[int, int]
    doubtful: list[int]
    better: list[int]


class Page(NamedTuple):
    """Blocks, the group of each, and the `start` of the next page; 0 after the last."""

    blocks: tuple[Replicate, ...]
    groups: tuple[int, ...]
    following: int


@dataclass(frozen=True, slots=True)
class AskPage(Event[Page]):
    """Name blocks of some slots. One that stays from the first page to the last is on one of them.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        InvalidArgumentError: no such slot.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    start: int


@dataclass(frozen=True, slots=True)
class CheckClaims(Event[Findings]):
    """Hold another node's blocks against blocks and deletes here; it is no use of any.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        InvalidArgumentError: no such slot.
    """

    namespace: NamespaceId
    claims: tuple[Claim, ...]
