"""Former import path of `kvorum.node.tiers.remote.redis_cluster`."""

from kvorum.node.tiers.remote.redis_cluster import RedisBackend

__all__ = ["RedisBackend"]
