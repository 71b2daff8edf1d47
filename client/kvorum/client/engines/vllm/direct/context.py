"""What the loads and the saves of one worker share."""

from __future__ import annotations

import time
from concurrent.futures import Future
from dataclasses import dataclass

from kvorum.client import Client
from kvorum.client.engines.vllm.transfer.buffers import HostBuffer
from kvorum.client.engines.vllm.transfer.pages import Pages
from kvorum.client.engines.vllm.waiting.idle import Waker
from kvorum.core import limits


@dataclass(slots=True)
class TransferContext:
    """One rank's pages, sizes and client.

    Attributes:
        threads: the number of concurrent loads, and of concurrent saves.
        window_blocks: how many blocks fit a thread's buffer.
        client: is replaced only while no transfer runs.
    """

    pages: Pages
    block_tokens: int
    block_pages: int
    threads: int
    window_blocks: int
    client: Future[Client]
    waker: Waker

    @property
    def block_bytes(self) -> int:
        """The size of this rank's part of a block."""
        return self.block_pages * self.pages.layout.page_bytes

    def new_buffer(self) -> HostBuffer:
        """Return a buffer for one window."""
        return HostBuffer(self.pages, self.window_blocks, self.block_bytes)


def remaining_s(deadline: float) -> float:
    """Return the time limit of a call that must end by a monotonic time."""
    return min(limits.CALL_S_MAX, max(0.0, deadline - time.monotonic()))
