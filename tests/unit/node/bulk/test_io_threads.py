"""Large transfers run in I/O threads while several connections are busy."""

from __future__ import annotations

import asyncio
import random
import threading
from unittest.mock import Mock

import pytest

from kvorum.core.errors import ChecksumError
from kvorum.node.bulk import context
from kvorum.node.bulk.io_threads import TRANSFER_BYTES_MIN, IoThreads, usable_cpus
from kvorum.node.bulk.outbox import Counters
from kvorum.v1 import bulk
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, refused, running, wanted
from tests.unit.node.bulk.test_channel_tls import Certificates

DATA = random.Random(14).randbytes(12 * MIB)


@pytest.fixture
def always(monkeypatch):
    """Treat all transfers as concurrent, on a machine with four CPUs."""
    monkeypatch.setattr(context, "usable_cpus", lambda: 4)
    monkeypatch.setattr(IoThreads, "should_use", lambda _, __, size: size >= TRANSFER_BYTES_MIN)


async def test_only_concurrent_or_long_transfers_get_a_free_thread(monkeypatch):
    now, go_on, done = [1.0], threading.Event(), asyncio.Event()
    monkeypatch.setattr("kvorum.node.bulk.io_threads.monotonic", lambda: now[0])
    cpus = [4]
    monkeypatch.setattr("kvorum.node.bulk.io_threads.usable_cpus", lambda: cpus[0])
    threads = IoThreads(asyncio.get_running_loop(), 1, Counters())
    assert [threads.should_use(7, MIB) for _ in range(2)] == [False, False]
    assert not threads.should_use(8, TRANSFER_BYTES_MIN - 1)
    assert threads.should_use(8, MIB)
    threads.start(go_on.wait, done.set)
    assert not threads.should_use(7, MIB)
    go_on.set()
    await done.wait()
    assert threads.should_use(7, MIB)
    cpus[0] = 1
    assert not threads.should_use(7, MIB)
    cpus[0] = 4
    now[0] += 1.0
    assert not threads.should_use(8, 4 * MIB)
    assert threads.should_use(8, 5 * MIB)
    threads.close()


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("kind", ["tls", "tcp", "unix"])
async def test_concurrent_clients_get_their_own_bytes(tmp_path, kind):
    certificates = Certificates(tmp_path)
    settings = certificates.settings() if kind == "tls" else {}
    async with running(memory=128 * MIB, **settings) as rig:

        def work(client, data):
            client.open()
            items = [item(data[at : at + MIB], 1_000, MIB - 1_000) for at in range(0, 6 * MIB, MIB)]
            corrupt = bytearray(data)
            corrupt[4 * MIB + 5] ^= 1
            expected = [None] * 4 + [ChecksumError, None]
            assert refused(client.put(*items, payload=bytes(corrupt))) == expected
            assert refused(client.put(*items, payload=data)) == [None] * 6
            body = bulk.pack_read(list(map(wanted, items)))
            first = client.send(bulk.Opcode.GET, body, count=6)
            ping = client.send(bulk.Opcode.PING)
            replies = [client.receive()]
            while sum(bool(reply.header.flags & bulk.LAST) for reply in replies) < 2:
                replies.append(client.receive())
            assert {reply.header.request_id for reply in replies} == {first, ping}
            assert b"".join(reply.payload for reply in replies) == data

        clients = [
            await rig.call(certificates.connect, rig, certificates.client)
            if kind == "tls"
            else await rig.client(kind, opened=False)
            for _ in range(3)
        ]
        await asyncio.gather(
            *[rig.call(work, one, DATA[at * MIB :][: 6 * MIB]) for at, one in enumerate(clients)]
        )
        assert rig.server.status()["thread_transfers"] >= 9


