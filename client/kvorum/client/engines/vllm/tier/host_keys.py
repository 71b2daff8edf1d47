"""Translates between a request's rows and their keys in vLLM's host cache."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Protocol

from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.tier.rows import Row, RowStore


class PrimaryTier(Protocol):
    """vLLM's host cache. A `context` is its `ReqContext` of a request.

    Attributes:
        slots: the number of rows.
        hash_tokens: the tokens that each of a request's block hashes adds.
    """

    slots: int
    hash_tokens: int

    def key(self, block_hash: bytes, group: int, /) -> bytes:
        """Return the key of the row that ends with this hash."""

    def group_of(self, key: bytes, /) -> int:
        """Return the KV cache group of a key."""

    def has(self, key: bytes, request_id: str) -> bool:
        """Return whether it has or is receiving a row."""

    def available(self) -> int:
        """Return the number of rows that are free or can be evicted."""

    def hold(self, keys: Collection[bytes], context: Any) -> None:
        """Keep readable rows until `release`."""

    def release(self, keys: Collection[bytes], context: Any) -> None:
        """Undo one `hold`."""


class HostKeys:
    """A key is vLLM's hash at the row's end, and its group."""

    def __init__(self, primary: PrimaryTier, rows: RowStore) -> None:
        self.primary = primary
        self._rows = rows

    def row(self, request: Request, key: bytes, context: Any) -> Row | None:
        """Return None for a partial row, and for a key from before the request's origin changed."""
        group, end = self.primary.group_of(key), context.get_offload_key_position(key)
        count, rest = divmod(end or 0, self._rows.groups[group].tokens)
        if not count or rest or key != self._key(request, group, end):
            return None
        return Row(group, count - 1)

    def is_cached(self, request: Request, group: int, end: int) -> bool:
        """Return whether the host cache has or is receiving the row that ends at `end`."""
        key = self._key(request, group, end)
        return key is not None and self.primary.has(key, request.request_id)

    def cached_end(self, request: Request, start: int, end_max: int) -> int:
        """Return up to which token the host cache can continue a request from `start`."""
        return self._rows.reach(
            start, end_max, lambda row: self.is_cached(request, row.group, self._rows.end_of(row))
        )

    def _key(self, request: Request, group: int, end: int) -> bytes | None:
        index = end // self.primary.hash_tokens - 1
        if index >= len(request.block_hashes):
            return None
        return self.primary.key(request.block_hashes[index], group)
