"""The bulk server as a client sees it: stores and reads over TCP and Unix sockets."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events.base import Miss
from kvorum.wire.frames.header import LAST, Opcode
from kvorum.wire.frames.reads import pack_read
from tests.unit.node.bulk.rig import MIB, item, running, wanted

DATA = random.Random(5).randbytes(9 * MIB)

both_kinds = pytest.mark.parametrize("kind", ["tcp", "unix"])


@both_kinds
@pytest.mark.parametrize(
    ("count", "size"), [(1, 1), (1, 9 * MIB), (300, 30_000), (5, 3 * MIB // 2), (1_024, 7)]
)
async def test_stored_blocks_are_read_back(kind: str, count: int, size: int) -> None:
    """Goal: all sizes, from one byte to more than one response frame."""
    async with running(memory=64 * MIB) as rig:
        client = await rig.client(kind)
        items = [item(DATA[i * size : (i + 1) * size]) for i in range(count)]
        results = await rig.call(client.put, *items, payload=DATA[: count * size])
        assert {result.outcome for result in results} == {1}
        assert {result.zones for result in results} == {("a",)}
        got = await rig.call(client.get, *[wanted(one) for one in items])
        assert [data for _, data in got] == [DATA[i * size : (i + 1) * size] for i in range(count)]
        assert [part.frame_crc32c for part, _ in got] == [one.frame_crc32c for one in items]
        assert [part.group for part, _ in got] == [result.group for result in results]


@both_kinds
async def test_get_returns_only_the_requested_frame_range(kind: str) -> None:
    async with running() as rig:
        client = await rig.client(kind)
        one = item(DATA[:600], 100, 200, 300, codec=1)
        await rig.call(client.put, one, payload=DATA[:600])
        for begin, end, first, last in [(0, 1, 0, 100), (1, 0, 100, 600), (1, 2, 100, 300)]:
            requested = wanted(one, frame_begin=begin, frame_end=end)
            ((part, data),) = await rig.call(client.get, requested)
            assert data == DATA[first:last]
            assert part.codec == 1
            assert part.frame_crc32c == one.frame_crc32c[4 * begin : 4 * (end or 3)]


@both_kinds
async def test_get_returns_hits_and_a_reason_for_each_miss(kind: str) -> None:
    async with running() as rig:
        client = await rig.client(kind)
        here, never, elsewhere = item(DATA[:10]), item(DATA[:10]), item(DATA[:10])
        rig.role.shards[elsewhere.slot] = 9
        await rig.call(client.put, here, payload=DATA[:10])
        got = await rig.call(client.get, *map(wanted, (never, here, elsewhere)))
        assert [(part.miss, data) for part, data in got] == [
            (Miss.NEVER_STORED, b""),
            (0, DATA[:10]),
            (Miss.STALE_EPOCH, b""),
        ]


@both_kinds
async def test_miss_under_a_lease_of_another_incarnation_is_stale_epoch(kind: str) -> None:
    async with running() as rig:
        client = await rig.client(kind)
        here, never = item(DATA[:10]), item(DATA[:10])
        await rig.call(client.put, here, payload=DATA[:10])
        got = await rig.call(client.get, *map(wanted, (here, never)), lease_incarnation=6)
        assert [part.miss for part, _ in got] == [0, Miss.STALE_EPOCH]


@both_kinds
async def test_lookup_returns_block_states_and_a_lease(kind: str) -> None:
    async with running() as rig:
        client = await rig.client(kind)
        items = [item(DATA[:100], index=index) for index in range(3)]
        results = await rig.call(client.put, *items, payload=DATA[:100] * 3)
        keys = [one.key for one in items]
        found = await rig.call(client.lookup, *keys, b"\0" * 64, lease_ms=5_000)
        assert found.present == 3
        assert found.lease_ms == 5_000
        assert [state.group for state in found.states] == [*[r.group for r in results], 0]
        assert [state.size_bytes for state in found.states] == [100, 100, 100, 0]
        assert found.states[3].miss == Miss.NEVER_STORED


@both_kinds
async def test_requests_may_overlap_on_one_connection(kind: str) -> None:
    """Goal: a lookup is answered while a large read of the same connection is under way."""
    async with running(memory=64 * MIB) as rig:
        client = await rig.client(kind)
        items = [item(DATA[i * MIB : (i + 1) * MIB]) for i in range(9)]
        await rig.call(client.put, *items, payload=DATA)

        def overlap() -> list[int]:
            body = pack_read([wanted(one) for one in items] * 4)
            reading = client.send(Opcode.GET, body, count=36)
            ping = client.send(Opcode.PING, b"hello")
            order: list[int] = []
            while True:
                header = client.receive().header
                order.append(header.request_id)
                if header.request_id == reading and header.flags & LAST:
                    assert ping in order
                    return order

        order = await rig.call(overlap)
        assert order.index(max(order)) < len(order) - 1


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"host": "192.0.2.1"}, "bulk.host"),
        ({"unix_dir": "/nowhere/at/all"}, "bulk.unix_dir"),
        ({"unix_dir": "/nowhere/" + "x" * 100}, "bulk.unix_dir"),
    ],
)
async def test_listen_failure_names_the_setting(changes: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        async with running(**changes):
            pass
    assert caught.value.field == field


async def test_unix_socket_is_owner_only_and_removed_on_close() -> None:
    async with running() as rig:
        path = Path(rig.endpoints.unix_path)
        assert path.parent.stat().st_mode & 0o777 == 0o700
        assert path.stat().st_mode & 0o777 == 0o600
    assert not path.parent.exists()


async def test_a_missing_socket_directory_is_created(tmp_path_factory):
    directory = tmp_path_factory.mktemp("run") / "kvorum"
    async with running(unix_dir=str(directory)) as rig:
        assert Path(rig.endpoints.unix_path).parent == directory
