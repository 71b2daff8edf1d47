"""What the connector's scheduler and worker sides send each other through vLLM.

A *page* is one of vLLM's KV blocks. A *block* is one of Kvorum's, and holds one or more pages.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from kvorum.client import Fingerprint, Hit, KeyExtras


@dataclass(frozen=True)
class PageFormat(KVConnectorHandshakeMetadata):  # type: ignore[misc]  # vLLM is untyped here
    """How one worker stores its pages.

    Attributes:
        description: everything that determines the order and meaning of their bytes.
        page_bytes: size of one page, over all of the worker's layers.
        replicas: number of consecutive tensor-parallel ranks that hold the same KV.
    """

    description: str
    page_bytes: int
    replicas: int


class Session(NamedTuple):
    """What every worker needs to open its client. `replicas` is common to all workers."""

    fingerprint: Fingerprint
    writer: str
    replicas: int


class Load(NamedTuple):
    """Fetch the blocks of `hit` into `pages`, without the first `skipped` pages of those blocks."""

    request_id: str
    hit: Hit
    skipped: int
    pages: list[int]
    timeout_s: float


class Save(NamedTuple):
    """Store `pages` as the blocks of `tokens` from `first_block` on."""

    save_id: int
    tokens: npt.NDArray[np.uint32]
    extras: KeyExtras | None
    first_block: int
    pages: list[int]
    timeout_s: float


@dataclass
class Transfers(KVConnectorMetadata):  # type: ignore[misc]  # vLLM is untyped here
    """The transfers to start after one forward pass."""

    session: Session
    loads: list[Load]
    saves: list[Save]


class LoadResult(NamedTuple):
    """How many leading pages of a load one worker filled, and how long that took."""

    request_id: str
    pages: int
    seconds: float


class SaveResult(NamedTuple):
    """One worker no longer reads the pages of a save."""

    save_id: int
    is_stored: bool


@dataclass
class Results(KVConnectorWorkerMetadata):  # type: ignore[misc]  # vLLM is untyped here
    """The transfers that ended since the last step; one entry per transfer and worker."""

    loads: list[LoadResult] = field(default_factory=list)
    saves: list[SaveResult] = field(default_factory=list)

    def aggregate(self, other: Results) -> Results:
        """Combine the results of two workers."""
        return Results(self.loads + other.loads, self.saves + other.saves)
