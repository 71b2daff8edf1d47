"""The transfers that the scheduler sends to the workers through vLLM, and their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from kvorum.client.buffers.shm import PartLocations
from kvorum.client.engines.vllm.messages import Session

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from kvorum.client import Hit, KeyExtras
    from kvorum.client.engines.vllm.ranks import Position


def part_of(hit: Hit, first_block: int, end_block: int) -> Hit:
    """Return some consecutive blocks of a hit that has any, in a form that can be sent."""
    blocks, zones = hit.blocks[first_block:end_block], hit.zones[first_block:end_block]
    tokens = hit.tokens // len(hit.blocks) * len(blocks)
    located = None
    if isinstance(hit.located, PartLocations):
        located = hit.located.of_blocks(first_block, first_block + len(blocks))
    return replace(hit, tokens=tokens, blocks=blocks, zones=zones, located=located)


class Load(NamedTuple):
    """Fetch the blocks of `hit` into `pages`, without the first `skipped` pages of those blocks."""

    request_id: str
    hit: Hit
    skipped: int
    pages: list[int]
    timeout_s: float


class Save(NamedTuple):
    """Store `pages` as the blocks of `tokens` from `first_block` on.

    For an audit, compare them instead with the blocks of `stored`. `previous_id` is the
    request's save before this one, if that has not ended. `writer` has their stamp and owner.
    """

    save_id: int
    tokens: npt.NDArray[np.uint32]
    extras: KeyExtras | None
    first_block: int
    pages: list[int]
    timeout_s: float
    stored: Hit | None = None
    previous_id: int = -1
    writer: str | None = None


@dataclass
class Transfers:
    """The transfers to start in one step. There is no session before the handshake."""

    session: Session | None
    loads: list[Load]
    saves: list[Save]
    dropped: list[int] = field(default_factory=list)
    """The ids of earlier saves to cancel, unless they have started."""
    given_up: list[str] = field(default_factory=list)
    """The requests whose loads to cancel, likewise."""


class LoadResult(NamedTuple):
    """How many leading pages of a load one worker filled, and in how many seconds."""

    request_id: str
    pages: int
    seconds: float
    is_given_up: bool = False


class SaveResult(NamedTuple):
    """One worker no longer reads the pages of a save. It spent `seconds` of all threads' time.

    For an audit, `distances` has the layers of each leading block that it could fetch.
    `non_finite_block` is the position in the save from which its KV was refused.
    """

    save_id: int
    is_stored: bool
    seconds: float
    distances: Sequence[Sequence[float]] = ()
    non_finite_block: int | None = None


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
