"""Stores of the strong tier go to the control process, with the memory that they lie in."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvorum.core.errors import OverloadedError, TooLargeError
from kvorum.node.bulk import strong_put
from kvorum.node.bulk.strong_put import StrongPutForwarder
from kvorum.node.engine.events import ApplyNamespace, NamespaceId, NamespaceRecord, Policy
from kvorum.node.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.node.ipc.client import StagingMappings
from kvorum.v1 import bulk
from tests.unit.node.bulk.rig import Client, Rig, item, running
from tests.unit.node.bulk.test_staging import committed, staged
from tests.unit.node.stand import OPAQUE, SPACE

STORED = bulk.PutResult(1, None, 2, 9, ("a", "b"), 3)
DATA = bytes(range(256)) * 20


class Control:
    """The control process's end."""

    def __init__(self) -> None:
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.areas = StagingMappings()
        self.areas.open(near)
        self.told: asyncio.Queue[ForwardedPut | int] = asyncio.Queue()
        self.forwarder = StrongPutForwarder(far, self.told.put_nowait)
        self.far = far

    async def store(self) -> ForwardedPut:
        """Return the next store."""
        told = await self.told.get()
        assert isinstance(told, ForwardedPut)
        return told


@asynccontextmanager
async def strong(**settings: Any) -> AsyncIterator[tuple[Rig, Control, Client]]:
    control = Control()
    async with running(forwarder=control.forwarder, **settings) as rig:
        space = NamespaceId(SPACE.tenant, "strong")
        rig.stand.driver.tell(ApplyNamespace(NamespaceRecord(space, OPAQUE, Policy(2, tier=2), 1)))
        client = await rig.client("unix", opened=False)
        await rig.call(client.open, name="strong")
        yield rig, control, client
    control.areas.close()
    control.far.close()


async def test_a_store_is_carried_out_where_its_bytes_can_be_read() -> None:
    async with strong() as (rig, control, client):
        area = await rig.call(staged, client, 2 * len(DATA))
        area[len(DATA) :] = DATA
        shown = set()
        for _ in range(2):  # the memory is shown once
            asking = asyncio.ensure_future(
                rig.call(committed, client, item(DATA, offset=len(DATA)))
            )
            told = await control.store()
            (one,) = told.items
            found = control.areas.find(told.area)
            assert bytes(found[one.offset : one.offset + one.size]) == DATA
            with pytest.raises(TypeError):
                found[0] = 1
            assert (told.namespace.name, told.fingerprint_digest) == ("strong", OPAQUE.digest())
            control.forwarder.complete(ForwardedPutResult(told.number, (STORED,)))
            assert await asking == [STORED]
            shown.add(told.area)
        client.close()
        assert {await control.told.get()} == shown


async def test_a_store_goes_on_without_its_client() -> None:
    async with strong() as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        client.send(bulk.Opcode.COMMIT, bulk.pack_put([item(DATA)], "rig"), count=1)
        told = await control.store()
        found = control.areas.find(told.area)
        client.close()
        assert await control.told.get() == told.area
        control.areas.forget(told.area)
        assert len(found) == len(DATA)  # whoever reads keeps it
        control.forwarder.complete(ForwardedPutResult(told.number, (STORED,)))


async def test_stores_under_way_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strong_put, "FORWARDED_MAX", 1)
    async with strong() as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        body = bulk.pack_put([item(DATA)], "rig")
        client.send(bulk.Opcode.COMMIT, body, count=1)
        told = await control.store()
        with pytest.raises(OverloadedError):
            await rig.call(client.ask, bulk.Opcode.COMMIT, body, count=1)
        control.forwarder.complete(ForwardedPutResult(told.number, (STORED,)))
        assert (await rig.call(client.receive)).header.opcode == bulk.Opcode.COMMIT


async def test_no_more_bytes_are_under_way_than_may_be_staged() -> None:
    """The control process copies them: whoever names the same bytes again and again pays, too."""
    async with strong(staging_bytes_max=2 * len(DATA)) as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        many = bulk.pack_put([item(DATA), item(DATA)], "rig")
        with pytest.raises(TooLargeError):
            await rig.call(client.ask, bulk.Opcode.COMMIT, many, count=2)
        body = bulk.pack_put([item(DATA)], "rig")
        for _ in range(2):
            client.send(bulk.Opcode.COMMIT, body, count=1)
        told = [await control.store() for _ in range(2)]
        with pytest.raises(OverloadedError):
            await rig.call(client.ask, bulk.Opcode.COMMIT, body, count=1)
        for one in told:
            control.forwarder.complete(ForwardedPutResult(one.number, (STORED,)))
            assert (await rig.call(client.receive)).header.opcode == bulk.Opcode.COMMIT
        asking = asyncio.ensure_future(rig.call(committed, client, item(DATA)))
        control.forwarder.complete(ForwardedPutResult((await control.store()).number, (STORED,)))
        assert await asking == [STORED]
