"""Views: direct reads of the arena, and the lease board that shows when they end."""

from __future__ import annotations

import random
import struct

import pytest

from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.blocks import Delete
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.reads import Part, Parts, pack_read
from kvorum.wire.frames.session import ViewLease, pack_release, pack_stage
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, Client, Rig, item, map_arena, map_file, running, wanted
from tests.unit.node.fake_node import OPAQUE, SPACE

DATA = random.Random(8).randbytes(2 * MIB)


class Shared:
    """The arena and the lease board as a client maps them."""

    def __init__(self, rig: Rig, client: Client) -> None:
        arena, board = client.files
        self.arena = map_arena(arena, rig.fake_node.arena.capacity)
        self.board = map_file(board, 4 * 4_096)

    def valid(self, answer: Parts) -> bool:
        (generation,) = struct.unpack_from("<I", self.board, 4 * answer.slot)
        return bool(generation == answer.generation)

    def bytes_of(self, part: Part) -> bytes:
        return bytes(self.arena[part.offset : part.offset + part.size])


async def test_a_view_shows_the_bytes_until_it_is_released() -> None:
    async with running() as rig:
        client = await rig.client("unix")
        shared = Shared(rig, client)
        items = [item(DATA[i * 1_000 : (i + 1) * 1_000]) for i in range(300)]
        await rig.call(client.put, *items, payload=DATA[:300_000])
        requested = [wanted(one) for one in items[:200]]
        shown = await rig.call(client.view, *requested)
        assert b"".join(map(shared.bytes_of, shown.parts)) == DATA[:200_000]
        assert shared.valid(shown)
        assert rig.server.status()["granted_bytes"] == 200_000
        lease = ViewLease(shown.slot, shown.generation)
        client.send(Opcode.RELEASE, pack_release([lease, lease]), count=2)
        await eventually_async(lambda: not shared.valid(shown))
        await rig.settled()


async def test_a_view_outlives_its_block_but_not_its_lease() -> None:
    """Goal: a deleted block's bytes stay as long as the view lasts, and the board ends first."""
    async with running() as rig:
        client = await rig.client("unix")
        shared = Shared(rig, client)
        one = item(DATA[:5_000])
        await rig.call(client.put, one, payload=DATA[:5_000])
        shown = await rig.call(client.view, wanted(one), view_ms=10_000)
        assert shown.lease_ms == 10_000
        rig.fake_node.driver.apply(Delete(SPACE, OPAQUE.digest(), (one.key,), (one.slot,)))
        others = [item(DATA[i : i + MIB]) for i in range(32)]
        for other in others:
            at = others.index(other)
            await rig.call(client.put, other, payload=DATA[at : at + MIB])
        assert shared.valid(shown)
        assert shared.bytes_of(shown.parts[0]) == DATA[:5_000]
        rig.fake_node.time.pass_ms(10_001)
        await eventually_async(lambda: not shared.valid(shown))
        await rig.settled()
        assert rig.server.status()["lease_expiries"] == 1


async def test_board_generation_changes_before_the_grant_is_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        shared = Shared(rig, client)
        one = item(DATA[:5_000])
        await rig.call(client.put, one, payload=DATA[:5_000])
        shown = await rig.call(client.view, wanted(one), view_ms=1_000)
        assert rig.server._context is not None
        seen = []
        apply = rig.fake_node.driver.apply

        def watch(event: object) -> object:
            seen.append((type(event).__name__, shared.valid(shown)))
            return apply(event)  # type: ignore[arg-type]

        monkeypatch.setattr(rig.fake_node.driver, "apply", watch)
        rig.fake_node.time.pass_ms(1_001)
        await eventually_async(lambda: bool(seen))
        assert seen == [("EndRead", False)]


