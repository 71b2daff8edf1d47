"""Checks at the start that transfers move the right bytes of the engine's real pages.

A checksum proves that a block's bytes arrived, but not that they went to the right addresses. So
this compares both directions with torch's view of the pages, and then restores them.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import torch

from kvorum.client.engines.vllm.messages.transfers import SKIPPED_PAGE
from kvorum.client.engines.vllm.transfer.pages import Memory, Pages, PageTable
from kvorum.core.checksum import crc32c

_BLOCKS: Final = 2
_BLOCK_PAGES_MAX: Final = 2
_FINITE_BYTES: Final = (1, 0x3C)
"""No type has a NaN or an infinity whose bytes are all in this range."""
_INTEGERS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def find_fault(pages: Pages) -> str:
    """Return what is wrong with the transfers, or nothing. The engine must be idle."""
    layout = pages.layout
    count = _BLOCKS * min(_BLOCK_PAGES_MAX, layout.pages // _BLOCKS)
    # The last page has the largest offsets, which may exceed 32 bits.
    table = np.linspace(layout.pages - 1, 0, count).astype(np.int32).reshape(_BLOCKS, -1)
    with torch.inference_mode():
        views = _views(pages, table)
        originals = [view.clone() for view in views]
        try:
            return _check_load(pages, table, views) or _check_save(pages, table, views)
        except Exception as error:  # noqa: BLE001  # Triton's and CUDA's have no common base
            return f"{type(error).__name__}: {error}"
        finally:
            for view, original in zip(views, originals, strict=True):
                view.copy_(original)


def _check_load(pages: Pages, table: PageTable, views: list[torch.Tensor]) -> str:
    blocks = _random_blocks(pages, table)
    offsets = np.arange(_BLOCKS) * blocks.shape[1]
    checksums = pages.load(blocks.ravel(), offsets, table, pages.record_event())
    if not np.array_equal(_read(views), blocks.ravel()):
        return "a load has written other bytes than it got"
    if checksums.tolist() != [crc32c(block.data) for block in blocks]:
        return "a load has computed a wrong checksum"
    expected = blocks.ravel().copy()
    blocks[:] = 0
    pages.load(blocks.ravel(), offsets, np.full_like(table, SKIPPED_PAGE), pages.record_event())
    return "" if np.array_equal(_read(views), expected) else "a load has written a skipped page"


def _check_save(pages: Pages, table: PageTable, views: list[torch.Tensor]) -> str:
    """The pages have finite numbers from the load. One of the last block gets non-finite ones."""
    layers, non_finite_block = pages.layout.layers, None
    for at, layer in enumerate(layers):
        if layer.numbers is not None:
            non_finite_block = _BLOCKS - 1
            page = views[(non_finite_block * len(layers) + at) * table.shape[1]]
            bits = np.array([layer.numbers.non_finite_min], layer.numbers.bits_dtype)
            octets = torch.from_numpy(np.resize(bits.view(np.uint8), page.nbytes))
            page.copy_(octets.view(page.dtype).view(page.shape))
            break
    blocks = _random_blocks(pages, table)
    blocks[:] = 0
    gathered = pages.gather(table, blocks.ravel(), pages.record_event())
    if not np.array_equal(_read(views), blocks.ravel()):
        return "a save has read other bytes than the pages have"
    if gathered.checksums.tolist() != [crc32c(block.data) for block in blocks]:
        return "a save has computed a wrong checksum"
    return "" if gathered.non_finite_block == non_finite_block else "the check for NaN is wrong"


def _random_blocks(pages: Pages, table: PageTable) -> Memory:
    memory = pages.allocate(table.size * pages.layout.page_bytes)
    memory[:] = np.random.default_rng(0).integers(*_FINITE_BYTES, len(memory), np.uint8)
    return memory.reshape(_BLOCKS, -1)


def _views(pages: Pages, table: PageTable) -> list[torch.Tensor]:
    """Return each page of each layer as integers, in the order in which they are stored."""
    layers = [
        tensor.view(_INTEGERS[tensor.itemsize]).unflatten(0, (pages.layout.pages, -1))
        for tensor in pages.layout.tensors
    ]
    return [layer[page] for block in table.tolist() for layer in layers for page in block]


def _read(views: list[torch.Tensor]) -> Memory:
    octets = [view.contiguous().flatten().view(torch.uint8) for view in views]
    memory: Memory = torch.cat(octets).cpu().numpy()
    return memory
