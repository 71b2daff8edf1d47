"""Blocks of one layout, taken as a whole: as right as one by one, whatever comes."""

from __future__ import annotations

import pytest

from kvorum.client.results import LocatedBlock
from kvorum.client.transport.bulk.checksums import paired
from kvorum.client.transport.bulk.get import BulkGet, ExclusiveWrite, GetItems, GetRequest
from kvorum.core.miss_reason import MissReason
from kvorum.v1 import bulk
from tests.unit.client.transport.bulk.peer import (
    SIZE,
    Peer,
    Room,
    blocks,
    part,
    parts,
    playing,
    timeouts,
)


def fetch(room: Room, script: object) -> BulkGet:
    """Fetch all positions of a room that nobody else writes to."""
    located = [
        LocatedBlock(at, bytes([at]) * 64, 0, 1, SIZE, 1, ("n",)) for at in range(room.count)
    ]
    items = GetItems(located, 0, (0, 0))

    def done(begin: int, end: int) -> None:
        room.outcomes.update(dict.fromkeys(range(begin, end), True))

    with playing(script) as conn:  # type: ignore[arg-type]  # a script
        request = GetRequest(
            items=items,
            positions=range(room.count),
            frame_sizes=(SIZE,),
            handle=1,
            lease_incarnation=0,
            destination=room.destination,
            claim=lambda _: True,
            done=room.outcomes.__setitem__,
            whole=ExclusiveWrite(items, done),
        )
        bulk_get = BulkGet(conn, request, timeouts(), 20.0)
        bulk_get.run()
        assert conn.open
    return bulk_get


def test_the_request_is_the_one_that_single_items_make() -> None:
    located = [LocatedBlock(at, bytes([at]) * 64, 7, 9, SIZE, 1, ("n",)) for at in range(3)]
    items = GetItems(located, 2, (1, 4))
    assert items.packed(5, 6) == bulk.pack_read(list(items), 5, 6)
    assert items[1] == bulk.GetItem(bytes([1]) * 64, 2, 9, 7, 1, 4)


def test_a_frame_of_equal_blocks_lands_as_a_whole() -> None:
    data = blocks(5)

    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.answer(asked, parts(*map(part, data)), b"".join(data), count=5)

    room = Room(5)
    bulk_get = fetch(room, script)
    assert [room.block(at) for at in range(5)] == list(data)
    assert room.outcomes == dict.fromkeys(range(5), True)
    assert bulk_get.payload_bytes == 5 * SIZE
    assert room.guarded()


def test_a_flipped_bit_costs_its_own_block_alone() -> None:
    data = blocks(4)
    wrong = bytearray(b"".join(data))
    wrong[2 * SIZE + 3] ^= 16

    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.answer(asked, parts(*map(part, data)), bytes(wrong), count=4)
        report = peer.take()
        peer.answer(report, b"\x01", count=1)

    room = Room(4)
    bulk_get = fetch(room, script)
    assert room.outcomes == {0: True, 1: True, 2: MissReason.CHECKSUM, 3: True}
    assert (bulk_get.corrupt, len(bulk_get.corrupt_items)) == (1, 1)
    assert bulk_get.corrupt_items[0].key == bytes([2]) * 64


@pytest.mark.parametrize("lie", [{"group": 2}, {"codec": 1}, {"miss": 2}])
def test_a_block_that_is_not_alike_is_judged_by_itself(lie: dict[str, int]) -> None:
    """Such a frame is shorter, or other, than was guessed: what came with it is still in place."""
    data = blocks(3)
    described = [part(data[0]), part(data[1], **lie), part(data[2])]
    payload = data[0] + (b"" if "miss" in lie else data[1]) + data[2]

    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.answer(asked, parts(*described), payload, count=3)

    room = Room(3)
    fetch(room, script)
    missed = MissReason.EVICTED if "miss" in lie else MissReason.CHECKSUM
    assert room.outcomes == {0: True, 1: missed, 2: True}
    assert (room.block(0), room.block(2)) == (data[0], data[2])
    assert room.guarded()


def test_frames_may_come_in_any_order() -> None:
    data = blocks(4)

    def script(peer: Peer) -> None:
        asked = peer.take()
        last = parts(*map(part, data[2:]), first=2)
        peer.answer(asked, last, b"".join(data[2:]), count=2, flags=bulk.REPLY)
        peer.answer(asked, parts(*map(part, data[:2])), b"".join(data[:2]), count=2)

    room = Room(4)
    fetch(room, script)
    assert [room.block(at) for at in range(4)] == list(data)


def test_pieces_are_paired_whatever_their_borders() -> None:
    source, target = bytes(range(10)), bytearray(10)
    view = memoryview(target)
    for piece, room in paired(
        [memoryview(source[:3]), memoryview(source[3:])], [view[:5], view[5:6], view[6:]]
    ):
        room[:] = piece
    assert bytes(target) == source
