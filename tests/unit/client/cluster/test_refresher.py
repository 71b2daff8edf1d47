"""The keeper: no defect is hidden, no older map counts, and a slot that moved is looked for."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict, replace

import numpy as np
import pytest

from kvorum.client import AsyncClient, ClientSettings, MissReason
from kvorum.client.cluster.discovery import Finder
from kvorum.client.cluster.metadata import View
from kvorum.client.cluster.refresher import is_elsewhere
from kvorum.client.results import StoredBlock, StoreOutcome
from kvorum.core import limits
from kvorum.core.errors import InternalError, NotOwnerError
from kvorum.core.keys import SALT_BYTES
from kvorum.v1 import cluster_pb2
from tests.integration.support.values import OPAQUE, draw_tokens
from tests.unit.client.samples import build, build_map


async def test_a_defect_is_raised_where_that_is_allowed_and_logged_in_any_case(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def broken(finder: Finder, known: View | None) -> View:  # noqa: ARG001  # as `find`
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(Finder, "find", broken)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=OPAQUE) as client:
        assert not await client.lookup(draw_tokens(16, 1))
        with pytest.raises(InternalError, match="background"):  # at once, so within the test's time
            await client.connect(3_000.0)
        assert "ZeroDivisionError: a defect" in caplog.text


@pytest.mark.parametrize("strong", [True, False])
def test_what_the_strong_tier_does_not_find_because_its_slot_moved_is_looked_for(
    strong: bool,  # a parameter
) -> None:
    view = replace(view_at(1), strong=strong)
    assert is_elsewhere(view, MissReason.STALE_EPOCH) == strong
    assert is_elsewhere(view, MissReason.NODE_DOWN, [NotOwnerError("moved")])
    assert not is_elsewhere(view, MissReason.NEVER_STORED)
    assert not is_elsewhere(view, None, [NotOwnerError("another replica had it")])


class Found:
    """What asking the cluster comes to: always the first map."""

    def __init__(self) -> None:
        self.times = 0

    async def __call__(self, _known: View | None) -> View:
        self.times += 1
        return view_at(1)


def view_at(epoch: int) -> View:
    fingerprint = build()
    return View(
        map=replace(build_map(), epoch=epoch),
        map_digest=bytes(32),
        zone=None,
        namespace="n",
        fingerprint=fingerprint,
        fingerprint_digest=fingerprint.digest(),
        salt=bytes(SALT_BYTES),
        replicas=2,
    )


def answer(epoch: int) -> cluster_pb2.GetTopologyResponse:
    """Return a map as a node tells of it."""
    cluster_map = build_map()
    return cluster_pb2.GetTopologyResponse(
        cluster=cluster_map.cluster,
        epoch=epoch,
        map_digest=bytes(32),
        members=[cluster_pb2.Member(**asdict(member)) for member in cluster_map.members],
        slots=[cluster_pb2.SlotRun(count=limits.SLOTS, shard=1)],
    )


async def test_a_node_that_lags_does_not_bring_an_older_map_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: epochs only grow, whoever is asked. Method: one node tells, the others know nothing."""
    found = Found()
    monkeypatch.setattr(Finder, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        keeper = client.operations._keeper
        await keeper.connect(10.0)
        for epoch, known in ((3, 3), (2, 3), (4, 4)):
            await keeper._hear(answer(epoch))
            assert (await keeper.refreshed(10.0)).map.epoch == known
        assert found.times >= 4


async def test_keys_of_prompts_are_known_on_whatever_else_is_heard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Finder, "find", Found())
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        keeper = client.operations._keeper
        await keeper.connect(10.0)
        assert keeper.view is not None
        known = keeper.view.chain(np.arange(1024, dtype=np.uint32))
        keeper._heat((1, 2))
        await keeper._hear(answer(4))
        view = await keeper.refreshed(10.0)
        assert view.map.epoch == 4
        assert view.chain(np.arange(1024, dtype=np.uint32)) is known


async def test_a_block_of_a_slot_that_moved_makes_it_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: the miss is told in another thread, as synchronous clients do."""
    found = Found()
    monkeypatch.setattr(Finder, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        keeper = client.operations._keeper
        await keeper.connect(10.0)
        times = found.times
        await asyncio.to_thread(keeper.missed, MissReason.NEVER_STORED)
        await asyncio.sleep(0)
        assert not keeper._wanted.is_set()
        await asyncio.to_thread(keeper.missed, MissReason.STALE_EPOCH)
        async with asyncio.timeout(10.0):
            while found.times == times:
                await asyncio.sleep(0.01)


async def test_a_call_follows_its_slot_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: what one shard refuses is asked of the next, by a fresh map each time."""
    monkeypatch.setattr(Finder, "find", Found())
    hasty = ClientSettings(backoff_min_s=0.01, backoff_max_s=0.02)
    async with AsyncClient(
        "127.0.0.1:9", namespace="n", fingerprint=build(), settings=hasty
    ) as client:
        keeper = client.operations._keeper
        view, tries = await keeper.connect(10.0), 0

        async def attempt(_: View) -> str:
            nonlocal tries
            tries += 1
            if tries != 3:
                raise NotOwnerError("another shard owns the slot")
            return "done"

        end = time.monotonic() + 30.0
        assert await keeper.placed(view, end, attempt) == "done"
        assert tries == 3
        tries = 10
        with pytest.raises(NotOwnerError):
            await keeper.placed(view, end, attempt)
        assert tries < 20
        with pytest.raises(NotOwnerError):
            await keeper.placed(view, time.monotonic(), attempt)


async def test_a_map_that_was_told_is_not_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: a write that waited for a switch does not wait for the next refresh as well."""
    found = Found()
    monkeypatch.setattr(Finder, "find", found)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=build()) as client:
        keeper = client.operations._keeper

        async def attempt(view: View) -> int:
            if view.map.epoch == 1:
                await keeper._hear(answer(2))
                raise NotOwnerError("another shard owns the slot")
            return found.times

        assert await keeper.placed(await keeper.connect(10.0), time.monotonic() + 30, attempt) == 1


async def test_a_strong_store_outlasts_an_owner_that_hears_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refusals = [NotOwnerError("another shard owns the slot")] * 3

    async def find(*_: object) -> View:
        return replace(view_at(1), strong=True)

    async def put(*_: object) -> list[StoredBlock]:
        if refusals:
            return [StoredBlock(0, StoreOutcome.REFUSED, refusals.pop())]
        return [StoredBlock(0, StoreOutcome.STORED, None)]

    monkeypatch.setattr(Finder, "find", find)
    async with AsyncClient("127.0.0.1:9", namespace="n", fingerprint=OPAQUE) as client:
        monkeypatch.setattr(client.operations, "_put", put)
        assert await client.store(draw_tokens(OPAQUE.block_tokens, 1), [b"block"])
