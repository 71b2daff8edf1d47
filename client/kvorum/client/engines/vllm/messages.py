"""What the connector's scheduler and worker sides send each other through vLLM.

A *page* is one of vLLM's KV blocks. A *block* is one of Kvorum's, and holds one or more pages.
`base` registers the outermost messages with vLLM's abstract classes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from kvorum.client.buffers.shm import PartLocations

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from kvorum.client import Fingerprint, Hit, KeyExtras
    from kvorum.client.engines.shared.audit.kv_distance import Span


class Coverage(NamedTuple):
    """The number of layers with KV or state of their own, and how many of them each check reads."""

    layers: int = 0
    nan_check: int = 0
    audit: int = 0

    def __str__(self) -> str:
        return (
            f"nan_check_layers={self.nan_check}/{self.layers} "
            f"audit_layers={self.audit}/{self.layers}"
        )


@dataclass(frozen=True)
class PageFormat:
    """How one worker stores its pages.

    Attributes:
        device: type of its device.
        layout: vLLM's name for the order of the axes.
        layers: the name, backend, instruction set, type and page shape of each layer.
        encodings: what the bytes mean, for layers with FP8 or recurrent state.
        page_bytes: size of one page, over all of the worker's layers; 0 on the tier route.
        replicas: number of consecutive tensor-parallel ranks that hold the same KV.
        host: name of its host.
        prefix_caching: False if it is off in this worker, which an attention backend can cause.
        spans: by group, where a row of the tier route has the layers that an audit compares.
        coverage: how many of the worker's layers are checked, on either route.
        token_split: how context parallelism divides the tokens among the ranks, if at all.
    """

    device: str
    layout: str
    layers: Sequence[tuple[object, ...]]
    encodings: list[str]
    page_bytes: int
    replicas: int
    host: str
    prefix_caching: bool
    spans: Mapping[int, list[Span]] = field(default_factory=dict)
    coverage: Coverage = field(default_factory=Coverage)
    token_split: str = ""

    @property
    def description(self) -> str:
        """What determines the order of the bytes."""
        return repr((self.device, self.layout, self.layers)) + self.token_split

    @property
    def description_without_shapes(self) -> str:
        """The part of `description` that is equal at all tensor-parallel sizes."""
        return repr((self.device, self.layout, [layer[:-1] for layer in self.layers]))


Formats: TypeAlias = Mapping[tuple[int, int], PageFormat]
"""The format of each worker, by the stage and shard of its `ranks.Position`."""


def total_coverage(formats: Formats) -> Coverage:
    """Add up the pipeline stages. The ranks of a stage have the same layers."""
    by_stage: dict[int, Coverage] = {}
    for (stage, _), page in formats.items():
        by_stage[stage] = max(page.coverage, by_stage.get(stage, Coverage()))
    return Coverage(*map(sum, zip(*by_stage.values(), strict=True)))


@dataclass
class Handshake:
    """The formats as the result of a first step, since `MultiConnector` has only one handshake."""

    formats: Formats

    def aggregate(self, other: Handshake) -> Handshake:
        """Combine the formats of two workers."""
        return Handshake({**self.formats, **other.formats})


class Session(NamedTuple):
    """What every worker needs to open its client. See `PageFormat` for `replicas` and `hosts`.

    Attributes:
        home: the host node of all ranks, if they span hosts. A block needs its parts on one node.
        wake_address: of the scheduler's `IdleWait`.
    """

    fingerprint: Fingerprint
    writer: str
    replicas: int
    hosts: Mapping[tuple[int, int], str]
    home: str | None = None
    wake_address: bytes = b""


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
    request's save before this one, if that has not ended. `writer` has the stamp of the blocks.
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

    def aggregate(self, other: Results) -> Results:
        """Combine the results of two workers."""
        has_lost_wake_up = self.has_lost_wake_up or other.has_lost_wake_up
        return Results(self.loads + other.loads, self.saves + other.saves, has_lost_wake_up)
