"""Values that change little, stored as a base and the latest difference from it.

A base is immutable and named by its digest, and workers keep recent ones in memory, so an update or
a read transfers only the difference.
"""

from __future__ import annotations

import hashlib
import threading
import time
from datetime import timedelta
from typing import Final

import msgspec

from kvorum.client.config.policy import Tier
from kvorum.client.prompts.records import decode_record, hashed_name, short_name
from kvorum.client.prompts.store import PromptStore
from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame
from kvorum.core.errors import ChecksumError, InvalidArgumentError, TooLargeError
from kvorum.core.validation import check_duration

QUOTA_BYTES: Final = 256 << 20
"""Size of all bases and differences on each node."""
VALUE_BYTES_MAX: Final = 32 << 20
"""Size of one value."""
CACHED_BYTES_MAX: Final = 64 << 20
"""Bases that a worker keeps in memory."""
_CACHED_MAX: Final = 4_096
_CACHED_S: Final = 60.0
"""A base is read again after this long, so that nodes do not evict it as unused."""
_DELTA_SHARE_MAX: Final = 0.25
_DTYPES: Final = {1: "uint8", 2: "float16", 4: "float32"}  # the codec uses only the element size


class _Head(msgspec.Struct, frozen=True):
    """The current state of a value.

    Attributes:
        previous: the former base, which is kept because a concurrent writer may still refer to it.
        expires_at: Unix time; 0 for never. An expired head still names the bases to delete.
        delta: the delta frame; empty if the value equals the base.
    """

    base: str
    previous: str
    size_bytes: int
    expires_at: float
    item_bytes: int = 1
    delta: bytes = b""


class DeltaValues:
    """Named byte strings on the eventual tier, where the last write wins. It is thread-safe."""

    def __init__(self, store: PromptStore) -> None:
        self._store = store
        self._table = store.table("deltas", Tier.EVENTUAL, quota_bytes=QUOTA_BYTES)
        self._lock = threading.RLock()
        self._bases: dict[str, tuple[float, bytes]] = {}
        self._cached_bytes = 0

    def put(
        self,
        name: str,
        value: bytes | bytearray | memoryview,
        *,
        ttl_s: float | timedelta | None = None,
    ) -> int:
        """Store bytes or an array's buffer; return the bytes sent, or 0 after a cluster failure.

        Raises:
            InvalidArgumentError: the value is not a buffer of at most 32 MiB.
        """
        key, ttl = (
            hashed_name(name, "name"),
            0.0 if ttl_s is None else check_duration(ttl_s, "ttl_s"),
        )
        data, item_bytes = _bytes_of(value)
        with self._store.best_effort():
            old, head, sent = self._head(key), None, 0
            expires_at = ttl and time.time() + ttl
            if old is not None and (base := self._base(old.base)) is not None:
                shape = _shape(len(data), item_bytes)
                delta = encode_frame(Codec.DELTA, _fit(data, shape), shape, base=_fit(base, shape))
                if len(delta) <= _DELTA_SHARE_MAX * len(data):
                    head = _Head(old.base, old.previous, len(data), expires_at, item_bytes, delta)
            if head is None:
                new = f"{key}/{short_name(hashlib.sha256(data).digest())}"
                head = _Head(new, new if old is None else old.base, len(data), expires_at)
                self._table.put(head.base, data)
                self._remember(head.base, data)
                sent = len(data)
            encoded = msgspec.msgpack.encode(head)
            self._table.put(key, encoded)
            if old is not None and old.previous not in {head.base, head.previous}:
                self._table.delete(old.previous)
            return sent + len(encoded)
        return 0

    def get(self, name: str) -> bytes | None:
        """Return a value, or None if it is missing, expired or evicted, or the cluster failed."""
        key = hashed_name(name, "name")
        with self._store.best_effort():
            head = self._head(key)
            if head is None or 0 < head.expires_at < time.time():
                return None
            if (base := self._base(head.base)) is None or not head.delta:
                return base
            if head.item_bytes not in _DTYPES or not 0 <= head.size_bytes <= VALUE_BYTES_MAX:
                raise ChecksumError("malformed delta value")
            shape = _shape(head.size_bytes, head.item_bytes)
            into = memoryview(bytearray(shape.raw_bytes))
            decode_frame(Codec.DELTA, memoryview(head.delta), into, shape, base=_fit(base, shape))
            return bytes(into[: head.size_bytes])
        return None

    def delete(self, name: str) -> bool:
        """Delete a value and return whether it existed; raises `KvorumError`."""
        key = hashed_name(name, "name")
        if (head := self._head(key)) is not None:
            for base in (head.base, head.previous):
                self._table.delete(base)
                self._forget(base)
        self._table.delete(key)
        return head is not None

    def _head(self, key: str) -> _Head | None:
        found = self._table.get(key)
        return None if found is None else decode_record(found.value, _Head)

    def _base(self, name: str) -> bytes | None:
        until, data = self._bases.get(name, (0.0, b""))
        if time.monotonic() < until:
            return data
        if (found := self._table.get(name)) is None:
            return None
        self._remember(name, found.value)
        return found.value

    def _remember(self, name: str, data: bytes) -> None:
        with self._lock:
            self._forget(name)
            self._bases[name] = time.monotonic() + _CACHED_S, data
            self._cached_bytes += len(data)
            while self._cached_bytes > CACHED_BYTES_MAX or len(self._bases) > _CACHED_MAX:
                self._forget(next(iter(self._bases)))

    def _forget(self, name: str) -> None:
        with self._lock:
            self._cached_bytes -= len(self._bases.pop(name, (0.0, b""))[1])


def _bytes_of(value: bytes | bytearray | memoryview) -> tuple[bytes, int]:
    """Return a buffer's bytes in C order, and the element size for the codec."""
    try:
        view = memoryview(value)
    except (TypeError, ValueError):
        view = None
    if view is None or view.format == "O":
        raise InvalidArgumentError(
            f"value has type {type(value).__name__}",
            field="value",
            limit="bytes or a numeric array",
        )
    if view.nbytes > VALUE_BYTES_MAX:
        raise TooLargeError(
            f"value has {view.nbytes} bytes", field="value", limit=f"{VALUE_BYTES_MAX} bytes"
        )
    return view.tobytes(), view.itemsize if view.itemsize in _DTYPES else 4


def _shape(size_bytes: int, item_bytes: int) -> FrameShape:
    """Return the smallest frame that holds a value."""
    return FrameShape(1, -(-size_bytes // (2 * item_bytes)), 1, _DTYPES[item_bytes])


def _fit(data: bytes, shape: FrameShape) -> memoryview:
    return memoryview(data[: shape.raw_bytes].ljust(shape.raw_bytes, b"\0"))
