"""Located: what a lookup found is read without a call, and counts only while it lies there."""

from __future__ import annotations

import os
import pickle
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from kvorum.client.buffers.destinations import PackedDestination
from kvorum.client.results import Hit
from kvorum.client.transport.bulk.connection import UNUSED_LOCATIONS_MAX
from kvorum.client.transport.bulk.shm import SharedMemory, ShmLocations
from kvorum.core.checksum import crc32c
from kvorum.node.bulk.shm import shared_file
from kvorum.v1 import bulk
from tests.unit.client.transport.bulk.peer import Peer, playing, send_lookup, timeouts

SIZE = 300_000
OFFSETS = (4_096, 512_000, 812_000)
DATA = tuple(os.urandom(SIZE) for _ in OFFSETS)


@dataclass
class Memory:
    """A node's arena and board, and the places of three blocks."""

    shared: SharedMemory
    arena: memoryview
    board: memoryview
    places: bulk.Locations

    @property
    def located(self) -> ShmLocations:
        *layout, slots, generations, offsets, sums = self.places
        told = list(zip(slots, generations, offsets, strict=True))
        return ShmLocations(self.shared, bulk.pack_places(layout, told, [sums]), len(DATA))  # type: ignore[arg-type]


@contextmanager
def memory() -> Iterator[Memory]:
    arena_fd, file = shared_file("arena", bulk.ARENA_HEAD_BYTES + (2 << 20), writable=True)
    arena = file[bulk.ARENA_HEAD_BYTES :]
    board_fd, board = shared_file("board", 64, writable=True)
    welcome = bulk.AuthResult(1, 1, 1, 16, 2 << 20, 0, 1, "n", "z")
    shared = SharedMemory(welcome, 1, (arena_fd, board_fd))
    os.close(arena_fd)
    os.close(board_fd)
    words = board.cast("I")
    for slot, (offset, data) in enumerate(zip(OFFSETS, DATA, strict=True)):
        arena[offset : offset + SIZE], words[slot] = data, slot + 1
    sums = b"".join(struct.pack("<I", crc32c(data)) for data in DATA)
    yield Memory(
        shared, arena, words, bulk.Locations(0, 1, SIZE, (0, 1, 2), (1, 2, 3), OFFSETS, sums)
    )


class Room(PackedDestination):
    """A destination that lets something happen before it is written to."""

    def __init__(self, before: Callable[[], object] = lambda: None) -> None:
        self.memory = bytearray(SIZE * len(DATA))
        self.before = before
        super().__init__(memoryview(self.memory), [SIZE] * len(DATA), None, "uint8")

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        self.before()
        return super().place(begin, end, size)


def test_blocks_are_copied_and_shown() -> None:
    with memory() as made:
        room = Room()
        assert made.located.copy(room, (SIZE,)) == 3 * SIZE
        assert room.memory == b"".join(DATA)
        shown = made.located.view_blocks(None, verify=True)
        assert shown is not None
        assert [bytes(block) for block in shown] == list(DATA)


def test_a_block_that_goes_while_it_is_copied_does_not_count() -> None:
    with memory() as made:
        located = made.located

        def go() -> None:
            made.board[1] += 1

        assert located.copy(Room(go), None) == 0
        assert located.copy(Room(), None) == 0
        assert located.view_blocks(None, verify=False) is None


@pytest.mark.parametrize("at", [0, SIZE - 1])
def test_a_flipped_bit_is_found(at: int) -> None:
    with memory() as made:
        made.arena[OFFSETS[2] + at] ^= 1
        assert made.located.copy(Room(), None) == 0
        assert made.located.view_blocks(None, verify=True) is None


def test_other_frames_than_wanted_and_encoded_ones_are_left_to_the_node() -> None:
    with memory() as made:
        assert made.located.copy(Room(), (SIZE // 2,) * 2) == 0
        made.places = made.places._replace(codec=1)
        assert made.located.copy(Room(), None) == 0
        assert made.located.view_blocks(None, verify=False) is None


@pytest.mark.parametrize(
    "changes", [{"offsets": (0, 0, (2 << 20) - 1)}, {"slots": (0, 1, 16)}, {"frames": 0}]
)
def test_places_outside_the_memory_are_left_to_the_node(changes: dict[str, Any]) -> None:
    with memory() as made:
        made.places = made.places._replace(**changes)
        located = made.located
        for _ in range(2):
            assert located.copy(Room(), None) == 0
            assert located.view_blocks(None, verify=False) is None


def test_a_hit_that_is_sent_to_another_process_has_no_places() -> None:
    with memory() as made:
        hit = Hit(16, located=made.located)
        assert pickle.loads(pickle.dumps(hit)).located is None  # noqa: S301  # our own


def test_places_are_asked_for_while_somebody_reads() -> None:
    """Goal: who only looks blocks up does not pay for places, and who reads again gets them."""
    found = bulk.pack_found(bulk.LookupResult(0, 0, 0, [bulk.BlockState(1, 0, 0, 0, 0)]))
    flags: list[int] = []

    def script(peer: Peer) -> None:
        while True:
            asked = peer.take()
            flags.append(asked[0].flags)
            peer.answer(asked, found, count=1, flags=bulk.REPLY | bulk.LAST | bulk.DESCRIBE)

    with memory() as made, playing(script) as conn:
        conn.shared = made.shared

        def look() -> int:
            wait = timeouts()
            send_lookup(conn, [bytes(64)], 0)
            conn.receive_lookup(1, wait, 20.0)
            return flags[-1]

        assert look() == bulk.DESCRIBE | bulk.LOCATE
        made.shared.lookups_since_read = UNUSED_LOCATIONS_MAX
        assert look() == bulk.DESCRIBE
        made.located.copy(Room(), None)
        assert look() == bulk.DESCRIBE | bulk.LOCATE
