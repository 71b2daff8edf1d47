"""Pulls through a transport plug-in, from a real bulk server, and their fallback to its socket."""

import importlib
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.bulk.requests import pull
from kvorum.node.data import peer_reader
from kvorum.offload.transports import GROUP, Region
from kvorum.placement.credentials import HOST
from kvorum.wire.frames.pulls import pack_location
from tests.integration.offload import test_transports
from tests.integration.offload.test_transports import fail, flip, truncate
from tests.integration.support.plugins import install
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB
from tests.unit.node.data.test_puller import linked


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    source = Path(test_transports.__file__).with_name("plugin")
    install({GROUP: {"tiny": "tiny_transport:TinyTransport"}}, tmp_path, monkeypatch, source)
    return importlib.import_module("tiny_transport")


async def socket_blocks(link, count=3, size=MIB):
    """Pull new blocks, compare them, and return how many of them the socket has carried."""
    before = link.served_bytes()
    blocks = [await link.store(size) for _ in range(count)]
    await link.receive(await link.encode())
    assert all(link.copy_of(one) == data for one, data in blocks)
    return (link.served_bytes() - before) // size


def is_linked(link):
    return link.driver.peers._peers[link.rig.role.name].pool.remote.link is not None


@asynccontextmanager
async def connected():
    async with linked(principal=HOST, one_sided_transport="tiny") as link:
        await socket_blocks(link, 1)
        await eventually_async(lambda: is_linked(link), "the transport connects")
        yield link


@pytest.mark.usefixtures("tiny")
async def test_the_transport_carries_the_blocks_and_their_leases_are_released():
    async with connected() as link:
        assert await socket_blocks(link, 5, 5 * MIB) == 0
        await eventually_async(lambda: link.source.open_grants == 0, "the end of all leases")
        assert link.rig.server.status()["lease_expiries"] == 0


@pytest.mark.usefixtures("tiny")
async def test_a_block_that_is_deleted_before_the_pull_is_skipped():
    async with connected() as link:
        (deleted, _), (kept, data) = [await link.store(MIB) for _ in range(2)]
        frames, before = await link.encode(), link.served_bytes()
        link.delete(deleted)
        await link.receive(frames)
        assert (link.copy_of(deleted), link.copy_of(kept)) == (None, data)
        assert link.served_bytes() - before < MIB


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("fault", [fail, flip, truncate])
async def test_a_faulty_transport_is_replaced_by_the_socket_for_a_while(tiny, monkeypatch, fault):
    reads = []

    def after_read(region, data):
        reads.append(region)
        is_second_block = region is Region.ARENA and reads.count(region) == 2
        return fault(data) if is_second_block else data

    async with connected() as link:
        monkeypatch.setattr(tiny, "after_read", after_read)
        assert await socket_blocks(link) == 2
        seen = len(reads)
        assert await socket_blocks(link) == 3
        assert len(reads) == seen
        link.peer.pause_pulls.assert_not_called()

        link.driver.peers._peers[link.rig.role.name].reconnect_at -= peer_reader.RECONNECT_S
        monkeypatch.setattr(tiny, "after_read", lambda _, data: data)
        await socket_blocks(link, 1)
        await eventually_async(lambda: is_linked(link), "the transport connects again")
        assert await socket_blocks(link) == 0


@pytest.mark.slow
async def test_a_hung_read_is_abandoned(tiny, monkeypatch):
    resume = threading.Event()
    async with connected() as link:
        monkeypatch.setattr(tiny, "after_read", lambda _, data: resume.wait(60) and data)
        try:
            assert await socket_blocks(link) == 3
        finally:
            resume.set()


async def test_bytes_that_were_read_without_a_valid_lease_are_pulled_again(tiny, monkeypatch):
    def end_lease(region, data):
        return flip(data) if region is Region.LEASE_BOARD else data

    async with connected() as link:
        monkeypatch.setattr(tiny, "after_read", end_lease)
        assert await socket_blocks(link) == 3
        assert is_linked(link)


@pytest.mark.usefixtures("tiny")
async def test_a_sender_that_returns_no_locations_sends_the_payload():
    """Releases up to 0.5.0 do so too, because they ignore the flag."""
    async with connected() as link:
        link.rig.server._context.one_sided = False
        assert await socket_blocks(link) == 3


@pytest.mark.usefixtures("tiny")
async def test_a_sender_without_room_for_leases_sends_the_payload(monkeypatch):
    async with connected() as link:
        monkeypatch.setattr(type(link.rig.server._context.board), "acquire", lambda _: None)
        assert await socket_blocks(link) == 3


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("run", [(0, MIB // 2), (1 << 40, MIB)], ids=["short", "outside"])
async def test_an_invalid_location_stores_nothing(monkeypatch, run):
    async with connected() as link:
        monkeypatch.setattr(pull, "pack_location", lambda x: pack_location(x._replace(runs=[run])))
        one, _ = await link.store(MIB)
        with pytest.raises(UnavailableError, match="invalid location"):
            await link.receive(await link.encode())
        assert link.copy_of(one) is None
