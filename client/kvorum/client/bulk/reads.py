"""Reads: what a GET or VIEW asks of one node, and where what comes goes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvorum.client.bulk.alike import Whole
from kvorum.client.destinations import Destination
from kvorum.core.miss_reason import MissReason
from kvorum.v1.bulk import GetItem


class Request(NamedTuple):
    """What is asked of one node.

    Attributes:
        items: what to read; each names the group that must come.
        positions: position of each item in the destination.
        frame_sizes: bytes of each frame that must come; None if the answer alone knows.
        handle: the namespace on the channel.
        lease_incarnation: incarnation that granted the lease of the hit; 0 without one.
        destination: where the bytes go.
        claim: says whether a position may be written now.
        done: is told what became of a position: True, or why it did not come, or False for one
            that was left to another answer.
        whole: what else there is to know if nobody else writes to the destination; None otherwise.
        item_bytes_max: size of the largest item.
    """

    items: Sequence[GetItem]
    positions: Sequence[int]
    frame_sizes: tuple[int, ...] | None
    handle: int
    lease_incarnation: int
    destination: Destination
    claim: Callable[[int], bool]
    done: Callable[[int, MissReason | bool], None]
    whole: Whole | None = None
    item_bytes_max: int = 1