@pytest.mark.usefixtures("always")
async def test_memory_is_released_only_after_the_thread_that_writes_to_it(monkeypatch):
    started, go_on, held, start = threading.Event(), threading.Event(), [], IoThreads.start

    def delayed(threads, transfer, on_done):
        def run():
            started.set()
            go_on.wait(20)
            held.append(rig.fake_node.open_grants)
            return transfer()

        return start(threads, run, on_done)

    monkeypatch.setattr(IoThreads, "start", delayed)
    async with running() as rig:
        client = await rig.client()
        body = bulk.pack_put([item(DATA[: 2 * MIB])], "rig")
        client.send(bulk.Opcode.PUT, body, DATA[:60_000], count=1, payload_bytes=2 * MIB)
        await eventually_async(started.is_set)
        threading.Timer(0.05, go_on.set).start()
        (connection,) = rig.server._connections
        connection.close()
        assert (held, rig.fake_node.open_grants) == ([1], 0)


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("opcode", [bulk.Opcode.PUT, bulk.Opcode.GET])
@pytest.mark.parametrize("copies", [False, True])
async def test_a_stalled_client_occupies_no_thread_and_is_dropped(opcode, copies):
    async with running(memory=64 * MIB, stall_s=0.3, tcp_copies=copies) as rig:
        client, one = await rig.client(), item(DATA)
        if opcode == bulk.Opcode.PUT:
            body = bulk.pack_put([one], "rig")
            client.send(opcode, body, DATA[:60_000], count=1, payload_bytes=len(DATA))
        else:
            await rig.call(client.put, one, payload=DATA)
            client.send(opcode, bulk.pack_read([wanted(one)]), count=1)
        before = rig.server.status()["thread_transfers"]
        await eventually_async(lambda: rig.server.status()["cut_off"] == 1)
        assert 0 < rig.server.status()["thread_transfers"] - before < 20


@pytest.mark.usefixtures("always")
async def test_no_thread_is_started_while_it_would_write_to_the_arena():
    async with running():
        names = [thread.name.partition("_")[0] for thread in threading.enumerate()]
        assert names.count("kvorum-io") == 16
        assert names.count("kvorum-copy") == min(4, usable_cpus())


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("opcode", [bulk.Opcode.PUT, bulk.Opcode.GET])
async def test_closing_a_connection_ends_the_wait_of_its_thread(monkeypatch, opcode):
    monkeypatch.setattr("kvorum.node.bulk.connection.TRANSFER_S", 3_600.0)
    async with running(memory=64 * MIB) as rig:
        client, one = await rig.client(), item(DATA)
        if opcode == bulk.Opcode.PUT:
            body = bulk.pack_put([one], "rig")
            client.send(opcode, body, DATA[:60_000], count=1, payload_bytes=len(DATA))
        else:
            await rig.call(client.put, one, payload=DATA)
            client.send(opcode, bulk.pack_read([wanted(one)]), count=1)
        (connection,) = rig.server._connections
        await eventually_async(lambda: connection._transfer)
        connection.close()
        assert rig.fake_node.open_grants == 0


@pytest.mark.usefixtures("always")
async def test_a_request_that_arrives_during_a_send_does_not_spin_the_loop(monkeypatch):
    monkeypatch.setattr("kvorum.node.bulk.connection.TRANSFER_S", 3_600.0)
    async with running(memory=64 * MIB, stall_s=60.0) as rig:
        client, one = await rig.client(), item(DATA)
        await rig.call(client.put, one, payload=DATA)
        client.send(bulk.Opcode.GET, bulk.pack_read([wanted(one)]), count=1)
        (connection,) = rig.server._connections
        await eventually_async(lambda: connection._transfer)
        turn = Mock(wraps=connection._turn)
        monkeypatch.setattr(connection, "_turn", turn)
        ping = client.send(bulk.Opcode.PING)
        await eventually_async(lambda: turn.called)
        for _ in range(50):
            await asyncio.sleep(0)
        assert turn.call_count < 5
        replies = [await rig.call(client.receive) for _ in range(2)]
        assert (replies[0].payload == DATA, replies[1].header.request_id) == (True, ping)
