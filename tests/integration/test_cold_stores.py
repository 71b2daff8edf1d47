"""The contract of every cold store, tested against real servers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import obstore
import pytest

from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.tiers.remote.base import ColdName, ColdStore, ColdValue
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.store import path_of
from kvorum.node.tiers.settings import RemoteSettings, SegmentSettings
from kvorum.tools.local.ports import free_ports
from tests.integration.cold_servers import redis_cluster, s3_bucket
from tests.unit.node.tiers.blocks import MIB, SPACE, block
from tests.unit.node.tiers.local_store import LocalStore

KINDS = [
    "segments",
    "memory",
    "file",
    *(pytest.param(kind, marks=[pytest.mark.slow, pytest.mark.smoke]) for kind in ("s3", "redis")),
]


@pytest.fixture(params=KINDS)
async def store(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ColdStore]:
    settings = RemoteSettings(call_s_max=10.0)
    if request.param == "segments":
        local = LocalStore(SegmentSettings(directory=tmp_path, bytes_max=64 * MIB))
        await local.start()
        yield local
        await local.close()
        return
    if request.param == "s3":
        with s3_bucket(monkeypatch) as url:
            opened = open_store(url, settings)
            yield opened
            await opened.close()
    elif request.param == "redis":
        with redis_cluster(tmp_path) as url:
            opened = open_store(url, settings)
            yield opened
            await opened.close()
    else:
        opened = open_store({"memory": "memory:///", "file": f"file://{tmp_path}"}[request.param],
                            settings)  # fmt: skip
        yield opened
        await opened.close()


def value(number: int, size: int = 70_000, **fields: object) -> ColdValue:
    return ColdValue(*block(number, ((size, size), (size,)), **fields))


async def get(store: ColdStore, *names: ColdName) -> list[tuple[object, object] | None]:
    found = await store.get(names, 10.0)
    assert [one for one in found if isinstance(one, KvorumError)] == []
    return [(one.block, list(one.parts)) if isinstance(one, ColdValue) else None for one in found]


async def test_store_satisfies_the_cold_store_contract(store: ColdStore) -> None:
    values = [value(number) for number in range(20)]
    assert await store.put(values, 20.0) == [None] * 20
    names = [one.name for one in values]
    expected = [(one.block, list(one.parts)) for one in values]
    absent = ColdName(SPACE, b"\5" * 64)
    assert await get(store, *names, absent) == [*expected, None]

    later = value(3, 500, key=values[3].block.key, group=77)
    assert await store.put([later], 10.0) == [None]
    assert await get(store, names[3]) == [(later.block, list(later.parts))]

    other = NamespaceId("default", "ns2")
    assert await store.put([value(50, namespace=other)], 10.0) == [None]
    assert {name async for name in store.names(SPACE)} == set(names)
    assert [name.namespace async for name in store.names(other)] == [other]

    assert await store.delete([*names[:5], absent], 10.0) == [None] * 6
    assert await get(store, *names) == [None] * 5 + expected[5:]
    assert {name async for name in store.names(SPACE)} == set(names[5:])


@pytest.mark.parametrize("scheme", ["s3", "redis"])
async def test_a_store_that_is_down_returns_a_retryable_error(
    scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "someone")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "something")
    url = {"s3": "s3://cold", "redis": f"redis://:hidden@127.0.0.1:{port}"}[scheme]
    store = open_store(url, RemoteSettings(call_s_max=1.0, breaker_failures=2))
    for _ in range(4):
        [answer] = await store.get([value(1).name], 1.0)
        assert isinstance(answer, KvorumError)
        assert answer.retryable
        assert "hidden" not in str(answer)
    await store.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_redis_expires_values_and_keeps_its_seed_name(tmp_path: Path) -> None:
    with redis_cluster(tmp_path) as url:
        named = url.replace("127.0.0.1", "127.1")  # redis-py itself resolves "localhost"
        store = open_store(named, RemoteSettings(), lambda _: 90_000)
        assert await store.put([value(1)], 10.0) == [None]
        client = store._backend._redis
        assert 0 < await client.pttl(f"kvorum/{path_of(value(1).name)}") <= 90_000
        assert named.removeprefix("redis://") in client.nodes_manager.startup_nodes
        await store.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_a_large_object_is_not_a_multipart_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_bucket(monkeypatch) as url:
        backend = open_store(url, RemoteSettings(call_s_max=30.0))._backend
        await backend.put("large", bytes(11 << 20))
        found = await obstore.head_async(backend._store, "large")
        assert "-" not in found["e_tag"]  # that of a multipart upload ends in the number of parts
