"""A store behind a network: envelopes by name, deadlines, bounded retries and a breaker.

What a back end raises is answered by the kind of the failure alone. Its text may hold addresses,
names and credentials, so it is neither logged nor passed on.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol, TypeVar

from kvorum.core.circuit_breaker import CircuitBreaker
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.node.engine.events import NamespaceId
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.node.tiers.stores.base import ColdName, ColdValue
from kvorum.node.tiers.stores.envelopes import folder_of, path_of, seal, unseal

T = TypeVar("T")
U = TypeVar("U")


class Backend(Protocol):
    """Bytes by name, somewhere else. Calls may raise anything, and take long."""

    async def put(self, path: str, data: bytes) -> None:
        """Store a value; it replaces what had the name."""
        ...

    async def get(self, path: str) -> bytes | None:
        """Return a value; None if there is none of that name."""
        ...

    async def delete(self, path: str) -> None:
        """Delete a value, if there is one."""
        ...

    def paths(self, folder: str) -> AsyncIterator[str]:
        """Yield the names that begin with a folder and a slash."""
        ...

    async def close(self) -> None:
        """Let go of connections."""
        ...


class RemoteStore:
    """A `ColdStore` on top of a back end.

    Args:
        backend: where the bytes are.
        settings: bounds.

    Attributes:
        failures: calls that failed since the start, retries included.
        skipped: calls that were not made because the breaker was open.
    """

    def __init__(self, backend: Backend, settings: RemoteSettings) -> None:
        self.failures = 0
        self.skipped = 0
        self._backend = backend
        self._settings = settings
        self._breaker = CircuitBreaker(settings.breaker_failures, settings.breaker_s)
        self._calls = asyncio.Semaphore(settings.calls_max)

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def put_one(value: ColdValue) -> None:
            data = await asyncio.to_thread(seal, value)
            await self._call(lambda: self._backend.put(path_of(value.name), data))

        return await self._each(put_one, values, timeout_s)

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """See `ColdStore`."""

        async def get_one(name: ColdName) -> ColdValue | None:
            data = await self._call(lambda: self._backend.get(path_of(name)))
            return None if data is None else await asyncio.to_thread(unseal, name, data)

        return await self._each(get_one, names, timeout_s)

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def delete_one(name: ColdName) -> None:
            await self._call(lambda: self._backend.delete(path_of(name)))

        return await self._each(delete_one, names, timeout_s)

    async def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """See `ColdStore`. What does not have the form of a name is left out."""
        folder = folder_of(namespace)
        paths = self._backend.paths(folder)
        while True:
            path = await self._call(lambda: anext(paths, None), attempts_max=1)
            if path is None:
                return
            try:
                key = bytes.fromhex(path.removeprefix(f"{folder}/"))
            except ValueError:
                continue
            if path == path_of(ColdName(namespace, key)):
                yield ColdName(namespace, key)

    async def close(self) -> None:
        """See `ColdStore`."""
        await self._backend.close()

    async def _each(
        self, call: Callable[[T], Awaitable[U]], items: Sequence[T], timeout_s: float
    ) -> list[U | KvorumError]:
        """Run a call for each item, a few at a time, none beyond `timeout_s` from now."""
        began_s = time.monotonic()
        deadline_s = asyncio.get_running_loop().time() + timeout_s

        async def answer(item: T) -> U | KvorumError:
            try:
                async with asyncio.timeout_at(deadline_s), self._calls:
                    return await call(item)
            except TimeoutError:
                self._failed(began_s)
                return DeadlineError("the store did not answer in time", field="cold_store")
            except KvorumError as error:
                return error

        return await asyncio.gather(*map(answer, items))

    async def _call(self, call: Callable[[], Awaitable[U]], attempts_max: int = 0) -> U:
        """Make a call, and make it again if it fails, a bounded number of times.

        Raises:
            ColdStoreError: it failed as often, or the breaker is open.
        """
        attempts_max = attempts_max or self._settings.attempts_max
        wait_s = self._settings.backoff_s
        for attempt in range(1, attempts_max + 1):
            began_s = time.monotonic()
            if not self._breaker.admit(began_s):
                self.skipped += 1
                raise ColdStoreError("the store is left alone for a while", field="cold_store")
            try:
                result = await call()
            except (ChecksumError, asyncio.CancelledError):
                raise
            except Exception as error:  # noqa: BLE001  # a back end's errors have no common class
                self._failed(began_s)
                if attempt == attempts_max:
                    kind = type(error).__name__
                    raise ColdStoreError(f"the store failed: {kind}", field="cold_store") from None
            else:
                self._breaker.record_success()
                return result
            await asyncio.sleep(wait_s)
            wait_s *= 2
        raise ColdStoreError("the store was not asked", field="cold_store")

    def _failed(self, began_s: float) -> None:
        self.failures += 1
        self._breaker.record_failure(time.monotonic(), started_at=began_s)
