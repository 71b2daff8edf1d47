"""`ShmLocations`: located blocks are read without a request while their leases are valid."""

from __future__ import annotations

import math
import os
import pickle
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvorum.client.buffers.destinations import PackedDestination
from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.transport.bulk.lookup import UNUSED_LOCATIONS_MAX, receive_lookup
from kvorum.client.types.results import Hit, SharedLeases
from kvorum.core.checksum import crc32c
from kvorum.node.bulk.shm import shared_file
from kvorum.system.memory import huge_pages
from kvorum.wire.connections import shared_memory
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.frames.header import DESCRIBE, LAST, LOCATE, REPLY
from kvorum.wire.frames.session import ARENA_HEAD_BYTES, AuthResult
from kvorum.wire.frames.shm_locations import Locations, pack_places
from tests.unit.wire.connections.peer import Peer, scripted_connection, send_lookup, timeouts
from tests.unit.wire.packing import BlockState, LookupResult, pack_found

SIZE = 300_000
OFFSETS = (4_096, 512_000, 812_000)
DATA = tuple(os.urandom(SIZE) for _ in OFFSETS)


@dataclass
class Memory:
    """A node's arena and lease board, and the locations of three blocks."""

    shared: SharedMemory
    arena: memoryview
    board: memoryview
    places: Locations

    @property
    def located(self) -> ShmLocations:
        *layout, slots, generations, offsets, sums = self.places
        entries = list(zip(slots, generations, offsets, strict=True))
        return ShmLocations(self.shared, pack_places(layout, entries, [sums]), len(DATA))  # type: ignore[arg-type]


@contextmanager
def memory() -> Iterator[Memory]:
    arena_fd, file = shared_file("arena", ARENA_HEAD_BYTES + (2 << 20), writable=True)
    arena = file[ARENA_HEAD_BYTES:]
    board_fd, board = shared_file("board", 64, writable=True)
    welcome = AuthResult(1, 1, 1, 16, 2 << 20, 0, 1, "n", "z")
    shared = SharedMemory(welcome, 1, (arena_fd, board_fd))
    os.close(arena_fd)
    os.close(board_fd)
    words = board.cast("I")
    for slot, (offset, data) in enumerate(zip(OFFSETS, DATA, strict=True)):
        arena[offset : offset + SIZE], words[slot] = data, slot + 1
    sums = b"".join(struct.pack("<I", crc32c(data)) for data in DATA)
    yield Memory(shared, arena, words, Locations(0, 1, SIZE, (0, 1, 2), (1, 2, 3), OFFSETS, sums))


class HookedDestination(PackedDestination):
    """A destination that runs a hook before each write."""

    def __init__(self, before: Callable[[], object] = lambda: None) -> None:
        self.memory = bytearray(SIZE * len(DATA))
        self.before = before
        super().__init__(memoryview(self.memory), [SIZE] * len(DATA), None, "uint8")

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        self.before()
        return super().place(begin, end, size)


def test_located_blocks_can_be_copied_and_viewed() -> None:
    with memory() as made:
        destination = HookedDestination()
        assert made.located.copy(destination, (SIZE,)) == 3 * SIZE
        assert destination.memory == b"".join(DATA)
        views = made.located.view_blocks(None, verify=True)
        assert views is not None
        assert [bytes(block) for block in views] == list(DATA)


def test_block_invalidated_during_the_copy_is_discarded() -> None:
    with memory() as made:
        located = made.located

        def invalidate() -> None:
            made.board[1] += 1

        assert located.copy(HookedDestination(invalidate), None) == 0
        assert located.copy(HookedDestination(), None) == 0
        assert located.view_blocks(None, verify=False) is None


@pytest.mark.parametrize("at", [0, SIZE - 1])
def test_flipped_bit_is_detected(at: int) -> None:
    with memory() as made:
        made.arena[OFFSETS[2] + at] ^= 1
        assert made.located.copy(HookedDestination(), None) == 0
        assert made.located.view_blocks(None, verify=True) is None


