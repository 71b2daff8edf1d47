"""The metadata refresher reports bugs, ignores older maps and follows migrated slots."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict, replace

import numpy as np
import pytest

from kvorum.client import AsyncClient, ClientSettings, MissReason
from kvorum.client.cluster.discovery import Bootstrap
from kvorum.client.cluster.refresher import TopologyWatcher, needs_refresh
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import StoredBlock, StoreOutcome
from kvorum.core import limits
from kvorum.core.errors import (
    InternalError,
    NamespaceNotFoundError,
    NotOwnerError,
    UnavailableError,
)
from kvorum.core.keys import SALT_BYTES
from kvorum.v1 import cluster_pb2
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE, draw_tokens
from tests.unit.client.samples import build, build_map


async def test_background_bug_is_logged_and_raised_by_connect_but_not_by_lookup(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def broken(finder: Bootstrap, known: ClusterMetadata | None) -> ClusterMetadata:  # noqa: ARG001  # as `find`
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(Bootstrap, "find", broken)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=OPAQUE) as client:
        assert not await client.lookup(draw_tokens(16, 1))
        with pytest.raises(InternalError, match="background"):  # long before the timeout
            await client.connect(3_000.0)
        assert "ZeroDivisionError: a defect" in caplog.text


@pytest.mark.parametrize("strong", [True, False])
def test_refresh_is_needed_after_not_owner_or_a_strong_stale_epoch_miss(
    strong: bool,  # a parameter
) -> None:
    meta = replace(view_at(1), strong=strong)
    assert needs_refresh(meta, MissReason.STALE_EPOCH) == strong
    assert needs_refresh(meta, MissReason.NODE_DOWN, [NotOwnerError("moved")])
    assert not needs_refresh(meta, MissReason.NEVER_STORED)
    assert not needs_refresh(meta, None, [NotOwnerError("another replica had it")])


class FakeFind:
    """A fake `Bootstrap.find` that counts its calls and always returns epoch 1."""

    def __init__(self) -> None:
        self.times = 0

    async def __call__(self, _known: ClusterMetadata | None) -> ClusterMetadata:
        self.times += 1
        return view_at(1)


async def test_one_node_that_lacks_the_namespace_does_not_make_a_delete_succeed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def not_found(*_: object, **__: object) -> int:
        raise NamespaceNotFoundError("namespace n not found")

    monkeypatch.setattr(Bootstrap, "find", FakeFind())
    monkeypatch.setattr("kvorum.client.ops.blocks.BlockOps.delete", not_found)
    settings = ClientSettings(call_deadline_s=0.1)
    async with AsyncClient(
        "127.0.0.1:9", namespace="n", fingerprint=build(), settings=settings
    ) as client:
        with pytest.raises(UnavailableError, match="may be behind"):
            await client.delete(draw_tokens(256, 1))


async def test_a_delete_looks_again_for_a_namespace_that_was_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    missing = [NamespaceNotFoundError("namespace n not found")]

    async def find(*_: object) -> ClusterMetadata:
        if missing:
            raise missing.pop()
        return view_at(1)

    async def delete(*_: object, **__: object) -> int:
        return 2

    monkeypatch.setattr(Bootstrap, "find", find)
    monkeypatch.setattr("kvorum.client.ops.blocks.BlockOps.delete", delete)
    settings = ClientSettings(backoff_min_s=60.0, backoff_max_s=60.0)
    async with AsyncClient(
        "127.0.0.1:9", namespace="n", fingerprint=build(), settings=settings
    ) as client:
        assert await client.delete(draw_tokens(256, 1)) == 2


def view_at(epoch: int) -> ClusterMetadata:
    fingerprint = build()
    return ClusterMetadata(
        map=replace(build_map(), epoch=epoch),
        map_digest=bytes(32),
        zone=None,
        namespace="n",
        fingerprint=fingerprint,
        fingerprint_digest=fingerprint.digest(),
        salt=bytes(SALT_BYTES),
        replicas=2,
    )


def topology_response(epoch: int) -> cluster_pb2.GetTopologyResponse:
    """Return a node's topology response for `epoch`."""
    cluster_map = build_map()
    return cluster_pb2.GetTopologyResponse(
        cluster=cluster_map.cluster,
        epoch=epoch,
        map_digest=bytes(32),
        members=[cluster_pb2.Member(**asdict(member)) for member in cluster_map.members],
        slots=[cluster_pb2.SlotRun(count=limits.SLOTS, shard=1)],
    )


