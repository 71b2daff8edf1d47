"""Stores over the socket: verification, rejection and trailing checksums."""

from __future__ import annotations

import asyncio
import random
import socket
from functools import partial

import pytest

from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    DrainingError,
    InvalidArgumentError,
    NotOwnerError,
    OverloadedError,
    TooLargeError,
)
from kvorum.node.bulk.settings import BulkSettings
from kvorum.wire.frames.header import TRAILER, Opcode
from kvorum.wire.frames.writes import OVERWRITE, PutItem, pack_put, parse_results, store_bytes_of
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, refused, running, wanted

DATA = random.Random(11).randbytes(2 * MIB)


async def feed(rig, client, one, payload, pieces, flags=0):
    """Send a PUT in pieces of random size, each once the node has read the previous one."""
    body, rest = pack_put([one], "rig"), memoryview(payload)
    client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.send(Opcode.PUT, body, count=1, payload_bytes=len(payload), flags=flags)
    while rest:
        rest = rest[client.socket.send(rest[: pieces()]) :]
        for _ in range(3):
            await asyncio.sleep(0)
    reply = await rig.call(client.receive)
    return parse_results(reply.header, reply.body)


@pytest.mark.parametrize("flaw", [None, 0, 9_999, 10_000, 59_999])
async def test_pieces_of_any_size_are_verified(flaw: int | None) -> None:
    """Goal: 40 random splits of frames of 4,000 to 30,000 bytes, with one corrupt byte or none."""
    async with running() as rig:
        client = await rig.client()
        pieces = partial(random.Random(5).choice, (1, 7, 1_000, 1 << 20))
        sizes = (10_000, 4_000, 16_000, 30_000)
        for at in range(0, 40 * 1_000, 1_000):
            data = DATA[at : at + 60_000]
            sent = bytearray(data)
            if flaw is not None:
                sent[flaw] ^= 1
            results = await feed(rig, client, item(data, *sizes), sent, pieces)
            assert refused(results) == [None if flaw is None else ChecksumError]
        status = rig.server.status()
        assert (status["granted_bytes"], status["crc_failures"]) == (0, 40 * (flaw is not None))
        assert status["items_stored"] == 40 * (flaw is None)


async def test_refused_payload_is_drained_and_keeps_the_connection() -> None:
    async with running(granted_bytes_max=3 * MIB) as rig:
        client = await rig.client()
        one = item(DATA)
        rig.role.draining = True
        assert refused(await rig.call(client.put, one, payload=DATA)) == [DrainingError]
        rig.role.draining = False
        rig.role.shards[one.slot] = 3
        assert refused(await rig.call(client.put, one, payload=DATA)) == [NotOwnerError]
        rig.role.shards[one.slot] = 0
        context = rig.server._context
        assert context is not None
        context.granted.held += 2 * MIB
        assert refused(await rig.call(client.put, one, payload=DATA)) == [OverloadedError]
        context.granted.held -= 2 * MIB
        assert refused(await rig.call(client.put, one, payload=DATA)) == [None]
        again = await rig.call(client.put, one, payload=DATA)
        assert (refused(again), again[0].outcome) == ([None], 2)
        ((_, data),) = await rig.call(client.get, wanted(one))
        assert data == DATA


async def test_cancelled_put_releases_its_memory_before_its_payload_has_arrived():
    async with running() as rig:
        client = await rig.client()
        body = pack_put([item(DATA)], "rig")
        number = client.send(Opcode.PUT, body, DATA[:100], count=1, payload_bytes=len(DATA))
        await eventually_async(lambda: rig.server.status()["granted_bytes"] == len(DATA))
        (connection,) = rig.server._connections
        connection._cancel(number)
        assert rig.server.status()["granted_bytes"] == rig.fake_node.open_grants == 0
        await rig.call(client.socket.sendall, DATA[100:])
        with pytest.raises(DeadlineError):
            await rig.call(client.receive)
        assert refused(await rig.call(client.put, item(DATA), payload=DATA)) == [None]


def blank(one: PutItem) -> PutItem:
    return one._replace(frame_crc32c=bytes(len(one.frame_crc32c)))


