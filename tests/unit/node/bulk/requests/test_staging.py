"""Staging: the node copies from a client's buffer; later changes to the buffer have no effect."""

from __future__ import annotations

import os
import random
import threading
from functools import partial
from typing import Any

import pytest

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    InvalidArgumentError,
    OverloadedError,
)
from kvorum.node.bulk.limits import ByteLimit
from kvorum.node.bulk.requests.staging import enlarged_size
from kvorum.system import cgroups
from kvorum.wire.frames.header import MULTIPLE, Opcode
from kvorum.wire.frames.session import pack_stage, parse_stage
from kvorum.wire.frames.writes import PutItem, PutResult, pack_put, parse_results
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, Client, item, map_file, refused, running, wanted
from tests.unit.wire.packing import pack_frame

DATA = random.Random(9).randbytes(6 * MIB)


def staged(client: Client, size: int) -> memoryview:
    """Request a staging area and map it."""
    reply = client.round_trip(Opcode.STAGE, pack_stage(size))
    assert parse_stage(reply.body) == size
    (fd,) = reply.files
    area = map_file(fd, size, writable=True)
    with pytest.raises(PermissionError):
        os.ftruncate(fd, 0)  # truncation would crash the node
    os.close(fd)
    return area


def committed(client: Client, *items: PutItem, **fields: Any) -> list[PutResult]:
    body = pack_put(items, "rig")
    reply = client.round_trip(Opcode.COMMIT, body, count=len(items), **fields)
    return parse_results(reply.header, reply.body)


@pytest.mark.parametrize(("count", "size"), [(3, 1_000), (100, 20_000), (3, 2 * MIB)])
async def test_staged_items_are_stored(count: int, size: int) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        area = await rig.call(staged, client, count * size)
        area[:] = DATA[: count * size]
        items = [item(DATA[i * size :][:size], offset=i * size) for i in range(count)]
        results = await rig.call(committed, client, *items)
        assert {result.outcome for result in results} == {1}
        area[:] = bytes(len(area))  # overwritten after the commit
        got = await rig.call(client.get, *map(wanted, items))
        assert b"".join(data for _, data in got) == DATA[: count * size]
        client.close()


@pytest.mark.parametrize(("limit_mib", "windows"), [(64, [6]), (8, [4, 2])])
async def test_commit_is_one_window_if_the_grant_limit_has_room(monkeypatch, limit_mib, windows):
    copied, copy = [], FrameSums.copy

    def record(sums, sources, targets):
        copied.append(len(sources))
        copy(sums, sources, targets)

    async with running(128 * MIB, granted_bytes_max=limit_mib * MIB) as rig:
        client = await rig.client("unix")
        area = await rig.call(staged, client, len(DATA))
        area[:] = DATA
        items = [item(DATA[at : at + MIB], offset=at) for at in range(0, len(DATA), MIB)]
        monkeypatch.setattr(FrameSums, "copy", record)
        assert refused(await rig.call(committed, client, *items)) == [None] * 6
        assert copied == windows
        client.close()


