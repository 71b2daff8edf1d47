"""RemoteStore: retries, deadlines, and the circuit breaker for a backend that fails or hangs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from kvorum.core.errors import ChecksumError, DeadlineError
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.remote.store import RemoteStore
from kvorum.node.tiers.settings import RemoteSettings
from tests.unit.node.tiers.blocks import SPACE, block

SETTINGS = RemoteSettings(backoff_s=0.001, breaker_failures=4, breaker_s=60.0)


@dataclass(slots=True)
class FakeBackend:
    """An in-memory backend that fails a given number of times, or hangs."""

    values: dict[str, bytes] = field(default_factory=dict)
    failures: int = 0
    hangs: bool = False
    calls: int = 0

    async def _maybe_fail(self) -> None:
        self.calls += 1
        if self.hangs:
            await asyncio.sleep(60)
        if self.failures:
            self.failures -= 1
            raise ConnectionError("secret://user:password@host")

    async def put(self, path: str, data: bytes, ttl_ms: int = 0) -> None:
        del ttl_ms
        await self._maybe_fail()
        self.values[path] = data

    async def get(self, path: str) -> bytes | None:
        await self._maybe_fail()
        return self.values.get(path)

    async def delete(self, path: str) -> None:
        await self._maybe_fail()
        self.values.pop(path, None)

    async def paths(self, directory: str) -> AsyncIterator[str]:
        for path in list(self.values):
            if path.startswith(directory + "/"):
                yield path

    async def close(self) -> None:
        self.values.clear()


def value(number: int = 1) -> ColdValue:
    return ColdValue(*block(number))


async def test_failed_request_is_retried() -> None:
    backend = FakeBackend(failures=2)
    store = RemoteStore(backend, SETTINGS)
    assert await store.put([value()], 5.0) == [None]
    [found] = await store.get([value().name], 5.0)
    assert isinstance(found, ColdValue)
    assert found.block == value().block
    assert store.failures == 2


async def test_circuit_breaker_skips_a_failing_backend_and_errors_leak_no_secret() -> None:
    backend = FakeBackend(failures=1_000)
    store = RemoteStore(backend, SETTINGS)
    answers = [(await store.get([value().name], 5.0))[0] for _ in range(10)]
    assert all(isinstance(answer, ColdStoreError) for answer in answers)
    assert "secret" not in "".join(map(str, answers))
    assert backend.calls == 4
    assert store.skipped >= 8


async def test_hanging_backend_fails_at_the_deadline() -> None:
    store = RemoteStore(FakeBackend(hangs=True), SETTINGS)
    answers = await store.get([value(number).name for number in range(20)], 0.05)
    assert [type(answer) for answer in answers] == [DeadlineError] * 20


async def test_corrupt_object_is_a_checksum_error_and_not_a_backend_failure() -> None:
    backend = FakeBackend()
    store = RemoteStore(backend, SETTINGS)
    await store.put([value()], 5.0)
    [path] = backend.values
    backend.values[path] = backend.values[path][:-1] + b"\0"
    [found] = await store.get([value().name], 5.0)
    assert isinstance(found, ChecksumError)
    assert store.failures == 0


async def test_listing_skips_paths_that_are_not_block_names() -> None:
    backend = FakeBackend()
    store = RemoteStore(backend, SETTINGS)
    await store.put([value(1), value(2)], 5.0)
    backend.values["t-default/n-ns/not-a-key"] = b""
    backend.values["t-default/n-ns/AB"] = b""
    names = {name async for name in store.names(SPACE)}
    assert names == {value(1).name, value(2).name}
    assert all(isinstance(name, ColdName) for name in names)
