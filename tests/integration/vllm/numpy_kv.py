"""A worker's KV in NumPy memory, in place of `pages` and `finite`, which need torch.

tests/engines/vllm/test_fakes.py checks that both move the same bytes and refuse the same pages.
"""

import contextlib
from types import SimpleNamespace

import numpy as np

from kvorum.client.buffers.deferred import BufferTooSmallError, DeferredBlocks


class NumpyKv:
    """A `PagedKv`. `array` is [layer, page, token, element]."""

    def __init__(self, array):
        self.array = array
        self.page_bytes = array[:, 0].nbytes
        self.layer_bytes = {layer.ctypes.data: layer[0].nbytes for layer in array}
        self.staged_pages = 0
        """Those that were copied straight to the staging area of a node on this host."""

    def staging_buffer(self, blocks, block_pages):
        return NumpyBuffer(self, blocks, block_pages)

    def record_event(self):
        return None

    def side_stream(self, _after):
        return contextlib.nullcontext()

    def close(self):
        pass


class NumpyBuffer:
    """A `StagingBuffer`."""

    def __init__(self, kv, blocks, block_pages):
        self._kv = kv
        self._block_pages = block_pages
        self._memory = np.zeros((blocks, block_pages * kv.page_bytes), np.uint8)
        self.blocks = [block.data for block in self._memory]

    def allocate(self):
        pass

    def defer(self, pages, after):
        by_block = np.reshape(pages, (-1, self._block_pages))

        def gather_to_stage(positions, stage, offset):
            selected = by_block[list(positions)].ravel()
            self._gather(selected, stage.array[offset:])
            self._kv.staged_pages += len(selected)

        size = self._memory.shape[1]
        return DeferredBlocks(
            len(by_block), size, lambda: self.gather(pages, after), gather_to_stage
        )

    def gather(self, pages, _after):
        if len(pages) > len(self.blocks) * self._block_pages:
            raise BufferTooSmallError
        self._gather(pages, self._memory)
        return self.blocks[: len(pages) // self._block_pages]

    def scatter(self, pages, skipped, _after, area=None):
        for at, page in enumerate(pages, skipped):
            self._kv.array[:, page] = self._page(self._memory if area is None else area.array, at)

    def _gather(self, pages, memory):
        for at, page in enumerate(pages):
            self._page(memory, at)[:] = self._kv.array[:, page]

    def _page(self, memory, position):
        """Return a view of one page in consecutive blocks, each of which is [layer, page, ...]."""
        (block, page), size = divmod(position, self._block_pages), self._memory.shape[1]
        array = self._kv.array
        values = memory.reshape(-1)[block * size : (block + 1) * size].view(array.dtype)
        return values.reshape(len(array), self._block_pages, *array.shape[2:])[:, page]


class NumpyCheck:
    """A `FiniteCheck`."""

    has_layers = True

    def __init__(self, array):
        self._array = array

    def launch(self, pages):
        failed = (
            at for at, page in enumerate(pages) if not np.isfinite(self._array[:, page]).all()
        )
        first = next(failed, None)
        return SimpleNamespace(first_non_finite=lambda: first)
