"""The raw socket does the checks that Kvorum does, on both ends."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest

from kvorum.cli.bench.clients.base import WrongBytesError, cut
from kvorum.cli.bench.clients.raw_socket import SocketClient
from kvorum.cli.bench.results import KIB, Cell
from kvorum.cli.bench.servers.raw_socket import Connection

SIZE = 64 * KIB
DATA = memoryview(bytes(range(256)) * (6 * SIZE // 256))
SLOTS = [cut(DATA[: 3 * SIZE], SIZE), cut(DATA[3 * SIZE :], SIZE)]


@pytest.fixture
def served() -> Iterator[tuple[SocketClient, Connection]]:
    ours, theirs = socket.socketpair()
    connection = Connection(theirs)
    thread = threading.Thread(target=connection.serve, daemon=True)
    thread.start()
    lane = SocketClient(ours)
    yield lane, connection
    lane.close()
    thread.join(30)


@pytest.mark.parametrize("crc", [True, False])
def test_what_is_put_comes_back(served: tuple[SocketClient, Connection], crc: bool) -> None:
    lane, _ = served
    lane.open(Cell(size_bytes=SIZE, count=3, crc=crc), SLOTS)
    into = memoryview(bytearray(3 * SIZE))
    for slot, blocks in enumerate(SLOTS):
        lane.put(slot)
        lane.lookup(slot)
        assert lane.get(slot, into) == list(blocks)


def test_a_bit_that_flips_on_the_server_is_found(served: tuple[SocketClient, Connection]) -> None:
    lane, connection = served
    lane.open(Cell(size_bytes=SIZE, count=3), SLOTS)
    lane.put(0)
    connection._buffer[SIZE + 5] ^= 1
    with pytest.raises(WrongBytesError, match="CRC-32C"):
        lane.get(0, memoryview(bytearray(3 * SIZE)))


def test_a_bit_that_flips_on_the_way_in_is_found(
    served: tuple[SocketClient, Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    lane, _ = served
    lane.open(Cell(size_bytes=SIZE, count=3), SLOTS)
    monkeypatch.setattr("kvorum.cli.bench.clients.raw_socket.crc32c", lambda _: 1)
    with pytest.raises(WrongBytesError, match="server reported"):
        lane.put(0)
