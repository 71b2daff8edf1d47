"""Describes LMCache's memory objects as values of a `KeyedStore`."""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache

from lmcache.v1.memory_management import MemoryObj

from kvorum.client.engines.connector.keyed import Value


def value_of(key: bytes, memory: MemoryObj) -> Value:
    """Return an object's own bytes, with its shapes and dtypes as the layout."""
    meta = memory.metadata
    shapes, dtypes = meta.shapes or (meta.shape,), meta.dtypes or (meta.dtype,)
    return Value(key, (memoryview(memory.byte_array).cast("B"),), _layout(*shapes, *dtypes))


@lru_cache(maxsize=64)
def _layout(*shapes_and_dtypes: Hashable) -> str:
    return " ".join(str(list(one) if isinstance(one, tuple) else one) for one in shapes_and_dtypes)
