"""What the loads and the saves of one worker share."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from kvorum.client import Client
from kvorum.client.engines.shared.floats import FloatFormat
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.formats.whole_rows import LayerCut
from kvorum.client.engines.vllm.messages.handshake import WholeRowPlace
from kvorum.client.engines.vllm.messages.transfers import Segment
from kvorum.client.engines.vllm.transfer.buffers import HostBuffer
from kvorum.client.engines.vllm.transfer.pages import Pages, PageTable
from kvorum.client.engines.vllm.waiting.idle import Waker
from kvorum.core import limits


class Part(NamedTuple):
    """The layers of one KV cache group that a rank stores as one block.

    Attributes:
        block_pages: the most pages that such a block has.
        formats: the element types of the layers that an audit compares, by their address.
        cuts: for rows, where a whole row has each layer; none if those must not be read.
    """

    pages: Pages
    block_pages: int
    formats: Mapping[int, FloatFormat]
    cuts: Sequence[LayerCut] = ()


class Blocks(NamedTuple):
    """One part of a segment. `number` is that of the part in a row, and `table` has its pages."""

    segment: Segment
    part: Part
    number: int
    table: PageTable
    window_blocks: int
    """How many of them fit a thread's buffer."""

    @property
    def block_bytes(self) -> int:
        """The size of each."""
        return self.segment.block_pages * self.part.pages.layout.page_bytes


@dataclass(slots=True)
class TransferContext:
    """One rank's pages, sizes and client.

    Attributes:
        parts: by KV cache group, each with its number.
        pages: those of any part, for the calls that do not depend on one.
        threads: the number of concurrent loads, and of concurrent saves.
        window_bytes: the size of a thread's buffer.
        client: is replaced only while no transfer runs.
        whole_row_place: None if the engine stores blocks.
    """

    settings: ConnectorSettings
    parts: Mapping[int, Mapping[int, Part]]
    pages: Pages
    threads: int
    window_bytes: int
    client: Future[Client]
    waker: Waker
    whole_row_place: WholeRowPlace | None

    def blocks_of(self, segment: Segment) -> list[Blocks]:
        """Return this rank's parts of a segment. A pipeline stage may have none."""
        table, parts = np.array(segment.pages, np.int32).reshape(-1, segment.block_pages), []
        for number, part in self.parts.get(segment.group, {}).items():
            fitting = self.window_bytes // (segment.block_pages * part.pages.layout.page_bytes)
            parts.append(Blocks(segment, part, number, table, min(fitting, limits.BATCH_ITEMS_MAX)))
        return parts

    def new_buffer(self) -> HostBuffer:
        """Return a buffer for one window."""
        return HostBuffer(self.pages, self.window_bytes)


def remaining_s(deadline: float) -> float:
    """Return the time limit of a call that must end by a monotonic time."""
    return min(limits.CALL_S_MAX, max(0.0, deadline - time.monotonic()))
