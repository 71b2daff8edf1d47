"""Slow, dead and greedy peers: each is bounded, and the memory that it held is released."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
import time

import pytest

from kvorum.core.errors import DeadlineError, InvalidArgumentError, OverloadedError
from kvorum.node.bulk.connections.deliveries import UNDELIVERED_BYTES_MAX
from kvorum.node.bulk.server import UNSENT_BYTES_MAX
from kvorum.wire.frames.header import DESCRIBE, LAST, Opcode
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.reads import pack_read
from kvorum.wire.frames.writes import PutItem, pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, Client, item, running, wanted
from tests.unit.wire.packing import pack_frame

DATA = random.Random(10).randbytes(4 * MIB)


def put_frame(*items: PutItem, payload: bytes, handle: int) -> bytes:
    body = pack_put(items, "rig")
    size = sum(one.size for one in items)
    head = pack_frame(Opcode.PUT, 9, body, handle=handle, count=len(items), payload_bytes=size)
    return head + payload


def abandon(client: Client) -> None:
    """End the connection with a reset, as a killed process may."""
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


@pytest.mark.parametrize("where", ["tcp", "unix"])
@pytest.mark.parametrize("share", [0.0, 0.0001, 0.1, 0.5, 0.999999])
async def test_writer_reset_at_any_byte_releases_all_memory(where: str, share: float) -> None:
    async with running() as rig:
        client = await rig.client(where)
        items = [item(DATA[i * 100_000 :][:100_000]) for i in range(40)]
        frame = put_frame(*items, payload=DATA[:4_000_000], handle=client.handle)
        await rig.call(client.socket.sendall, frame[: int(len(frame) * share)])
        await asyncio.sleep(0.02)
        abandon(client)
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        await rig.settled()


@pytest.mark.parametrize("where", ["tcp", "unix"])
@pytest.mark.parametrize("taken", [0, 10, 100, MIB])
async def test_reader_reset_at_any_byte_releases_all_memory(where: str, taken: int) -> None:
    async with running(memory=32 * MIB) as rig:
        client = await rig.client(where)
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        client.send(Opcode.GET, pack_read([wanted(one) for one in items] * 8), count=32)
        await rig.call(client._exactly, taken)
        abandon(client)
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        await rig.settled()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("where", ["tcp", "unix"])
async def test_stalled_reader_holds_bounded_memory_and_is_disconnected(where: str) -> None:
    """Goal: 100 unconsumed reads of 4 MiB hold a bounded part of the arena, then none."""
    async with running(memory=32 * MIB, stall_s=0.6) as rig:
        client = await rig.client(where)
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        body = pack_read([wanted(one) for one in items] * 4)
        for _ in range(25):
            await rig.call(client.send, Opcode.GET, body, count=16)
        held = []

        def is_cut_off() -> bool:
            held.append(rig.server.status()["granted_bytes"])
            return rig.server.status()["cut_off"] == 1

        await eventually_async(is_cut_off)
        assert 0 < max(held) <= UNDELIVERED_BYTES_MAX + 16 * MIB  # type: ignore[type-var,operator]
        await rig.settled()


@pytest.mark.slow
@pytest.mark.smoke
async def test_stalled_reader_is_disconnected_even_if_it_keeps_sending_pings() -> None:
    async with running(memory=32 * MIB, stall_s=0.6) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        body = pack_read([wanted(one) for one in items] * 4)
        await rig.call(client.send, Opcode.GET, body, count=16)
        with contextlib.suppress(OSError):  # raised once the server disconnects
            for _ in range(100):
                client.send(Opcode.PING, b"alive")
                await asyncio.sleep(0.05)
        assert rig.server.status()["cut_off"] == 1
        await rig.settled()


async def test_late_tcp_reader_does_not_see_reused_memory_with_several_tenants() -> None:
    """Goal: data written to released memory never reaches an earlier reader."""
    async with running(tenants=("one", "other")) as rig:
        client = await rig.client()
        one = item(DATA[: 96 << 10])
        await rig.call(client.put, one, payload=DATA[: 96 << 10])
        request = client.send(Opcode.GET, pack_read([wanted(one)]), count=1)
        await eventually_async(lambda: rig.server.status()["items_read"] == 1)
        await rig.settled()
        rig.flip(DATA[: 96 << 10])  # as another store would
        [(_, data)] = await rig.call(client.parts, request)
        assert data == DATA[: 96 << 10]


async def test_a_reader_that_pauses_holds_little_socket_memory():
    async with running(tenants=("one", "other")) as rig:
        client = await rig.client()
        one = item(DATA)
        await rig.call(client.put, one, payload=DATA)
        client.send(Opcode.GET, pack_read([wanted(one)]), count=1)
        await eventually_async(lambda: rig.server.status()["bytes_out"] > UNSENT_BYTES_MAX)
        await asyncio.sleep(0.1)
        received = len(client.socket.recv(len(DATA), socket.MSG_PEEK))
        assert rig.server.status()["bytes_out"] - received <= 2 * UNSENT_BYTES_MAX


@pytest.mark.slow
@pytest.mark.smoke
async def test_slow_reader_that_makes_progress_is_not_disconnected() -> None:
    async with running(memory=32 * MIB, stall_s=2.0) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        client.send(Opcode.GET, pack_read([wanted(one) for one in items]), count=4)
        reply = bytearray()
        while len(reply) < 4 * MIB:
            await asyncio.sleep(0.15)  # 2.4 s in total, with steady progress
            reply += await rig.call(client.socket.recv, 256 << 10)
        assert rig.server.status()["cut_off"] == 0


async def test_the_servers_own_stall_disconnects_no_writer(monkeypatch):
    async with running() as rig:
        client = await rig.client()
        frame = put_frame(item(DATA[:MIB]), payload=DATA[:100], handle=client.handle)
        await rig.call(client.socket.sendall, frame)
        await eventually_async(lambda: rig.server.status()["granted_bytes"] == MIB)
        (connection,) = rig.server._connections
        clock, now_s = rig.fake_node.driver.clock, time.monotonic()
        connection.check(now_s, clock.now_ms())
        monkeypatch.setattr(clock, "stalled_ms", lambda: 12_000)
        connection.check(now_s + 12, clock.now_ms())
        assert rig.server.status()["cut_off"] == 0
        connection.check(now_s + 24, clock.now_ms())
        assert rig.server.status()["cut_off"] == 1


@pytest.mark.slow
@pytest.mark.smoke
async def test_stalled_writer_is_disconnected() -> None:
    async with running(stall_s=0.6) as rig:
        client = await rig.client()
        frame = put_frame(item(DATA[:MIB]), payload=DATA[: MIB // 2], handle=client.handle)
        await rig.call(client.socket.sendall, frame)
        await eventually_async(lambda: rig.server.status()["granted_bytes"] == MIB)
        await eventually_async(lambda: rig.server.status()["cut_off"] == 1)
        await rig.settled()


async def test_unauthenticated_connection_times_out_and_an_idle_one_does_not() -> None:
    async with running(stall_s=0.3, auth_s=0.3) as rig:
        idle = await rig.client()
        silent = await rig.client(opened=False)
        with pytest.raises(ConnectionError):
            await rig.call(silent.receive)
        assert (await rig.call(idle.round_trip, Opcode.PING, b"on")).body == b"on"


async def test_connections_are_bounded_and_the_refusal_is_typed() -> None:
    async with running(connections_max=2) as rig:
        first, _ = await rig.client(), await rig.client("unix")
        for where in ("tcp", "unix"):
            third = await rig.client(where, opened=False)
            with pytest.raises(OverloadedError) as caught:
                await rig.call(third.receive)
            assert caught.value.field == "bulk.connections_max"
        first.close()
        await eventually_async(lambda: rig.server.status()["connections"] == 1)
        await rig.client()


async def test_requests_on_one_connection_are_bounded() -> None:
    async with running(memory=32 * MIB, requests_max=3) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        body = pack_read([wanted(one) for one in items] * 8)
        for _ in range(5):
            client.send(Opcode.GET, body, count=32)
        refused: list[str] = []

        def drain() -> None:
            done = 0
            while done < 5:
                try:
                    done += bool(client.receive().header.flags & LAST)
                except OverloadedError as error:
                    refused.append(error.field)
                    done += 1

        await rig.call(drain)
        assert refused == ["bulk.requests_max"] * 2


async def test_request_id_that_is_in_use_is_refused() -> None:
    async with running(memory=32 * MIB) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        body = pack_read([wanted(one) for one in items] * 8)
        client.send(Opcode.GET, body, count=32)
        client.next_id -= 1
        client.send(Opcode.GET, body, count=32)

        def drain() -> None:
            while not client.receive().header.flags & LAST:
                pass

        with pytest.raises(InvalidArgumentError):
            await rig.call(drain)


async def test_a_read_ends_at_its_deadline_between_two_frames() -> None:
    async with running(memory=32 * MIB) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        body = pack_read([wanted(one) for one in items] * 25)
        client.send(Opcode.GET, body, count=100, deadline_ms=30)
        await asyncio.sleep(0.1)  # the client does not read meanwhile

        def drain() -> None:
            while not client.receive().header.flags & LAST:
                pass

        with pytest.raises(DeadlineError):
            await rig.call(drain)
        assert (await rig.call(client.round_trip, Opcode.PING, b"on")).body == b"on"


async def test_a_read_can_be_cancelled() -> None:
    async with running(memory=32 * MIB) as rig:
        client = await rig.client()
        items = [item(DATA[i * MIB :][:MIB]) for i in range(4)]
        await rig.call(client.put, *items, payload=DATA)
        number = client.send(Opcode.GET, pack_read([wanted(one) for one in items] * 25), count=100)
        client.next_id = number
        client.send(Opcode.CANCEL)

        def drain() -> int:
            frames = 0
            try:
                while not client.receive().header.flags & LAST:
                    frames += 1
            except DeadlineError:
                return frames
            raise AssertionError("the read went on to its end")

        assert await rig.call(drain) < 13
        assert (await rig.call(client.round_trip, Opcode.PING, b"on")).body == b"on"


@pytest.mark.slow
@pytest.mark.smoke
async def test_put_past_its_deadline_releases_its_grant_and_keeps_the_connection() -> None:
    async with running() as rig:
        client = await rig.client()
        body = pack_put([item(DATA[:MIB])], "rig")
        client.send(Opcode.PUT, body, count=1, payload_bytes=MIB, deadline_ms=500)
        await rig.call(client.socket.sendall, DATA[: MIB // 2])
        await eventually_async(lambda: rig.fake_node.open_grants == 1)
        await asyncio.sleep(0.6)
        await rig.call(client.socket.sendall, DATA[MIB // 2 : MIB - 1])
        await eventually_async(lambda: rig.fake_node.open_grants == 0)
        await rig.call(client.socket.sendall, DATA[MIB - 1 : MIB])
        with pytest.raises(DeadlineError):
            await rig.call(client.receive)
        assert (await rig.call(client.round_trip, Opcode.PING, b"on")).body == b"on"


@pytest.mark.slow
@pytest.mark.smoke
async def test_unread_responses_apply_backpressure_to_requests() -> None:
    """Goal: the server buffers a bounded amount of responses for a client that never reads."""
    async with running(stall_s=0.6) as rig:
        client = await rig.client()
        body = pack_lookup([bytes([i]) * 64 for i in range(256)])
        frame = pack_frame(Opcode.LOOKUP, 5, body, handle=client.handle, count=256, flags=DESCRIBE)
        client.socket.settimeout(0.3)

        def flood() -> None:
            for _ in range(20_000):
                client.socket.sendall(frame)

        with pytest.raises((TimeoutError, ConnectionError)):
            await rig.call(flood)
        status = rig.server.status()
        assert isinstance(status["bytes_out"], int)
        assert isinstance(status["frames_in"], int)
        assert status["frames_in"] * 6_000 < status["bytes_out"] + 3 * MIB
        await eventually_async(lambda: rig.server.status()["cut_off"] == 1)


async def test_no_arena_is_shared_while_a_removed_tenant_has_namespaces():
    async with running(tenants=("successor",)) as rig:
        client = await rig.client("unix", opened=False)
        assert (await rig.call(client.open)).arena_bytes == 0