@pytest.mark.parametrize("size", [1_000, 2 * MIB])
async def test_corrupt_staged_item_is_refused_without_affecting_the_others(size: int) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        area = await rig.call(staged, client, 2 * size)
        area[:] = DATA[: 2 * size]
        items = [item(DATA[i * size :][:size], offset=i * size) for i in range(2)]
        area[size // 2] ^= 1
        results = await rig.call(committed, client, *items)
        assert refused(results) == [ChecksumError, None]
        client.close()


async def test_overwriting_the_area_during_the_copy_fails_the_checksum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: overwrite the staging area in the middle of the copy."""
    async with running() as rig:
        client = await rig.client("unix")
        area = await rig.call(staged, client, 4 * MIB)
        area[:] = DATA[: 4 * MIB]
        one = item(DATA[: 4 * MIB])

        copy = FrameSums.copy

        def scribble(sums, sources, targets) -> None:
            (source,), (target,) = sources, targets
            copy(sums, [source[:MIB]], [target[:MIB]])
            area[:] = bytes(4 * MIB)
            copy(sums, [source[MIB:]], [target[MIB:]])

        monkeypatch.setattr(FrameSums, "copy", scribble)
        results = await rig.call(committed, client, one)
        assert refused(results) == [ChecksumError]  # only the first MiB was intact
        client.close()


@pytest.mark.parametrize("offset", [1, 100, 2**63])
async def test_item_outside_the_staging_area_is_refused(offset: int) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        await rig.call(staged, client, 100)
        with pytest.raises(InvalidArgumentError) as caught:
            await rig.call(committed, client, item(DATA[:100], offset=offset))
        assert caught.value.field == "items[0].offset"
        client.close()


async def test_commit_without_a_staging_area_is_refused() -> None:
    async with running() as rig:
        client = await rig.client("unix")
        with pytest.raises(InvalidArgumentError):
            await rig.call(committed, client, item(DATA[:100]))


async def test_staging_is_bounded_over_all_connections() -> None:
    async with running(staging_bytes_max=MIB) as rig:
        first, second = await rig.client("unix"), await rig.client("unix")
        with pytest.raises(InvalidArgumentError):
            await rig.call(staged, first, MIB + 1)
        await rig.call(staged, first, MIB)
        await rig.call(staged, first, MIB // 2)  # takes the place of the first
        with pytest.raises(OverloadedError):
            await rig.call(staged, second, MIB // 2 + 1)
        first.close()
        await eventually_async(lambda: rig.server.status()["staged_bytes"] == 0)
        await rig.call(staged, second, MIB)
        second.close()


async def test_disconnect_during_the_copy_releases_all_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: the memory is released only after the thread that writes to it has finished."""
    async with running() as rig:
        client = await rig.client("unix")
        area = await rig.call(staged, client, 2 * MIB)
        area[:] = DATA[: 2 * MIB]
        go_on, copies = threading.Event(), FrameSums.copy

        def slow(*work: object) -> None:
            go_on.wait(20)
            copies(*work)

        monkeypatch.setattr(FrameSums, "copy", slow)
        body = pack_put([item(DATA[: 2 * MIB])], "rig")
        client.send(Opcode.COMMIT, body, count=1)
        await eventually_async(lambda: rig.fake_node.open_grants == 1)
        client.close()
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        assert rig.fake_node.open_grants == 1
        go_on.set()
        await rig.settled()


async def test_a_copy_that_takes_too_long_ends_at_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        await rig.call(staged, client, 2 * MIB)
        go_on, copies = threading.Event(), FrameSums.copy

        def slow(*work: object) -> None:
            go_on.wait(20)
            copies(*work)

        monkeypatch.setattr(FrameSums, "copy", slow)
        with pytest.raises(DeadlineError):
            await rig.call(committed, client, item(DATA[: 2 * MIB]), deadline_ms=10)
        go_on.set()
        client.close()
        await rig.settled()


async def test_memory_counts_as_staged_until_its_last_copy_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: a client cannot exceed the staging limit by disconnecting during a copy."""
    async with running(staging_bytes_max=4 * MIB) as rig:
        client, other = await rig.client("unix"), await rig.client("unix")
        await rig.call(staged, client, 3 * MIB)
        go_on, copies = threading.Event(), FrameSums.copy

        def slow(*work: object) -> None:
            go_on.wait(20)
            copies(*work)

        monkeypatch.setattr(FrameSums, "copy", slow)
        client.send(Opcode.COMMIT, pack_put([item(DATA[: 2 * MIB])], "rig"), count=1)
        await eventually_async(lambda: rig.fake_node.open_grants == 1)
        client.close()
        await eventually_async(lambda: rig.server.status()["connections"] == 1)
        assert rig.server.status()["staged_bytes"] == 3 * MIB
        with pytest.raises(OverloadedError):
            await rig.call(staged, other, 2 * MIB)
        go_on.set()
        await rig.settled()
        await rig.call(staged, other, 2 * MIB)


async def test_area_replaced_while_a_commit_is_queued_is_counted_once() -> None:
    """Method: the response to the first frame precedes the commit, so the commit has to wait."""
    async with running(staging_bytes_max=4 * MIB) as rig:
        client = await rig.client("unix")
        body = pack_put([item(DATA[:MIB])], "rig")
        frames = (
            pack_frame(Opcode.STAGE, 100, pack_stage(2 * MIB)),
            pack_frame(Opcode.COMMIT, 101, body, handle=client.handle, count=1),
            pack_frame(Opcode.STAGE, 102, pack_stage(MIB)),
        )
        await rig.call(client.socket.sendall, b"".join(frames))
        for _ in frames:
            reply = await rig.call(client.receive)
            for fd in reply.files:
                os.close(fd)
        assert rig.server.status()["staged_bytes"] == MIB
        client.close()
        await rig.settled()


@pytest.mark.parametrize(
    ("limit_mib", "flags", "granted_kib"),
    [(8_192, MULTIPLE, 2_048), (16, MULTIPLE, 1_024), (1, MULTIPLE, 256), (8_192, 0, 256)],
)
async def test_area_is_enlarged_on_request_if_there_is_room(limit_mib, flags, granted_kib):
    """It stays small beside the arena, or one rank's parts could leave no room for the others'."""
    async with running(128 * MIB, staging_bytes_max=limit_mib * MIB) as rig:
        client = await rig.client("unix")
        request = partial(client.round_trip, flags=flags)
        reply = await rig.call(request, Opcode.STAGE, pack_stage(256 << 10))
        os.close(*reply.files)
        assert parse_stage(reply.body) == granted_kib << 10
        assert rig.server.status()["staged_bytes"] == granted_kib << 10
        client.close()


@pytest.mark.parametrize(("limit_mib", "connections"), [(256, 16), (2_048, 48), (8_192, 96)])
def test_enlarged_areas_leave_room_for_later_connections(limit_mib, connections):
    memory = ByteLimit("staging_bytes_max", limit_mib * MIB)
    for _ in range(connections):
        memory.held += enlarged_size(16 * MIB, memory, 32 * memory.limit)
    assert memory.held <= memory.limit


async def test_commits_that_wait_for_a_thread_reserve_nothing(monkeypatch):
    """Method: the only thread is blocked, and the first commit that waits for it disconnects."""
    monkeypatch.setattr(cgroups, "spare_cpus", lambda: 1)
    go_on, copy = threading.Event(), FrameSums.copy

    def blocked(*work):
        go_on.wait(20)
        copy(*work)

    async with running(128 * MIB) as rig:
        clients = [await rig.client("unix") for _ in range(5)]
        threads = rig.server._context.copy_threads
        monkeypatch.setattr(FrameSums, "copy", blocked)
        for count, client in enumerate(clients, 1):
            area = await rig.call(staged, client, 2 * MIB)
            area[:] = data = DATA[count:][: 2 * MIB]
            client.send(Opcode.COMMIT, pack_put([item(data)], "rig"), count=1)
            await eventually_async(lambda n=count: threads.copies + len(threads._waiters) == n)
        assert rig.fake_node.open_grants == 2
        clients.pop(2).close()
        await eventually_async(lambda: rig.server.status()["connections"] == 4)
        go_on.set()
        for client in clients:
            reply = await rig.call(client.receive)
            assert refused(parse_results(reply.header, reply.body)) == [None]
            client.close()
        await rig.settled()
