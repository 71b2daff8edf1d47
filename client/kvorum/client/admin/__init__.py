"""The administrative API."""

from kvorum.client.admin.api import AsyncAdmin, Invalidation, NamespaceInfo
from kvorum.client.admin.shards import MoveBatch, Moves, PlannedMove, ShardInfo, Shards

__all__ = [
    "AsyncAdmin", "Invalidation", "MoveBatch", "Moves", "NamespaceInfo", "PlannedMove", "ShardInfo",
    "Shards",
]  # fmt: skip
