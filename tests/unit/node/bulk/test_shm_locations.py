"""Block locations: a location from a lookup is valid while its board entry is unchanged."""

from __future__ import annotations

import random
import struct
from typing import NamedTuple

from kvorum.node.engine.events.blocks import Delete
from kvorum.wire.frames.header import DESCRIBE, LOCATE, Opcode
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.shm_locations import parse_places
from kvorum.wire.frames.writes import PutItem
from tests.unit.node.bulk.rig import MIB, Client, Rig, item, map_arena, map_file, running
from tests.unit.node.fake_node import OPAQUE, SPACE
from tests.unit.wire.packing import LookupResult, parse_found


class Known(NamedTuple):
    """A block, and where it was found."""

    data: bytes
    slot: int
    generation: int
    offset: int


class Board:
    """The arena and the lease board as a client maps them."""

    def __init__(self, rig: Rig, client: Client, slots: int) -> None:
        arena, board = client.files
        self._arena = map_arena(arena, rig.fake_node.arena.capacity)
        self._board = map_file(board, 4 * slots)

    def holds(self, known: Known) -> bool:
        """Return whether the board entry is unchanged."""
        found: tuple[int] = struct.unpack_from("<I", self._board, 4 * known.slot)
        return found[0] == known.generation

    def is_right(self, known: Known) -> bool:
        """Return whether the block's bytes are at its location."""
        return self._arena[known.offset : known.offset + len(known.data)] == known.data


def located(client: Client, *keys: bytes) -> LookupResult:
    """Look blocks up and request their locations."""
    flags = DESCRIBE | LOCATE
    reply = client.round_trip(Opcode.LOOKUP, pack_lookup(keys), count=len(keys), flags=flags)
    return parse_found(reply.header, reply.body)


async def test_location_holds_its_bytes_while_its_board_entry_is_unchanged() -> None:
    """Goal: when a full arena reuses memory, the board entry changes before the bytes do.

    Method: store and delete blocks of many sizes, several times the arena's capacity, and check
    every location that was returned.
    """
    draw = random.Random(5)
    async with running(memory=8 * MIB) as rig:
        client = await rig.client("unix", opened=False)
        board = Board(rig, client, (await rig.call(client.open)).board_slots)
        known: list[Known] = []
        stored: list[PutItem] = []
        lost = 0
        for turn in range(300):
            data = draw.randbytes(draw.choice((1_000, 65_536, 65_536, 65_536, 200_000, 700_000)))
            stored.append(one := item(data))
            await rig.call(client.put, one, payload=data)
            places = parse_places((await rig.call(located, client, one.key)).places, 1)
            assert places is not None
            known.append(Known(data, places.slots[0], places.generations[0], places.offsets[0]))
            if turn % 5 == 0:
                gone = stored.pop(draw.randrange(len(stored)))
                rig.fake_node.driver.apply(
                    Delete(SPACE, OPAQUE.digest(), (gone.key,), (gone.slot,))
                )
            if turn % 10 == 0:
                still = [each for each in known if board.holds(each)]
                assert all(map(board.is_right, still))
                lost += len(known) - len(still)
                known = still
        assert lost > 100
        assert known


async def test_locations_are_not_returned_over_tcp() -> None:
    async with running() as rig:
        client, one = await rig.client(), item(b"x" * 1_000)
        await rig.call(client.put, one, payload=b"x" * 1_000)
        found = await rig.call(located, client, one.key)
        assert (found.present, found.places) == (1, b"")


async def test_no_locations_are_returned_for_mixed_layouts_or_absent_blocks() -> None:
    async with running() as rig:
        client = await rig.client("unix")
        items = [item(b"x" * 1_000), item(b"x" * 1_000), item(b"x" * 500), item(b"x" * 9)]
        await rig.call(client.put, *items[:3], payload=b"x" * 2_500)
        keys = [one.key for one in items]
        assert (await rig.call(located, client, *keys[:2])).places
        assert not (await rig.call(located, client, *keys[:3])).places
        assert not (await rig.call(located, client, keys[0], keys[3])).places
