"""Remote backend for Redis Cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from redis.asyncio.cluster import RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.settings import RemoteSettings

_PREFIX: Final = "kvorum/"
_SCAN_COUNT: Final = 1_000


class RedisBackend:
    """Stores values as strings under the prefix `kvorum/`; `url` names any cluster node.

    Raises:
        InvalidArgumentError: the URL is invalid.
    """

    def __init__(self, url: str, settings: RemoteSettings) -> None:
        try:
            self._redis = RedisCluster.from_url(
                url,
                socket_timeout=settings.call_s_max,
                socket_connect_timeout=settings.call_s_max,
                max_connections=settings.calls_max,
                # Keep the URL's name: the IP addresses that would replace it may all change.
                dynamic_startup_nodes=False,
                retry=Retry(NoBackoff(), 1),  # only to follow a moved slot
            )
        except (RedisError, ValueError) as error:
            raise InvalidArgumentError(
                f"cannot open the Redis Cluster: {type(error).__name__}", field="cold_store"
            ) from None  # the original message repeats the URL

    async def _connected(self) -> RedisCluster:
        # Until it has the slot map, redis-py 7 sends commands to a random node, and handling the
        # MOVED replies leaks connections.
        return await self._redis.initialize()

    async def put(self, path: str, data: bytes, ttl_ms: int = 0) -> None:
        """See `Backend`."""
        redis = await self._connected()
        await redis.set(_PREFIX + path, data, px=ttl_ms or None)

    async def get(self, path: str) -> bytes | None:
        """See `Backend`."""
        redis = await self._connected()
        found = await redis.get(_PREFIX + path)
        return found.encode() if isinstance(found, str) else found

    async def delete(self, path: str) -> None:
        """See `Backend`."""
        redis = await self._connected()
        await redis.delete(_PREFIX + path)

    async def paths(self, directory: str) -> AsyncIterator[str]:
        """See `Backend`."""
        pattern = f"{_PREFIX}{directory}/*"  # names contain no glob characters
        async for found in self._redis.scan_iter(pattern, count=_SCAN_COUNT):
            yield found.decode().removeprefix(_PREFIX)

    async def close(self) -> None:
        """See `Backend`."""
        await self._redis.aclose()
