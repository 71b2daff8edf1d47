"""Translates between a request's rows and their keys in vLLM's host cache."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from vllm.v1.kv_offload.base import (
    LookupResult,
    ReqContext,
    get_offload_group_idx,
    make_offload_key,
)

from kvorum.client.engines.vllm.tier.rows import Row, RowStore


class HostKeys:
    """A key is vLLM's hash at the row's end, and its group."""

    def __init__(self, primary_tier: Any, rows: RowStore, hash_tokens: int) -> None:
        self._primary = primary_tier
        self._rows = rows
        self._hash_tokens = hash_tokens

    def row(self, request: Any, key: bytes, context: Any) -> Row | None:
        """Return None for a partial row, and for a key from before the request's origin changed."""
        group, end = get_offload_group_idx(key), context.get_offload_key_position(key)
        count, rest = divmod(end or 0, self._rows.groups[group].tokens)
        if not count or rest or key != self._key(request, group, end):
            return None
        return Row(group, count - 1)

    def is_cached(self, request: Any, group: int, end: int) -> bool:
        """Return whether the host cache has or is receiving the row that ends at `end`."""
        key, context = self._key(request, group, end), ReqContext(request.request_id)
        return key is not None and self._primary.lookup(key, context) is not LookupResult.MISS

    def cached_end(self, request: Any, start: int, end_max: int) -> int:
        """Return up to which token the host cache can continue a request from `start`."""
        return self._rows.reach(
            start, end_max, lambda row: self.is_cached(request, row.group, self._rows.end_of(row))
        )

    def hold(self, keys: Collection[bytes], context: Any) -> None:
        """Keep readable rows in the host cache until `release`."""
        self._primary.prepare_read(keys, context)

    def release(self, keys: Collection[bytes], context: Any) -> None:
        """Undo one `hold`."""
        self._primary.complete_read(keys, context)

    def _key(self, request: Any, group: int, end: int) -> bytes | None:
        index = end // self._hash_tokens - 1
        if index >= len(request.block_hashes):
            return None
        key: bytes = make_offload_key(request.block_hashes[index], group)
        return key
