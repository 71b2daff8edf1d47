"""Describes LMCache's memory objects as values of a `KeyedStore`, and stores the finite ones."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Sequence
from functools import lru_cache
from typing import Final

from lmcache.v1.memory_management import MemoryObj

from kvorum.client.engines.shared.floats import format_of, has_non_finite
from kvorum.client.engines.shared.keyed import KeyedStore, Value
from kvorum.client.engines.shared.settings import process_metrics

_LOG: Final = logging.getLogger(__name__)


def value_of(key: bytes, memory: MemoryObj) -> Value:
    """Return an object's own bytes, with its shapes and dtypes as the layout."""
    meta = memory.metadata
    shapes, dtypes = meta.shapes or (meta.shape,), meta.dtypes or (meta.dtype,)
    return Value(key, (memoryview(memory.byte_array).cast("B"),), _layout(*shapes, *dtypes))


def put_finite(
    store: KeyedStore, keys: Sequence[bytes], objects: Sequence[MemoryObj], *, is_mixed: bool
) -> list[bool]:
    """Store the objects before the first non-finite one; return whether each was accepted.

    With `is_mixed`, an object may have data of other types than it declares.
    """
    values = []
    for key, memory in zip(keys, objects, strict=True):
        if _has_non_finite(memory, is_mixed=is_mixed):
            break
        values.append(value_of(key, memory))
    if dropped := len(objects) - len(values):
        _LOG.warning("non-finite KV is not stored: chunks=%d", dropped)
        process_metrics().record_unverified(dropped * store.tokens_per_key)
    return store.put(values) + [False] * dropped


def _has_non_finite(memory: MemoryObj, *, is_mixed: bool) -> bool:
    meta, rest = memory.metadata, memoryview(memory.byte_array).cast("B")
    shapes, dtypes = meta.shapes or (meta.shape,), meta.dtypes or (meta.dtype,)
    for shape, dtype in zip(shapes, dtypes, strict=True):
        if dtype is None:  # serialized
            return False
        size, kind = shape.numel() * dtype.itemsize, format_of(dtype)
        if kind and (is_mixed or kind.size_bytes == 1):  # FP8 pages may have scales
            kind = kind.mixed()
        if kind and has_non_finite(rest[:size], kind):
            return True
        rest = rest[size:]
    return False


@lru_cache(maxsize=64)
def _layout(*shapes_and_dtypes: Hashable) -> str:
    return " ".join(str(list(one) if isinstance(one, tuple) else one) for one in shapes_and_dtypes)
