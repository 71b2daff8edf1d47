"""Copies between vLLM's paged KV tensors and a host buffer, layer by layer.

In the buffer a block is [layer, page, the page's elements]. CPUs and GPUs run the same code; on a
GPU the buffer is pinned and has its own CUDA stream.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from kvorum.core.errors import InvalidArgumentError


class PagedKv:
    """The KV tensors of one worker, each viewed as [pages, ...] of integers.

    Raises:
        InvalidArgumentError: the tensors have an unknown shape or device.
    """

    def __init__(self, tensors: Iterable[torch.Tensor], pages: int) -> None:
        distinct = {tensor.data_ptr(): tensor for tensor in tensors}  # layers may share their KV
        self.layers = [_by_page(tensor, pages) for tensor in distinct.values()]
        self.device = self.layers[0].device
        self.page_bytes = sum(layer[0].nbytes for layer in self.layers)

    def record_event(self) -> Any:
        """Return an event that marks the end of the forward passes launched so far, on a GPU."""
        if self.device.type != "cuda":
            return None
        return torch.cuda.current_stream(self.device).record_event()


def _by_page(tensor: torch.Tensor, pages: int) -> torch.Tensor:
    if tensor.device.type not in ("cpu", "cuda") or tensor.shape[0] % pages:
        raise InvalidArgumentError(
            f"unsupported KV tensor: shape {list(tensor.shape)} on {tensor.device}",
            field="kv_caches",
            limit=f"a multiple of {pages} blocks on the first axis, on a CPU or CUDA device",
        )
    # A backend may split a page into several kernel blocks.
    by_page = tensor.unflatten(0, (pages, -1))
    try:
        return by_page.view(torch.int64)  # indexed copies cost per element, not per byte
    except RuntimeError:  # the rows are not aligned
        return by_page.view(torch.uint8)


class StagingBuffer:
    """Host memory for `blocks` blocks of `block_pages` pages. One thread uses it at a time."""

    def __init__(self, kv: PagedKv, blocks: int, block_pages: int) -> None:
        self._kv = kv
        self._block_pages = block_pages
        is_cuda = kv.device.type == "cuda"
        self._stream = torch.cuda.Stream(kv.device) if is_cuda else None
        with self._copying(None):
            shape = (blocks, block_pages * kv.page_bytes)
            memory = torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=is_cuda)
        self.blocks: list[memoryview] = [row.data for row in memory.numpy()]
        sizes = [block_pages * layer[0].nbytes for layer in kv.layers]
        self._layers = [
            piece.view(layer.dtype).view(blocks, block_pages, *layer.shape[1:])
            for piece, layer in zip(memory.split(sizes, dim=1), kv.layers, strict=True)
        ]

    def gather(self, pages: Sequence[int], after: Any) -> None:
        """Copy the pages of whole blocks into the buffer, once the event `after` has passed."""
        with self._copying(after):
            blocks = self._indexes(pages, 0)
            for layer, staged in zip(self._kv.layers, self._layers, strict=True):
                for block, (_, index) in enumerate(blocks):
                    staged[block].copy_(layer.index_select(0, index), non_blocking=True)

    def scatter(self, pages: Sequence[int], skipped: int, after: Any) -> None:
        """Copy from the buffer into `pages`, without the buffer's first `skipped` pages."""
        with self._copying(after):
            blocks = self._indexes(pages, skipped)
            for layer, staged in zip(self._kv.layers, self._layers, strict=True):
                for block, (first, index) in enumerate(blocks):
                    source = staged[block, first : first + len(index)]
                    layer.index_copy_(0, index, source.to(layer.device, non_blocking=True))

    def _indexes(self, pages: Sequence[int], skipped: int) -> list[tuple[int, torch.Tensor]]:
        """Split `pages` by block, each with the position of its first page in the block."""
        index = torch.tensor(pages, dtype=torch.int64, device=self._kv.device)
        head = self._block_pages - skipped
        rest = range(head, len(pages), self._block_pages)
        return [(skipped, index[:head]), *((0, index[at : at + self._block_pages]) for at in rest)]

    @contextlib.contextmanager
    def _copying(self, after: Any) -> Iterator[None]:
        """Run copies on this buffer's stream, and wait for them."""
        with torch.inference_mode():
            if self._stream is None:
                yield
                return
            with torch.cuda.device(self._kv.device), torch.cuda.stream(self._stream):
                if after is not None:
                    self._stream.wait_event(after)
                try:
                    yield
                finally:
                    self._stream.synchronize()
