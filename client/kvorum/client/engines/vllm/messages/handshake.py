"""What the workers report in the handshake, and the session that the scheduler derives from it.

A *page* is one of vLLM's KV blocks. A *block* is one of Kvorum's, and holds one or more pages.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from kvorum.client import Fingerprint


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
        replicas: number of consecutive tensor-parallel ranks that hold the same KV.
        host: name of its host.
        prefix_caching: False if it is off in this worker, which an attention backend can cause.
        parts: by KV cache group, the size of a page in each of the parts that it stores.
        audited_groups: those of which an audit can compare any layer.
        coverage: how many of the worker's layers are checked.
        area_bytes: the size of one page in a whole row; see `formats.whole_rows`.
        token_split: how context parallelism divides the tokens among the ranks, if at all.
        cache_dtype: its `--kv-cache-dtype`, which a model may have changed in the workers alone.
        fault: what the self-test of its transfers has found, if anything.
    """

    device: str
    layout: str
    layers: Sequence[tuple[object, ...]]
    encodings: list[str]
    replicas: int
    host: str
    prefix_caching: bool
    parts: Mapping[int, Sequence[int]] = field(default_factory=dict)
    audited_groups: Sequence[int] = ()
    coverage: Coverage = field(default_factory=Coverage)
    area_bytes: int = 0
    token_split: str = ""
    cache_dtype: str = "auto"
    fault: str = ""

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


def replicas_of(formats: Formats) -> int:
    """Return how many consecutive tensor-parallel ranks hold the same KV in every stage."""
    return math.gcd(*(page.replicas for page in formats.values()))


def page_bytes_of(formats: Formats) -> dict[int, int]:
    """Return, by KV cache group, the most bytes that any worker has of one page."""
    sizes: dict[int, int] = {}
    for page in formats.values():
        for group, parts in page.parts.items():
            sizes[group] = max(sizes.get(group, 0), sum(parts))
    return sizes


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


class WholeRowPlace(NamedTuple):
    """One rank's area is at `offset` of the `part` of a whole row, which has `part_bytes`."""

    part: int
    part_bytes: int
    offset: int


class RowSession(NamedTuple):
    """Which values a worker moves of a row.

    Attributes:
        first_parts: by the key of its format and by group, the number of its first part.
        whole_rows: by its rank.
    """

    first_parts: Mapping[tuple[int, int], Mapping[int, int]]
    whole_rows: Sequence[WholeRowPlace] = ()


class Session(NamedTuple):
    """What every worker needs to open its client. See `PageFormat` for `replicas` and `hosts`.

    Attributes:
        home: the host node of all ranks, if they span hosts. A block needs its parts on one node,
            but a row does not.
        wake_address: of the scheduler's `IdleWait`.
        rows: None if the engine stores blocks.
    """

    fingerprint: Fingerprint
    writer: str
    replicas: int
    hosts: Mapping[tuple[int, int], str]
    home: str | None = None
    wake_address: bytes = b""
    rows: RowSession | None = None
