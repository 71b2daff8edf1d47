"""Places: tells a client on this machine where the blocks lie that its lookup found."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.node.bulk.board import LeaseBoard
from kvorum.node.engine.events import PartSpan
from kvorum.v1 import bulk
from kvorum.v1.bulk import fast_requests
from kvorum.v1.bulk.frame_sizes import equal_size


def place_of(board: LeaseBoard, span: PartSpan) -> bytes:
    """Return what `places_of` does for one block; its frames never take too much room."""
    offset, _, sizes, checksums, _, codec = span
    frame_bytes, frames = equal_size(sizes), len(sizes)
    if not frame_bytes:
        return b""
    return fast_requests.pack_place(codec, frames, frame_bytes, *board.entry(offset), checksums)


def places_of(board: LeaseBoard | None, spans: Sequence[PartSpan]) -> bytes:
    """Return what stands behind the states of LOOKUP's answer; nothing without a board.

    Nor for blocks that are not alike, or whose places would take much room: a read of them asks.
    """
    _, _, sizes, _, _, codec = spans[0]
    frame_bytes, frames = equal_size(sizes), len(sizes)
    is_short = bulk.places_bytes(len(spans), frames) <= bulk.PLACES_BYTES_MAX
    if board is None or not frame_bytes or not is_short:
        return b""
    places, checksums = [], []
    for offset, _, its_sizes, its_checksums, _, its_codec in spans:
        if its_codec != codec or (its_sizes is not sizes and its_sizes != sizes):
            return b""
        places.append(board.entry(offset))
        checksums.append(its_checksums)
    return bulk.pack_places((codec, frames, frame_bytes), places, checksums)
