"""The transfers that the scheduler sends to the workers through vLLM, and their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.client.buffers.shm import PartLocations
from kvorum.client.engines.vllm.messages.handshake import Session

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from kvorum.client import Hit, KeyExtras
    from kvorum.client.engines.vllm.engine.ranks import Position

SKIPPED_PAGE: Final = -1
"""In a load: those bytes count for the checksum, but are written nowhere."""


def part_of(hit: Hit, first_block: int, end_block: int) -> Hit:
    """Return some consecutive blocks of a hit that has any, in a form that can be sent."""
    blocks, zones = hit.blocks[first_block:end_block], hit.zones[first_block:end_block]
    tokens = hit.tokens // len(hit.blocks) * len(blocks)
    located = None
    if isinstance(hit.located, PartLocations):
        located = hit.located.of_blocks(first_block, first_block + len(blocks))
    return replace(hit, tokens=tokens, blocks=blocks, zones=zones, located=located)


class PromptBlocks(NamedTuple):
    """The blocks of `tokens` from `first_block` on."""

    tokens: npt.NDArray[np.uint32]
    extras: KeyExtras | None
    first_block: int


class RowValues(NamedTuple):
    """Packs or single rows of `tokens` each, of which every rank derives and finds its own parts.

    Attributes:
        names: see `formats.row_names`.
        earlier: for a save of packs, the names of the prompt's packs before them.
        replaces: for a save, whether to overwrite what the cluster has.
        are_whole: whether they are stored as `formats.whole_rows`.
    """

    names: Sequence[bytes]
    tokens: int
    earlier: Sequence[bytes] | None = None
    replaces: bool = False
    are_whole: bool = False


class Segment(NamedTuple):
    """Stored blocks of one KV cache group, each of which has `block_pages` of the `pages`.

    Attributes:
        pages: in a load or an audit, some may be `SKIPPED_PAGE`.
        blocks: a `Hit` to read, or `PromptBlocks` to store; or `RowValues` for either.
        writer: for a save, the name with the blocks' stamp and owner.
        start: for a save, the position of its first token.
    """

    group: int
    block_pages: int
    pages: list[int]
    blocks: Hit | PromptBlocks | RowValues
    writer: str | None = None
    start: int = 0


def pages_of(segments: Sequence[Segment]) -> list[int]:
    """Return the pages that some segments move, in order."""
    return [page for segment in segments for page in segment.pages if page != SKIPPED_PAGE]


def padded(pages: list[int], skipped: int, block_pages: int) -> list[int]:
    """Return the `Segment.pages` for pages that start after `skipped` others of their block."""
    after = -(skipped + len(pages)) % block_pages
    return [SKIPPED_PAGE] * skipped + pages + [SKIPPED_PAGE] * after


class Load(NamedTuple):
    """Fetch the segments into their pages."""

    request_id: str
    segments: Sequence[Segment]
    timeout_s: float


class Save(NamedTuple):
    """Store the segments from their pages.

    Attributes:
        previous_id: the request's save before this one, if that has not ended.
        comparisons: for an audit, which compares the pages with the stored blocks instead: how many
            consecutive segments each comparison has.
    """

    save_id: int
    segments: Sequence[Segment]
    timeout_s: float
    previous_id: int = -1
    comparisons: Sequence[int] = ()


@dataclass
class Transfers:
    """The transfers to start in one step. It has the session if a worker may need that."""

    session: Session | None
    loads: list[Load]
    saves: list[Save]
    dropped: list[int] = field(default_factory=list)
    """The ids of earlier saves to cancel, unless they have started."""
    given_up: list[str] = field(default_factory=list)
    """The requests whose loads to cancel, likewise."""


class LoadResult(NamedTuple):
    """How many leading `pages_of` a load one worker filled, and in how many seconds."""

    request_id: str
    pages: int
    seconds: float
    is_given_up: bool = False


class SaveResult(NamedTuple):
    """One worker no longer reads the pages of a save. It spent `seconds` of all threads' time.

    For an audit, `distances` has the layers of each leading comparison that it could fetch.
    `non_finite_page` is the position in the `pages_of` the save from which its KV was refused.
    """

    save_id: int
    is_stored: bool
    seconds: float
    distances: Sequence[Sequence[float]] = ()
    non_finite_page: int | None = None


@dataclass
class Results:
    """The transfers that ended since the last step; one entry per transfer and worker."""

    loads: list[LoadResult] = field(default_factory=list)
    saves: list[SaveResult] = field(default_factory=list)
    has_lost_wake_up: bool = False
    """Whether a worker cannot reach the scheduler's `IdleWait`."""
    buffer_reasons: dict[Position, str] = field(default_factory=dict)
    """The new `Pages.buffer_reason` of each worker whose reason has changed."""

    def aggregate(self, other: Results) -> Results:
        """Combine the results of two workers."""
        has_lost_wake_up = self.has_lost_wake_up or other.has_lost_wake_up
        reasons = self.buffer_reasons | other.buffer_reasons
        loads, saves = self.loads + other.loads, self.saves + other.saves
        return Results(loads, saves, has_lost_wake_up, reasons)
