"""Where the bytes of a stored block are in vLLM's pages.

A block is [layer, page, the page's elements], with the elements in the order of their tensor's
axes. vLLM may lay those axes out in another order, so a page consists of evenly spaced *runs* of
contiguous bytes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from kvorum.client.engines.shared.floats import FloatFormat
from kvorum.core.errors import InvalidArgumentError


class PageShape(NamedTuple):
    """The addresses of one layer's pages. Strides are in bytes.

    Attributes:
        page_stride: from one page to the next.
        run_bytes: the size of a run.
        sizes: the axes that index the runs of a page, outermost first.
        strides: those of the same axes.
    """

    page_stride: int
    run_bytes: int
    sizes: tuple[int, ...]
    strides: tuple[int, ...]

    @property
    def page_bytes(self) -> int:
        """The size of a page."""
        return self.run_bytes * math.prod(self.sizes)

    def run_offsets(self) -> npt.NDArray[np.int64]:
        """Return the start of each run of page 0, in the order of a block."""
        offsets = np.zeros(1, np.int64)
        for size, stride in zip(self.sizes, self.strides, strict=True):
            offsets = np.add.outer(offsets, np.arange(size) * stride).ravel()
        return offsets


class Layer(NamedTuple):
    """One layer's KV.

    Attributes:
        address: of its page 0.
        offset: the bytes that the earlier layers have in one page.
        numbers: the type of its elements, if a save must check that they are finite.
    """

    address: int
    shape: PageShape
    offset: int
    numbers: FloatFormat | None


class PageLayout:
    """The KV tensors of one worker, which it keeps alive.

    Args:
        tensors: torch's, one for each layer. Layers that share their KV count once.
        pages: the number of pages.
        numbers: `Layer.numbers`, by the layer's address.

    Attributes:
        page_bytes: the size of one page, over all layers.

    Raises:
        InvalidArgumentError: a tensor has an unknown shape or device.
    """

    def __init__(
        self,
        tensors: Iterable[Any],
        pages: int,
        numbers: Mapping[int, FloatFormat | None] | None = None,
    ) -> None:
        distinct = {tensor.data_ptr(): tensor for tensor in tensors}
        self.tensors = list(distinct.values())
        self.pages = pages
        self.layers: list[Layer] = []
        self.page_bytes = 0
        for address, tensor in distinct.items():
            shape = _page_shape(tensor, pages)
            self.layers.append(Layer(address, shape, self.page_bytes, (numbers or {}).get(address)))
            self.page_bytes += shape.page_bytes


def _page_shape(tensor: Any, pages: int) -> PageShape:
    if tensor.device.type not in ("cpu", "cuda") or tensor.shape[0] % pages:
        raise InvalidArgumentError(
            f"Kvorum does not support KV tensors of shape {list(tensor.shape)} on {tensor.device}",
            field="kv_caches",
            limit=f"a multiple of {pages} blocks on the first axis, on a CPU or CUDA device",
        )
    kernel_blocks = tensor.shape[0] // pages  # a backend may split a page into several
    strides = [stride * tensor.itemsize for stride in tensor.stride()]
    sizes = [kernel_blocks, *tensor.shape[1:], tensor.itemsize]
    *outer, (run_bytes, _) = _merge_axes(sizes, [*strides, 1])
    return PageShape(
        page_stride=kernel_blocks * strides[0],
        run_bytes=run_bytes,
        sizes=tuple(size for size, _ in outer),
        strides=tuple(stride for _, stride in outer),
    )


def _merge_axes(sizes: Sequence[int], strides: Sequence[int]) -> list[tuple[int, int]]:
    """Return the fewest axes, as (size, stride), that have the same addresses in the same order."""
    merged = [(sizes[-1], strides[-1])]
    for size, stride in zip(reversed(sizes[:-1]), reversed(strides[:-1]), strict=True):
        inner_size, inner_stride = merged[0]
        if stride == inner_size * inner_stride:
            merged[0] = size * inner_size, inner_stride
        elif size > 1:
            merged.insert(0, (size, stride))
    return merged
