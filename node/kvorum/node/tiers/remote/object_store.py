"""Remote backend for S3, Google Cloud Storage, Azure, a local directory or memory.

Credentials come from the environment or the machine identity; see the `obstore` documentation.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Final

import obstore
from obstore.exceptions import BaseError, NotFoundError
from obstore.store import from_url

from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.node.tiers.remote.store import ENVELOPE_BYTES_MAX
from kvorum.node.tiers.settings import RemoteSettings

_LIST_CHUNK: Final = 1_000


class ObjectBackend:
    """Stores values as objects under a bucket URL; the library's own retries are disabled.

    Raises:
        InvalidArgumentError: the URL is invalid.
    """

    def __init__(self, url: str, settings: RemoteSettings) -> None:
        timeout = timedelta(seconds=settings.call_s_max)
        options: dict[str, object] = {}
        if url.partition(":")[0] not in ("file", "memory"):
            options = {
                "client_options": {
                    "timeout": timeout,
                    "connect_timeout": timeout,
                    # With explicit options, obstore ignores this environment variable.
                    "allow_http": os.environ.get("AWS_ALLOW_HTTP", "").lower() == "true",
                },
                "retry_config": {"max_retries": 0, "retry_timeout": timeout},
            }
        elif url.startswith("file:"):
            options = {"mkdir": True}
        try:
            self._store = from_url(url, **options)  # type: ignore[call-overload]
        except (BaseError, ValueError, TypeError) as error:
            raise InvalidArgumentError(
                f"cannot open the object store: {type(error).__name__}", field="cold_store"
            ) from None  # the original message repeats the URL

    async def put(self, path: str, data: bytes, ttl_ms: int = 0) -> None:
        """See `Backend`. Objects expire only through the bucket's lifecycle rules."""
        del ttl_ms
        # A cancelled multipart upload is not aborted, and its parts would be billed indefinitely.
        await obstore.put_async(self._store, path, data, use_multipart=False)

    async def get(self, path: str) -> bytes | None:
        """See `Backend`."""
        try:
            found = await obstore.get_async(self._store, path)
        except (NotFoundError, FileNotFoundError):
            return None
        if found.meta["size"] > 2 * ENVELOPE_BYTES_MAX:
            raise TooLargeError(
                f"stored object is too large: {found.meta['size']} bytes", field="cold_store"
            )
        return bytes(await found.bytes_async())

    async def delete(self, path: str) -> None:
        """See `Backend`."""
        try:
            await obstore.delete_async(self._store, path)
        except (NotFoundError, FileNotFoundError):
            return

    async def paths(self, directory: str) -> AsyncIterator[str]:
        """See `Backend`."""
        async for chunk in obstore.list(self._store, directory, chunk_size=_LIST_CHUNK):
            for found in chunk:
                yield found["path"]

    async def close(self) -> None:
        """See `Backend`; the library has nothing to close."""
