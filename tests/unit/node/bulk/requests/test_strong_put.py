"""Strong-tier stores are forwarded to the control process, with their staging area."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvorum.core.errors import OverloadedError, TooLargeError
from kvorum.node.bulk.requests import strong_put
from kvorum.node.bulk.requests.strong_put import StrongPutForwarder
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.ipc.client import StagingMappings
from kvorum.node.ipc.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.writes import PutResult, pack_put
from tests.unit.node.bulk.requests.test_staging import committed, staged
from tests.unit.node.bulk.rig import Client, Rig, item, running
from tests.unit.node.fake_node import OPAQUE, SPACE

STORED = PutResult(1, None, 2, 9, ("a", "b"), 3)
DATA = bytes(range(256)) * 20


class Control:
    """The control process's end."""

    def __init__(self) -> None:
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.areas = StagingMappings()
        self.areas.open(near)
        self.forwarded: asyncio.Queue[ForwardedPut | int] = asyncio.Queue()
        self.forwarder = StrongPutForwarder(far, self.forwarded.put_nowait)
        self.far = far

    async def store(self) -> ForwardedPut:
        """Return the next store."""
        forwarded = await self.forwarded.get()
        assert isinstance(forwarded, ForwardedPut)
        return forwarded


@asynccontextmanager
async def strong(**settings: Any) -> AsyncIterator[tuple[Rig, Control, Client]]:
    control = Control()
    async with running(forwarder=control.forwarder, **settings) as rig:
        space = NamespaceId(SPACE.tenant, "strong")
        rig.fake_node.driver.apply(
            ApplyNamespace(NamespaceRecord(space, OPAQUE, Policy(2, tier=2), 1))
        )
        client = await rig.client("unix", opened=False)
        await rig.call(client.open, name="strong")
        yield rig, control, client
    control.areas.close()
    control.far.close()


async def test_forwarded_put_gives_the_control_process_a_read_only_staging_area() -> None:
    async with strong() as (rig, control, client):
        area = await rig.call(staged, client, 2 * len(DATA))
        area[len(DATA) :] = DATA
        shown = set()
        for _ in range(2):  # the area is shared only once
            committing = asyncio.ensure_future(
                rig.call(committed, client, item(DATA, offset=len(DATA)))
            )
            forwarded = await control.store()
            (one,) = forwarded.items
            found = control.areas.find(forwarded.area)
            assert bytes(found[one.offset : one.offset + one.size]) == DATA
            with pytest.raises(TypeError):
                found[0] = 1
            assert (forwarded.namespace.name, forwarded.fingerprint_digest) == (
                "strong",
                OPAQUE.digest(),
            )
            control.forwarder.complete(ForwardedPutResult(forwarded.number, (STORED,)))
            assert await committing == [STORED]
            shown.add(forwarded.area)
        client.close()
        assert {await control.forwarded.get()} == shown


async def test_forwarded_put_continues_after_its_client_disconnects() -> None:
    async with strong() as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        client.send(Opcode.COMMIT, pack_put([item(DATA)], "rig"), count=1)
        forwarded = await control.store()
        found = control.areas.find(forwarded.area)
        client.close()
        assert await control.forwarded.get() == forwarded.area
        control.areas.forget(forwarded.area)
        assert len(found) == len(DATA)  # a reader keeps the mapping alive
        control.forwarder.complete(ForwardedPutResult(forwarded.number, (STORED,)))


async def test_forwarded_puts_in_flight_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strong_put, "FORWARDED_MAX", 1)
    async with strong() as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        body = pack_put([item(DATA)], "rig")
        client.send(Opcode.COMMIT, body, count=1)
        forwarded = await control.store()
        with pytest.raises(OverloadedError):
            await rig.call(client.round_trip, Opcode.COMMIT, body, count=1)
        control.forwarder.complete(ForwardedPutResult(forwarded.number, (STORED,)))
        assert (await rig.call(client.receive)).header.opcode == Opcode.COMMIT


async def test_forwarded_bytes_in_flight_are_bounded_by_the_staging_limit() -> None:
    """The control process copies the bytes, so repeated references to them count each time."""
    async with strong(staging_bytes_max=2 * len(DATA)) as (rig, control, client):
        await rig.call(staged, client, len(DATA))
        many = pack_put([item(DATA), item(DATA)], "rig")
        with pytest.raises(TooLargeError):
            await rig.call(client.round_trip, Opcode.COMMIT, many, count=2)
        body = pack_put([item(DATA)], "rig")
        for _ in range(2):
            client.send(Opcode.COMMIT, body, count=1)
        forwarded = [await control.store() for _ in range(2)]
        with pytest.raises(OverloadedError):
            await rig.call(client.round_trip, Opcode.COMMIT, body, count=1)
        for one in forwarded:
            control.forwarder.complete(ForwardedPutResult(one.number, (STORED,)))
            assert (await rig.call(client.receive)).header.opcode == Opcode.COMMIT
        committing = asyncio.ensure_future(rig.call(committed, client, item(DATA)))
        control.forwarder.complete(ForwardedPutResult((await control.store()).number, (STORED,)))
        assert await committing == [STORED]