async def test_disconnect_ends_only_that_clients_views() -> None:
    async with running() as rig:
        one = item(DATA[:5_000])
        first, second = await rig.client("unix"), await rig.client("unix")
        await rig.call(first.put, one, payload=DATA[:5_000])
        shared = Shared(rig, second)
        dying = await rig.call(first.view, wanted(one))
        living = await rig.call(second.view, wanted(one))
        lease = ViewLease(living.slot, living.generation)
        first.send(Opcode.RELEASE, pack_release([lease]), count=1)  # not its own
        await rig.call(first.round_trip, Opcode.PING)
        assert shared.valid(living)
        first.close()
        await eventually_async(lambda: not shared.valid(dying))
        assert shared.valid(living)
        assert rig.server.status()["views"] == 1


async def test_stale_release_does_not_end_a_newer_view_in_the_same_slot() -> None:
    async with running(board_slots=1) as rig:
        client = await rig.client("unix")
        one = item(DATA[:100])
        await rig.call(client.put, one, payload=DATA[:100])
        for _ in range(2):
            shown = await rig.call(client.view, wanted(one))
            lease = ViewLease(shown.slot, shown.generation - 1)
            client.send(Opcode.RELEASE, pack_release([lease]), count=1)
            await rig.call(client.round_trip, Opcode.PING)
            assert rig.server.status()["views"] == 1
            right = lease._replace(generation=shown.generation)
            client.send(Opcode.RELEASE, pack_release([right]), count=1)


async def test_misses_make_no_view() -> None:
    async with running() as rig:
        client = await rig.client("unix")
        shown = await rig.call(client.view, wanted(item(DATA[:1])))
        assert (shown.generation, shown.parts[0].miss) == (0, Miss.NEVER_STORED)
        assert rig.server.status()["views"] == 0


async def test_views_are_bounded() -> None:
    async with running(board_slots=2) as rig:
        client = await rig.client("unix")
        one = item(DATA[:100])
        await rig.call(client.put, one, payload=DATA[:100])
        for _ in range(2):
            await rig.call(client.view, wanted(one))
        with pytest.raises(OverloadedError) as caught:
            await rig.call(client.view, wanted(one))
        assert caught.value.field == "bulk.board_slots"


async def test_sealed_arena_and_board_cannot_be_mapped_writable() -> None:
    async with running() as rig:
        assert rig.fake_node.arena.seal(writable=False)
        client = await rig.client("unix")
        for fd, size in zip(client.files, (rig.fake_node.arena.capacity, 4 * 4_096), strict=True):
            with pytest.raises(PermissionError):
                map_file(fd, size, writable=True)
        assert len(client.files) == 2


@pytest.mark.parametrize("opcode", ["VIEW", "STAGE", "RELEASE"])
async def test_tcp_shares_no_memory(opcode: str) -> None:
    async with running() as rig:
        client = await rig.client("tcp")
        bodies = {
            "VIEW": pack_read([wanted(item(b"x"))]),
            "STAGE": pack_stage(100),
            "RELEASE": pack_release([ViewLease(0, 1)]),
        }
        with pytest.raises(InvalidArgumentError) as caught:
            await rig.call(client.round_trip, Opcode[opcode], bodies[opcode], count=1)
        assert caught.value.hint == "connect to the Unix socket of a node that shares its arena"


async def test_the_views_of_one_connection_hold_no_more_than_its_share() -> None:
    """Goal: a client that keeps its views leaves room for others; a release restores its share."""
    async with running(granted_bytes_max=MIB) as rig:
        client, other = await rig.client("unix"), await rig.client("unix")
        items = [item(DATA[i * 400_000 : (i + 1) * 400_000]) for i in range(2)]
        await rig.call(client.put, *items, payload=DATA[:800_000])
        shown = await rig.call(client.view, wanted(items[0]))
        with pytest.raises(OverloadedError) as caught:
            await rig.call(client.view, wanted(items[1]))
        assert caught.value.field == "bulk.granted_bytes_max"
        assert rig.server.status()["granted_bytes"] == 400_000
        assert (await rig.call(other.view, wanted(items[1]))).parts[0].size == 400_000
        lease = ViewLease(shown.slot, shown.generation)
        client.send(Opcode.RELEASE, pack_release([lease]), count=1)
        assert (await rig.call(client.view, wanted(items[1]))).parts[0].size == 400_000