def test_encoded_blocks_and_other_frame_sizes_are_not_read_directly() -> None:
    with memory() as made:
        assert made.located.copy(HookedDestination(), (SIZE // 2,) * 2) == 0
        made.places = made.places._replace(codec=1)
        assert made.located.copy(HookedDestination(), None) == 0
        assert made.located.view_blocks(None, verify=False) is None


@pytest.mark.parametrize(
    "changes", [{"offsets": (0, 0, (2 << 20) - 1)}, {"slots": (0, 1, 16)}, {"frames": 0}]
)
def test_out_of_range_locations_are_not_read(changes: dict[str, Any]) -> None:
    with memory() as made:
        made.places = made.places._replace(**changes)
        located = made.located
        for _ in range(2):
            assert located.copy(HookedDestination(), None) == 0
            assert located.view_blocks(None, verify=False) is None


def test_pickled_hit_drops_its_locations() -> None:
    with memory() as made:
        hit = Hit(16, located=made.located)
        assert pickle.loads(pickle.dumps(hit)).located is None  # noqa: S301  # our own


def test_lookups_request_locations_only_while_they_are_used() -> None:
    """Goal: a lookup-only client stops requesting locations and resumes after a read."""
    found = pack_found(LookupResult(0, 0, 0, [BlockState(1, 0, 0, 0, 0)]))
    flags: list[int] = []

    def script(peer: Peer) -> None:
        while True:
            request = peer.take()
            flags.append(request[0].flags)
            peer.answer(request, found, count=1, flags=REPLY | LAST | DESCRIBE)

    with memory() as made, scripted_connection(script) as conn:
        conn.shared = made.shared

        def lookup_flags() -> int:
            wait = timeouts()
            send_lookup(conn, [bytes(64)], 0)
            receive_lookup(conn, 1, wait, 20.0)
            return flags[-1]

        assert lookup_flags() == DESCRIBE | LOCATE
        made.shared.lookups_since_read = UNUSED_LOCATIONS_MAX
        assert lookup_flags() == DESCRIBE
        made.located.copy(HookedDestination(), None)
        assert lookup_flags() == DESCRIBE | LOCATE


def test_the_arena_is_mapped_read_only_at_a_huge_page_boundary() -> None:
    with memory() as made:
        arena = made.shared.arena
        assert (arena.ctypes.data - ARENA_HEAD_BYTES) % (2 << 20) == 0
        with pytest.raises(ValueError, match="WRITEABLE"):
            arena.flags.writeable = True


def is_file_backed(array):
    begin = array.ctypes.data
    for line in Path("/proc/self/maps").read_text().splitlines():
        low, high = (int(address, 16) for address in line.split()[0].split("-"))
        if low < begin + array.nbytes and begin < high and "memfd:" in line:
            return True
    return False


def test_detaching_releases_the_file_and_leaves_views_readable(monkeypatch):
    monkeypatch.setattr(huge_pages, "_REPLACE_STEP_BYTES", 768 << 10)
    with memory() as made:
        located = made.located
        blocks = located.view_blocks(None, verify=True)
        assert is_file_backed(made.shared.arena)
        made.shared.detach()
        assert not is_file_backed(made.shared.arena)
        assert not any(block.any() for block in blocks)
        assert not made.shared.valid(located.leases)
        assert located.view_blocks(None, verify=False) is None


def test_leases_end_before_the_first_byte_becomes_zero(monkeypatch):
    with memory() as made:
        states = []

        def detach(mapping):
            huge_pages.detach(mapping)
            states.append((made.shared.valid([(0, 1)]), made.shared.arena.any()))

        monkeypatch.setattr(shared_memory, "detach", detach)
        assert made.located.copy(HookedDestination(made.shared.detach), None) == 0
        assert states == [(False, True), (False, False)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("has_view", [False, True])
def test_a_forked_child_keeps_the_arena_only_for_a_view(has_view):
    with memory() as made:
        if has_view:
            SharedLeases(made.shared, [], math.inf, lambda: None)
        child = os.fork()
        if not child:
            os._exit(is_file_backed(made.shared.arena))
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == has_view
        assert made.located.copy(HookedDestination(), None) == SIZE * len(DATA)
