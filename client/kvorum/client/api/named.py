"""Public API for named values: small mutable entries in a client's namespace."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator

from kvorum.client.api.client import AsyncClient
from kvorum.client.api.sync import Client
from kvorum.client.config.policy import Consistency, check_consistency
from kvorum.client.ops.named import NamedValueOps, check_value_name, prepare_put
from kvorum.client.ops.recording import NamedValueRecorder
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import NamedChange, NamedEntry, NamedValue, NamedWrite
from kvorum.core.validation import check_range


class AsyncNamedValues:
    """The named values of a client's namespace, on asyncio.

    On the strong tier they are versioned and linearizable. On the eventual tier the last write
    wins, values may be evicted, and conditions, TTLs, `list` and `watch` are unavailable.

    Args:
        client: provides the namespace, deadlines and connections.

    Example:
        >>> values = AsyncNamedValues(client)  # doctest: +SKIP
        >>> done = await values.put("head", b"7f3a", if_absent=True)  # doctest: +SKIP
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def put(
        self,
        name: str,
        value: bytes | bytearray | memoryview,
        *,
        if_absent: bool = False,
        if_version: int | None = None,
        ttl_s: float = 0.0,
    ) -> NamedWrite:
        """Write a value and return whether its condition held.

        Args:
            name: 1 to 512 bytes of UTF-8.
            value: 0 bytes to 64 MiB.
            if_absent: write only if the name does not exist.
            if_version: write only if the current version equals this.
            ttl_s: seconds until the value expires, possibly a few seconds late; 0 for never.

        Raises:
            InvalidArgumentError: an argument is malformed or requires the strong tier.
            OutcomeUnknownError: the write may have taken effect, or may still do so.
            KvorumError: it had no effect.
        """
        call = prepare_put(name, value, if_absent=if_absent, if_version=if_version, ttl_s=ttl_s)
        ops, meta, deadline, recording = await self._begin(is_write=True)
        with recording.record_put(
            name, call.value, call.condition, call.if_version, expires=call.ttl_ms > 0
        ) as written:
            return written(
                await self._client.use().with_redirects(
                    meta, deadline, lambda meta: ops.put(meta, call, deadline), is_write=True
                )
            )

    async def get(
        self, name: str, *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> NamedValue | None:
        """Return a value, or None if it does not exist.

        Raises:
            InvalidArgumentError: an argument is malformed or requires the strong tier.
            KvorumError: no replica could serve the read.
        """
        check_value_name(name)
        level = check_consistency(consistency)
        is_recorded = level is Consistency.LINEARIZABLE  # replica reads may be arbitrarily stale
        with self._client.use().unless_deleted():
            ops, meta, deadline, recording = await self._begin()
            started_ns = recording.now_ns()
            found = await self._client.use().with_redirects(
                meta, deadline, lambda meta: ops.get(meta, name, level, deadline)
            )
            return recording.read(name, found, started_ns) if is_recorded else found
        return None

    async def delete(self, name: str, *, if_version: int | None = None) -> NamedWrite:
        """Delete a value, only at `if_version` if given. Not applied if it does not exist.

        Raises:
            InvalidArgumentError: an argument is malformed or requires the strong tier.
            OutcomeUnknownError: the deletion may have taken effect, or may still do so.
            KvorumError: it had no effect.
        """
        check_value_name(name)
        version = if_version or 0
        with self._client.use().unless_deleted():
            ops, meta, deadline, recording = await self._begin()
            with recording.record_delete(name, version) as written:
                return written(
                    await self._client.use().with_redirects(
                        meta, deadline, lambda meta: ops.delete(meta, name, version, deadline)
                    )
                )
        return NamedWrite(applied=False, version=0)

    async def list(
        self,
        prefix: str = "",
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        limit: int | None = None,
    ) -> list[NamedEntry]:
        """Return the entries whose names start with `prefix`, sorted by name; at most `limit`.

        Raises:
            KvorumError: a shard could not serve the request.
        """
        check_value_name(prefix, "prefix", size_min=0)
        level = check_consistency(consistency)
        count = sys.maxsize if limit is None else limit
        check_range(count, 1, sys.maxsize, "limit")
        with self._client.use().unless_deleted():
            ops, meta, deadline, _ = await self._begin()
            return await self._client.use().with_redirects(
                meta, deadline, lambda meta: ops.list(meta, prefix, level, deadline, count)
            )
        return []

    async def watch(self, prefix: str = "") -> AsyncIterator[NamedChange]:
        """Yield future changes to the values whose names start with `prefix`.

        Raises:
            KvorumError: the cluster rejected the watch.
        """
        check_value_name(prefix, "prefix", size_min=0)
        ops, meta, _, _ = await self._begin()
        operations = self._client.use()
        async for change in ops.watch(meta, prefix, lambda: operations.meta):
            yield change

    async def _begin(
        self, *, is_write: bool = False
    ) -> tuple[NamedValueOps, ClusterMetadata, float, NamedValueRecorder]:
        operations = self._client.use()
        meta, deadline = await operations.begin(is_write=is_write, confirms_absence=not is_write)
        return (
            NamedValueOps(operations.rpc, operations.hangs),
            meta,
            deadline,
            operations.recording.values(meta),
        )


class NamedValues:
    """Blocking version of `AsyncNamedValues`, without `watch`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._values = AsyncNamedValues(client.core)

    def put(
        self,
        name: str,
        value: bytes | bytearray | memoryview,
        *,
        if_absent: bool = False,
        if_version: int | None = None,
        ttl_s: float = 0.0,
    ) -> NamedWrite:
        """Write a value and return whether its condition held."""
        return self._client.run(
            self._values.put(name, value, if_absent=if_absent, if_version=if_version, ttl_s=ttl_s)
        )

    def get(
        self, name: str, *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> NamedValue | None:
        """Return a value, or None if it does not exist."""
        return self._client.run(self._values.get(name, consistency=consistency))

    def delete(self, name: str, *, if_version: int | None = None) -> NamedWrite:
        """Delete a value, only at `if_version` if given."""
        return self._client.run(self._values.delete(name, if_version=if_version))

    def list(
        self,
        prefix: str = "",
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        limit: int | None = None,
    ) -> list[NamedEntry]:
        """Return the entries whose names start with `prefix`, sorted by name; at most `limit`."""
        return self._client.run(self._values.list(prefix, consistency=consistency, limit=limit))