async def test_lagging_node_does_not_roll_the_map_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: the epoch never decreases. Method: the watch sends new maps; refreshes get epoch 1."""
    found = FakeFind()
    monkeypatch.setattr(Bootstrap, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        refresher = client.operations._refresher
        await refresher.connect(10.0)
        for epoch, known in ((3, 3), (2, 3), (4, 4)):
            await refresher._on_topology(topology_response(epoch))
            assert (await refresher.refresh(10.0)).map.epoch == known
        assert found.times >= 4


async def test_key_cache_survives_topology_and_hot_slot_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Bootstrap, "find", FakeFind())
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        refresher = client.operations._refresher
        await refresher.connect(10.0)
        assert refresher.meta is not None
        known = refresher.meta.chain(np.arange(1024, dtype=np.uint32))
        refresher._on_hot_slots((1, 2), {})
        await refresher._on_topology(topology_response(4))
        meta = await refresher.refresh(10.0)
        assert meta.map.epoch == 4
        assert meta.chain(np.arange(1024, dtype=np.uint32)).keys[0] is known.keys[0]


async def test_stale_epoch_miss_triggers_a_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: the miss is reported from another thread, as in the synchronous client."""
    monkeypatch.setattr(TopologyWatcher, "run", lambda *_: asyncio.Event().wait())
    found = FakeFind()
    monkeypatch.setattr(Bootstrap, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        refresher = client.operations._refresher
        await refresher.connect(10.0)
        times = found.times
        await asyncio.to_thread(refresher.on_miss, MissReason.NEVER_STORED)
        await asyncio.sleep(0)
        assert not refresher._refresh_requested.is_set()
        await asyncio.to_thread(refresher.on_miss, MissReason.STALE_EPOCH)
        await eventually_async(lambda: found.times != times)


async def test_redirects_are_followed_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: after `NotOwnerError` the call is retried, each time with a refreshed map."""
    monkeypatch.setattr(Bootstrap, "find", FakeFind())
    short_backoff = ClientSettings(backoff_min_s=0.01, backoff_max_s=0.02)
    async with AsyncClient(
        "127.0.0.1:9", namespace="n", fingerprint=build(), settings=short_backoff
    ) as client:
        refresher = client.operations._refresher
        meta, tries = await refresher.connect(10.0), 0

        async def attempt(_: ClusterMetadata) -> str:
            nonlocal tries
            tries += 1
            if tries != 3:
                raise NotOwnerError("another shard owns the slot")
            return "done"

        end = time.monotonic() + 30.0
        assert await refresher.with_redirects(meta, end, attempt) == "done"
        assert tries == 3
        tries = 10
        with pytest.raises(NotOwnerError):
            await refresher.with_redirects(meta, end, attempt)
        assert tries < 20
        with pytest.raises(NotOwnerError):
            await refresher.with_redirects(meta, time.monotonic(), attempt)


async def test_redirect_uses_a_watched_map_without_a_refresh(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: a write that waited for a switch does not wait for the next refresh as well."""
    found = FakeFind()
    monkeypatch.setattr(Bootstrap, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        refresher = client.operations._refresher

        async def attempt(meta: ClusterMetadata) -> int:
            if meta.map.epoch == 1:
                await refresher._on_topology(topology_response(2))
                raise NotOwnerError("another shard owns the slot")
            return found.times

        assert (
            await refresher.with_redirects(
                await refresher.connect(10.0), time.monotonic() + 30, attempt
            )
            == 1
        )


async def test_strong_store_retries_until_the_new_owner_has_the_map(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refusals = [NotOwnerError("another shard owns the slot")] * 3

    async def find(*_: object) -> ClusterMetadata:
        return replace(view_at(1), strong=True)

    async def put(*_: object) -> list[StoredBlock]:
        if refusals:
            return [StoredBlock(0, StoreOutcome.REFUSED, refusals.pop())]
        return [StoredBlock(0, StoreOutcome.STORED, None)]

    monkeypatch.setattr(Bootstrap, "find", find)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=OPAQUE) as client:
        monkeypatch.setattr(client.operations, "_put", put)
        assert await client.store(draw_tokens(OPAQUE.block_tokens, 1), [b"block"])
