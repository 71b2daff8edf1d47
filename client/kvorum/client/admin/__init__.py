"""The administrative API. The imports keep the paths of earlier releases working."""

# ruff: noqa: F401
from kvorum.client.admin.api import AsyncAdmin, Invalidation, NamespaceInfo
from kvorum.client.admin.shards import MoveBatch, Moves, PlannedMove, ShardInfo, Shards
