"""Batched PUTs: a refused item does not affect the others and leaks nothing."""

from __future__ import annotations

import random

import pytest

from kvorum.core.errors import (
    ChecksumError,
    DrainingError,
    FingerprintError,
    InvalidArgumentError,
    NotOwnerError,
    OverloadedError,
    TooLargeError,
)
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.session import ViewLease, pack_open, pack_release
from kvorum.wire.frames.writes import IF_ABSENT, OVERWRITE, pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, refused, running, wanted
from tests.unit.node.fake_node import OPAQUE, SPACE

DATA = random.Random(6).randbytes(4 * MIB)


def cut(count: int, size: int) -> list[bytes]:
    return [DATA[i * size : (i + 1) * size] for i in range(count)]


async def test_corrupt_item_is_refused_without_affecting_the_others() -> None:
    """Goal: of 100 items over two windows, two are corrupt; 98 are stored and read back."""
    async with running() as rig:
        client = await rig.client()
        pieces = cut(100, 10_000)
        items = [item(piece, 4_000, 6_000) for piece in pieces]
        sent = bytearray(b"".join(pieces))
        sent[3 * 10_000 + 5] ^= 1
        sent[99 * 10_000 + 9_999] ^= 1
        results = await rig.call(client.put, *items, payload=bytes(sent))
        assert [i for i, kind in enumerate(refused(results)) if kind is ChecksumError] == [3, 99]
        assert str(results[3].error).startswith("CRC-32C mismatch in frame 0 of 2")
        assert str(results[99].error).startswith("CRC-32C mismatch in frame 1 of 2")
        got = await rig.call(client.get, *map(wanted, items))
        assert [data for _, data in got] == [
            b"" if i in (3, 99) else piece for i, piece in enumerate(pieces)
        ]
        assert rig.server.status()["crc_failures"] == 2
        assert rig.fake_node.driver.engine.status().counters["corrupt_writes"] == 2


async def test_items_refused_for_different_reasons_do_not_affect_the_others() -> None:
    async with running(part_bytes_max=20_000) as rig:
        client = await rig.client()
        pieces = [*cut(4, 10_000), DATA[:20_001], DATA[:1_000]]
        items = [item(piece) for piece in pieces]
        rig.role.shards[items[1].slot] = 5
        items[2] = items[2]._replace(slot=(items[2].slot + 1) % 16_384)
        rig.role.shards[items[2].slot] = 0
        results = await rig.call(client.put, *items, payload=b"".join(pieces))
        assert refused(results) == [
            None,
            NotOwnerError,
            InvalidArgumentError,
            None,
            TooLargeError,
            None,
        ]
        got = await rig.call(client.get, *[wanted(items[i]) for i in (0, 3, 5)])
        assert [data for _, data in got] == [pieces[0], pieces[3], pieces[5]]


async def test_a_draining_node_refuses_every_item_and_still_reads() -> None:
    async with running() as rig:
        client = await rig.client()
        one, two = item(DATA[:100]), item(DATA[:100])
        await rig.call(client.put, one, payload=DATA[:100])
        rig.role.draining = True
        results = await rig.call(client.put, two, payload=DATA[:100])
        assert refused(results) == [DrainingError]
        assert (await rig.call(client.get, wanted(one)))[0][1] == DATA[:100]


async def test_another_fingerprint_is_refused() -> None:
    async with running() as rig:
        client = await rig.client()
        digest = bytes(reversed(OPAQUE.digest()))
        body = pack_open(digest, SPACE.name)
        client.handle = (await rig.call(client.round_trip, Opcode.OPEN, body)).header.handle
        results = await rig.call(client.put, item(DATA[:100]), payload=DATA[:100])
        assert refused(results) == [FingerprintError]


async def test_put_over_the_grant_limit_is_refused_per_item() -> None:
    """Method: a view holds most of what may be granted."""
    async with running(granted_bytes_max=MIB) as rig:
        client = await rig.client("unix")
        one, two = item(DATA[: 3 * MIB // 4]), item(DATA[: MIB // 2])
        await rig.call(client.put, one, payload=DATA[: 3 * MIB // 4])
        shown = await rig.call(client.view, wanted(one))
        results = await rig.call(client.put, two, payload=DATA[: MIB // 2])
        assert refused(results) == [OverloadedError]
        lease = ViewLease(shown.slot, shown.generation)
        client.send(Opcode.RELEASE, pack_release([lease]), count=1)
        results = await rig.call(client.put, two, payload=DATA[: MIB // 2])
        assert refused(results) == [None]


async def test_identical_block_is_not_written_again() -> None:
    async with running() as rig:
        client = await rig.client()
        one = item(DATA[:100])
        (first,) = await rig.call(client.put, one, payload=DATA[:100])
        (second,) = await rig.call(client.put, one, payload=DATA[:100])
        assert (first.outcome, second.outcome) == (1, 2)
        other = item(DATA[100:200], key=one.key)
        (third,) = await rig.call(client.put, other, payload=DATA[100:200], condition=OVERWRITE)
        assert third.outcome == 1
        assert third.group != first.group
        assert (await rig.call(client.get, wanted(one)))[0][1] == DATA[100:200]


async def test_payload_length_mismatch_is_refused_and_keeps_the_connection() -> None:
    async with running() as rig:
        client = await rig.client()
        for sent in (DATA[:99], DATA[:101]):
            with pytest.raises(InvalidArgumentError) as caught:
                await rig.call(client.put, item(DATA[:100]), payload=sent)
            assert caught.value.field == "header.payload_bytes"
        reply = await rig.call(client.round_trip, Opcode.PING, b"alive")
        assert reply.body == b"alive"


async def test_the_rest_of_a_corrupt_item_does_not_overwrite_another_block() -> None:
    """Method: pause a PUT after its corrupt first frame; store on another connection."""
    async with running() as rig:
        slow, other = await rig.client(), await rig.client()
        first, second, third = cut(3, 10_000)
        items = [item(first, 4_000, 6_000), item(second)]
        payload = bytes([first[0] ^ 1]) + first[1:] + second
        before = rig.server.status()["bytes_in"]
        body = pack_put(items, "rig", IF_ABSENT)
        slow.send(Opcode.PUT, body, payload[:4_000], count=len(items), payload_bytes=len(payload))
        await eventually_async(
            lambda: rig.server.status()["bytes_in"] >= before + len(body) + 4_000
        )
        victim = item(third)
        assert refused(await rig.call(other.put, victim, payload=third)) == [None]
        slow.socket.sendall(payload[4_000:])
        await rig.call(slow.receive)
        assert (await rig.call(other.get, wanted(victim)))[0][1] == third
