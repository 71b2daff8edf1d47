"""The public face of named values, with asyncio and without."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar

from kvorum.client.client import AsyncClient
from kvorum.client.cluster.metadata import View
from kvorum.client.history.recording import ValueRecording
from kvorum.client.ops.named import Naming, check_value_name, prepare_put
from kvorum.client.policy import Consistency, check_consistency
from kvorum.client.results import NamedChange, NamedEntry, NamedValue, NamedWrite
from kvorum.client.sync import Client

T = TypeVar("T")


class AsyncNamedValues:
    """The named values of a client's namespace.

    On the strong tier they are versioned and linearizable. On the eventual tier the latest write
    wins, a cache may forget them, and there are no conditions, times to live, lists and watches.

    Args:
        client: whose namespace, deadlines and connections are used.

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
        """Write a value, and return whether its condition held.

        Args:
            name: 1 to 512 bytes of UTF-8.
            value: 0 bytes to 64 MiB.
            if_absent: only if nothing is there.
            if_version: only if this version is there.
            ttl_s: seconds after which the value ends, some seconds late at most; 0 for never.

        Raises:
            InvalidArgumentError: an argument is malformed, or needs the strong tier.
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        call = prepare_put(name, value, if_absent=if_absent, if_version=if_version, ttl_s=ttl_s)
        naming, view, end, recording = await self._begin()
        with recording.putting(
            name, call.value, call.condition, call.if_version, mortal=call.ttl_ms > 0
        ) as written:
            return written(await self._placed(view, end, lambda view: naming.put(view, call, end)))

    async def get(
        self, name: str, *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> NamedValue | None:
        """Return a value; None if there is none.

        Raises:
            InvalidArgumentError: an argument is malformed, or needs the strong tier.
            KvorumError: nobody could say, and why.
        """
        check_value_name(name)
        fresh = check_consistency(consistency)
        naming, view, end, recording = await self._begin()
        begun_ns = recording.reading()
        found = await self._placed(view, end, lambda view: naming.get(view, name, fresh, end))
        is_telling = fresh is Consistency.LINEARIZABLE  # another one may be of any time
        return recording.read(name, found, begun_ns) if is_telling else found

    async def delete(self, name: str, *, if_version: int | None = None) -> NamedWrite:
        """Delete a value, if a condition holds; it is not applied if nothing is there.

        Raises:
            InvalidArgumentError: an argument is malformed, or needs the strong tier.
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        check_value_name(name)
        naming, view, end, recording = await self._begin()
        with recording.deleting(name, if_version or 0) as written:
            return written(
                await self._placed(
                    view, end, lambda view: naming.delete(view, name, if_version or 0, end)
                )
            )

    async def list(
        self, prefix: str = "", *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> list[NamedEntry]:
        """Return the values whose names begin with `prefix`, by name.

        Raises:
            KvorumError: a shard could not say, and why.
        """
        check_value_name(prefix, "prefix", least=0)
        fresh = check_consistency(consistency)
        naming, view, end, _ = await self._begin()
        return await naming.list(view, prefix, fresh, end)

    async def watch(self, prefix: str = "") -> AsyncIterator[NamedChange]:
        """Yield changes of the values whose names begin with `prefix`, from now on.

        Raises:
            KvorumError: the cluster refuses it.
        """
        check_value_name(prefix, "prefix", least=0)
        naming, view, _, _ = await self._begin()
        async for change in naming.watch(view, prefix):
            yield change

    async def _placed(self, view: View, end: float, attempt: Callable[[View], Awaitable[T]]) -> T:
        return await self._client.use().placed(view, end, attempt)

    async def _begin(self) -> tuple[Naming, View, float, ValueRecording]:
        operations = self._client.use()
        view, end = await operations.begin()
        return Naming(operations.caller), view, end, operations.recording.values(view)


class NamedValues:
    """The same without asyncio; see `AsyncNamedValues`, which also watches."""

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
        """Write a value, and return whether its condition held."""
        return self._client.run(
            self._values.put(name, value, if_absent=if_absent, if_version=if_version, ttl_s=ttl_s)
        )

    def get(
        self, name: str, *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> NamedValue | None:
        """Return a value; None if there is none."""
        return self._client.run(self._values.get(name, consistency=consistency))

    def delete(self, name: str, *, if_version: int | None = None) -> NamedWrite:
        """Delete a value, if a condition holds."""
        return self._client.run(self._values.delete(name, if_version=if_version))

    def list(
        self, prefix: str = "", *, consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> list[NamedEntry]:
        """Return the values whose names begin with `prefix`, by name."""
        return self._client.run(self._values.list(prefix, consistency=consistency))
