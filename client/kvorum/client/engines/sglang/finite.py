"""Finds NaN and infinity in SGLang's host pools. A backend never sees the device's KV."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Final

import numpy as np
import torch
from sglang.srt.mem_cache.pool_host import HostKVCache

from kvorum.client.engines.shared.floats import (
    FORMATS,
    Bits,
    FloatFormat,
    format_of,
    has_non_finite,
)

_ATTENTION_POOLS: Final = (
    "MHATokenToKVPoolHost",
    "MLATokenToKVPoolHost",
    "MHATokenToKOnlyPoolHost",
)


def checked_format(pool: HostKVCache, view: torch.Tensor) -> FloatFormat | None:
    """Return the format in which to search a tensor of a page; None if any bytes may be valid."""
    name, float_format = type(pool).__name__, format_of(view.dtype)
    if name in _ATTENTION_POOLS:
        if view.itemsize > 1:
            return float_format
        # FP8 is untyped here, and may have scales. E4M3's NaN is one in E5M2 too.
        return (float_format or FORMATS["e4m3"]).mixed()
    if name == "MambaPoolHost":
        states = (pool.temporal_buffer, *pool.conv_buffer)
        if view.untyped_storage().data_ptr() in [s.untyped_storage().data_ptr() for s in states]:
            return float_format
    return float_format and float_format.mixed()  # such as scores that are masked with -inf


class PageScanner:
    """Searches one tensor of each page of a pool, which is `first` in page 0."""

    def __init__(
        self, memory: memoryview, first: torch.Tensor, stride_bytes: int, float_format: FloatFormat
    ) -> None:
        self._memory = memory
        self._format = float_format
        self._offset = int(first.storage_offset()) * first.itemsize
        self._shape = tuple(first.shape)
        self._strides = (stride_bytes, *(step * first.itemsize for step in first.stride()))

    def finite_pages(self, starts: Sequence[int], page_slots: int) -> int:
        """Return how many leading pages are finite, given the first slot of each."""
        # Adjacent pages are searched together: each call competes with the scheduler for the GIL.
        for _, group in groupby(range(len(starts)), lambda at: starts[at] - at * page_slots):
            run = list(group)
            pages: Bits = np.ndarray(
                (len(run), *self._shape),
                self._format.bits_dtype,
                self._memory,
                self._offset + starts[run[0]] * self._strides[0] // page_slots,
                self._strides,
            )
            # A mixed format may need a copy of what is searched.
            if self._format.is_mixed or has_non_finite(pages, self._format):
                for at, page in zip(run, pages, strict=True):
                    if has_non_finite(page, self._format):
                        return at
        return len(starts)
