"""Opens a remote store by URL."""

from __future__ import annotations

from kvorum.core.errors import InvalidArgumentError, install_hint
from kvorum.node.tiers.remote.base import ColdStore, Lifetime
from kvorum.node.tiers.settings import RemoteSettings

_OBJECTS = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "file", "memory")
_REDIS = ("redis", "rediss")


def open_store(
    url: str, settings: RemoteSettings, lifetime_ms: Lifetime | None = None
) -> ColdStore:
    """Return the store for a URL without connecting. Redis expires values after `lifetime_ms`.

    Raises:
        InvalidArgumentError: the scheme is unknown or its library is not installed.
    """
    # Imported lazily: the backends load protobuf and a large client library.
    scheme = url.partition(":")[0]
    try:
        if scheme in _OBJECTS:
            from kvorum.node.tiers.remote.object_store import ObjectBackend  # noqa: PLC0415
            from kvorum.node.tiers.remote.store import RemoteStore  # noqa: PLC0415

            return RemoteStore(ObjectBackend(url, settings), settings, lifetime_ms)
        if scheme in _REDIS:
            from kvorum.node.tiers.remote.redis_cluster import RedisBackend  # noqa: PLC0415
            from kvorum.node.tiers.remote.store import RemoteStore  # noqa: PLC0415

            return RemoteStore(RedisBackend(url, settings), settings, lifetime_ms)
    except ImportError as error:
        extra = "redis" if scheme in _REDIS else "object-store"
        raise InvalidArgumentError(
            f"{error.name} is not installed",
            field="cold_store",
            hint=install_hint(extra),
        ) from error
    raise InvalidArgumentError(
        "unsupported remote store URL scheme",
        field="cold_store",
        limit=", ".join(f"{known}://" for known in (*_OBJECTS, *_REDIS)),
    )
