"""The raw socket's client and server, and with them the stream that the other clients share."""

from __future__ import annotations

import mmap
import random
import socket
import threading

import pytest

from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.clients.base import WrongBytesError, cut
from kvorum.tools.bench.clients.memcached import MemcachedClient
from kvorum.tools.bench.clients.raw_socket import SocketClient
from kvorum.tools.bench.results import KIB, MIB, Cell
from kvorum.tools.bench.servers.raw_socket import new_file, serve
from kvorum.tools.bench.stream import Stream, open_stream, receive_blocks

DATA = memoryview(random.Random(1).randbytes(4 * MIB))


@pytest.fixture(params=["plain", "tls"])
def served(request, tmp_path):
    files = Certificates(tmp_path).paths if request.param == "tls" else {}
    ours, theirs = socket.socketpair()
    file = new_file(len(DATA))
    buffer = memoryview(mmap.mmap(file, 0))
    thread = threading.Thread(target=serve, args=(theirs, files, file), daemon=True)
    thread.start()
    client = SocketClient(0, open_stream({"tls": files}, ours))
    yield client, buffer
    client.close()
    thread.join(30)


def open_slots(client, cell):
    calls = cut(DATA[: 2 * cell.call_bytes], cell.call_bytes)
    slots = [cut(call, cell.size_bytes) for call in calls]
    client.open(cell, slots)
    return slots


@pytest.mark.parametrize(
    "cell",
    [
        Cell(size_bytes=64 * KIB, count=9),
        Cell(size_bytes=600 * KIB, count=3, clients=2),
        Cell(size_bytes=MIB, count=1, crc=False),
    ],
    ids=["small", "larger-than-a-chunk", "unchecked"],
)
def test_get_returns_the_blocks_that_were_put(served, cell):
    client, _ = served
    into = memoryview(bytearray(cell.call_bytes))
    for slot, blocks in enumerate(open_slots(client, cell)):
        client.put(slot)
        client.lookup(slot)
        assert client.get(slot, into) == blocks


@pytest.mark.parametrize("offset", [0, 1_200 * KIB - 1])
def test_bit_flip_on_the_server_is_detected(served, offset):
    client, buffer = served
    cell = Cell(size_bytes=600 * KIB, count=2)
    open_slots(client, cell)
    client.put(0)
    buffer[offset] ^= 1
    with pytest.raises(WrongBytesError, match="CRC-32C"):
        client.get(0, memoryview(bytearray(cell.call_bytes)))


def test_a_miss_is_an_error_without_waiting_for_the_value():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        client = MemcachedClient(0, Stream(ours, {}))
        open_slots(client, Cell(size_bytes=KIB, count=1))
        theirs.sendall(b"END\r\n")
        with pytest.raises(WrongBytesError, match="END"):
            client.get(0, memoryview(bytearray(KIB)))


def test_unexpected_bytes_between_values_are_an_error():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"<ab?cd>")
        with pytest.raises(WrongBytesError, match="expected"):
            receive_blocks(
                Stream(ours, {}), cut(memoryview(bytearray(4)), 2), [b"<", b"|", b">"], crc=False
            )


def test_a_server_from_another_authority_is_refused(tmp_path):
    ours, theirs = socket.socketpair()
    files = Certificates(tmp_path / "a").paths
    thread = threading.Thread(target=serve, args=(theirs, files, new_file(1)), daemon=True)
    thread.start()
    with ours, pytest.raises(OSError, match="certificate"):
        open_stream({"tls": Certificates(tmp_path / "b").paths}, ours)
    thread.join(30)
