"""Large transfers run in I/O threads while several connections are busy."""

from __future__ import annotations

import asyncio
import os
import random
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum import native
from kvorum.core.errors import ChecksumError
from kvorum.system import cgroups
from kvorum.wire.frames.header import LAST, Opcode
from kvorum.wire.frames.reads import pack_read
from kvorum.wire.frames.writes import pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, refused, running, wanted
from tests.unit.node.bulk.test_server_tls import Certificates

DATA = random.Random(14).randbytes(12 * MIB)


pytestmark = pytest.mark.skipif(
    not native.ENABLED or not cgroups.spare_cpus(), reason="needs the C module and two CPUs"
)


@pytest.mark.slow
@pytest.mark.smoke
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
            body = pack_read(list(map(wanted, items)))
            first = client.send(Opcode.GET, body, count=6)
            ping = client.send(Opcode.PING)
            replies = [client.receive()]
            while sum(bool(reply.header.flags & LAST) for reply in replies) < 2:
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
        assert rig.server.status()["thread_transfers"] >= 6


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("opcode", [Opcode.PUT, Opcode.GET])
@pytest.mark.parametrize("copies", [False, True])
async def test_stalled_clients_occupy_no_thread_and_are_dropped(opcode, copies):
    async with running(memory=128 * MIB, io_threads=1, tcp_copies=copies) as rig:
        stalled, other, one = await rig.client(), await rig.client(), item(DATA)
        if opcode == Opcode.PUT:
            body = pack_put([one], "rig")
            stalled.send(opcode, body, DATA[:60_000], count=1, payload_bytes=len(DATA))
        else:
            await rig.call(stalled.put, one, payload=DATA)
            stalled.send(opcode, pack_read([wanted(one)]), count=1)
        context = rig.server._context
        await eventually_async(lambda: context.reactor.offloaded == 1)
        before = context.reactor.thread_transfers
        assert refused(await rig.call(other.put, item(DATA), payload=DATA)) == [None]
        assert (context.reactor.thread_transfers > before, context.counters.cut_off) == (True, 0)
        context.settings = replace(context.settings, stall_s=0.2)
        await eventually_async(lambda: rig.server.status()["cut_off"] == 1)
        assert context.reactor.offloaded == 0


@pytest.mark.parametrize("limit", [float("inf"), 1.5])
async def test_all_threads_are_started_before_they_would_write_to_the_arena(monkeypatch, limit):
    def native_threads():
        names = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
        return names.count("kvorum-io\n")

    monkeypatch.setattr(cgroups, "cpu_limit", lambda: limit)
    before, cpus = native_threads(), len(os.sched_getaffinity(0)) if limit > 2 else 0
    async with running():
        assert native_threads() - before == min(16, cpus)
        names = [thread.name.partition("_")[0] for thread in threading.enumerate()]
        assert names.count("kvorum-copy") == min(4, cpus or 1)


async def test_a_process_that_was_restricted_to_one_cpu_uses_no_thread():
    cpus = os.sched_getaffinity(0)
    async with running(memory=64 * MIB) as rig:
        client = await rig.client()
        os.sched_setaffinity(0, {min(cpus)})
        try:
            assert refused(await rig.call(client.put, item(DATA), payload=DATA)) == [None]
        finally:
            os.sched_setaffinity(0, cpus)
        assert rig.server.status()["thread_transfers"] == 0