@pytest.mark.parametrize(("flaw", "frame"), [(None, 0), (0, 0), (59, 1), (60, 0), (67, 1)])
async def test_trailer_is_verified_however_it_is_split(flaw: int | None, frame: int) -> None:
    """Goal: a flipped bit in the 60 bytes or the two trailing checksums names its frame."""
    async with running() as rig:
        client, pieces = await rig.client(), partial(random.Random(6).randint, 1, 30)
        for _ in range(60):
            one = item(DATA[:60], 20, 40)
            sent = bytearray(DATA[:60] + one.frame_crc32c)
            if flaw is not None:
                sent[flaw] ^= 1
            (result,) = await feed(rig, client, blank(one), sent, pieces, TRAILER)
            assert refused([result]) == [None if flaw is None else ChecksumError]
            assert flaw is None or f"frame {frame} of 2" in str(result.error)
        assert rig.server.status()["granted_bytes"] == rig.fake_node.open_grants == 0


@pytest.mark.parametrize("sizes", [(MIB,), (1_000, MIB - 1_000)])
async def test_a_block_with_a_trailer_is_the_same_as_one_without(sizes: tuple[int, ...]) -> None:
    """Goal: new and overwritten blocks get their real checksums and their real part group."""
    async with running() as rig:
        client, key = await rig.client(), DATA[:64]
        for data in (DATA[:MIB], DATA[MIB:]):
            one = item(data, *sizes, key=key)
            put = partial(rig.call, client.put, condition=OVERWRITE)
            (first,) = await put(blank(one), payload=data + one.frame_crc32c, flags=TRAILER)
            ((part, found),) = await rig.call(client.get, wanted(one))
            assert (found, part.frame_crc32c) == (data, one.frame_crc32c)
            (again,) = await put(one, payload=data)
            assert (first.outcome, again.outcome, again.group) == (1, 2, first.group)


async def test_trailer_requires_one_window_and_is_drained_for_duplicates() -> None:
    async with running() as rig:
        client = await rig.client()
        put = partial(rig.call, client.put, flags=TRAILER)
        large = [item(b"a")._replace(frame_sizes=(17 * MIB,)) for _ in range(2)]
        for items in ([item(b"a") for _ in range(65)], large):
            with pytest.raises(TooLargeError, match="TRAILER"):
                await put(*items, payload=bytes(8))
        one = item(DATA)
        with pytest.raises(InvalidArgumentError, match="payload"):
            await put(one, payload=DATA)
        for outcome in (1, 2, 2):
            (result,) = await put(blank(one), payload=DATA + one.frame_crc32c)
            assert result.outcome == outcome


async def test_each_item_of_a_window_is_verified_against_its_part_of_the_trailer() -> None:
    """Goal: a present, a corrupt and a foreign item do not shift the checksums of the others."""
    async with running(64 * MIB) as rig:
        client = await rig.client()
        data = [DATA[at : at + MIB + at] for at in range(6)]
        items = [item(one, *[7] * at, len(one) - 7 * at) for at, one in enumerate(data)]
        await rig.call(client.put, items[0], payload=data[0])
        rig.role.shards[items[5].slot] = 3
        sent = bytearray(b"".join([*data, *[one.frame_crc32c for one in items]]))
        sent[3 * MIB - 1] ^= 1
        results = await rig.call(client.put, *map(blank, items), payload=sent, flags=TRAILER)
        assert refused(results) == [None, None, ChecksumError, None, None, NotOwnerError]
        for at in (0, 1, 3, 4):
            ((part, found),) = await rig.call(client.get, wanted(items[at]))
            assert (found, part.frame_crc32c) == (data[at], items[at].frame_crc32c)


async def test_a_response_says_how_much_of_the_grant_limit_a_store_may_take() -> None:
    async with running(64 * MIB) as rig:
        client, granted = await rig.client(), rig.server._context.granted
        for held, expected in ((0, 7 * MIB), (12 * MIB, 3 * MIB), (20 * MIB, 0)):
            granted.held += held
            body = pack_put([item(b"a")], "rig")
            reply = await rig.call(client.round_trip, Opcode.PUT, body, b"a", count=1)
            granted.held -= held
            assert store_bytes_of(reply.body) == expected


def test_the_grant_limit_grows_with_a_large_arena() -> None:
    limits = [BulkSettings().grant_limit(gib << 30) / 2**30 for gib in (1, 8, 64, 256, 1_024)]
    assert limits == [0.5, 1, 1, 4, 8]


async def test_a_large_block_does_not_evict_its_parent_although_that_is_the_oldest() -> None:
    async with running() as rig:
        client, data = await rig.client(), DATA[:MIB]
        parent, *_ = blocks = [item(data) for _ in range(16)]
        for one in blocks:
            await rig.call(client.put, one, payload=data)
        child = item(data * 6, parent=parent.key, index=1, slot=parent.slot)
        assert refused(await rig.call(client.put, child, payload=data * 6)) == [None]
        found = await rig.call(client.lookup, parent.key, child.key)
        assert found.present == 2
