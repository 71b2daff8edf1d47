"""`Connection`: late responses are skipped, and a protocol violation closes it."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import threading
from pathlib import Path

import numpy as np
import pytest

from kvorum.client.config.settings import Transport
from kvorum.client.transport.bulk.get import contains
from kvorum.client.transport.bulk.lookup import receive_lookup
from kvorum.client.transport.bulk.put import put
from kvorum.client.transport.store_messages import PutBatch
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.lookups.block_states import STATE
from kvorum.system.memory import memfd
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import (
    DESCRIBE,
    FATAL,
    HEADER_BYTES,
    LAST,
    NODE_FEATURES,
    REPLY,
    Opcode,
    parse_header,
)
from kvorum.wire.frames.reads import Part, Parts
from kvorum.wire.frames.session import (
    ARENA_HEAD_BYTES,
    AuthResult,
    OpenArgs,
    ViewLease,
    pack_welcome,
    parse_open,
)
from kvorum.wire.frames.writes import IF_ABSENT, PutItem, PutResult, pack_results
from tests.unit.wire.connections.peer import (
    DIGEST,
    NODE,
    Peer,
    scripted_connection,
    send_lookup,
    timeouts,
)
from tests.unit.wire.packing import BlockState, LookupResult, pack_found, pack_frame

KEYS = (bytes(64), bytes([1]) * 64)
FOUND = LookupResult(2, 1_000, 5, [BlockState(0, 0, 1, 10, 3), BlockState(1, 0, 0, 0, 0)])


def answer_lookup(peer: Peer, found: LookupResult = FOUND) -> None:
    request = peer.take()
    flags = REPLY | LAST | DESCRIBE
    peer.answer(request, pack_found(found), flags=flags, count=len(found.states))


def lookup_blocks(conn: Connection, lease_ms: int, wait_s: float) -> LookupResult | None:
    """Look up two blocks and wait up to `wait_s` for the response."""
    wait = timeouts()
    send_lookup(conn, KEYS, lease_ms)
    response = receive_lookup(conn, len(KEYS), wait, wait_s)
    if response is None:
        return None
    states = [BlockState(*state) for state in STATE.iter_unpack(response.states)]
    lease = response.lease
    return LookupResult(response.present, lease.duration_ms, lease.expires_unix_ms, states)


def test_lookup_returns_the_nodes_result() -> None:
    with scripted_connection(answer_lookup) as conn:
        assert lookup_blocks(conn, 1_000, 5.0) == FOUND


def test_late_response_is_skipped_and_the_connection_stays_open() -> None:
    later = threading.Event()

    def script(peer: Peer) -> None:
        first, _, _ = peer.take()
        later.wait(5.0)
        body = pack_found(LookupResult(0, 0, 0, []))
        peer.answer((first, b"", b""), body)
        answer_lookup(peer)

    with scripted_connection(script) as conn:
        assert lookup_blocks(conn, 0, 0.01) is None
        assert conn.open
        later.set()
        assert lookup_blocks(conn, 0, 5.0) == FOUND


def test_too_many_outstanding_responses_close_the_connection() -> None:
    def script(peer: Peer) -> None:
        for _ in range(9):
            peer.take()

    with scripted_connection(script) as conn:
        for _ in range(5):
            assert lookup_blocks(conn, 0, 0.0) is None
        assert not conn.open


@pytest.mark.parametrize("count", [0, 1, 3])
def test_lookup_response_with_the_wrong_block_count_closes_the_connection(count: int) -> None:
    found = LookupResult(0, 0, 0, [BlockState(1, 0, 0, 0, 0)] * count)
    with scripted_connection(lambda peer: answer_lookup(peer, found)) as conn:
        with pytest.raises(ChecksumError):
            lookup_blocks(conn, 0, 5.0)
        assert not conn.open


def test_extra_bytes_after_a_lookup_response_are_rejected() -> None:
    def script(peer: Peer) -> None:
        answer_lookup(peer)

    def twice(peer: Peer) -> None:
        request = peer.take()
        flags = REPLY | LAST | DESCRIBE
        frame = pack_frame(
            request[0].opcode,
            request[0].request_id,
            pack_found(FOUND),
            flags=flags,
            count=2,
            incarnation=7,
        )
        peer.socket.sendall(frame + frame)

    with scripted_connection(twice) as conn, pytest.raises(ChecksumError, match="extra bytes"):
        lookup_blocks(conn, 0, 5.0)
    with scripted_connection(script) as conn:
        lookup_blocks(conn, 0, 5.0)


def test_a_namespace_is_opened_once() -> None:
    opened = []

    def script(peer: Peer) -> None:
        request = peer.take()
        opened.append(parse_open(request[1]))
        peer.answer(request, handle=9)

    with scripted_connection(script) as conn:
        digest = bytes([3]) * 64
        assert [conn.handle("ns", digest, timeouts()) for _ in range(3)] == [9, 9, 9]
    assert opened == [OpenArgs(bytes([3]) * 64, "ns")]


def test_abort_interrupts_a_call_in_another_thread() -> None:
    def script(peer: Peer) -> None:
        peer.take()
        peer.take()

    with scripted_connection(script) as conn:
        timer = threading.Timer(0.05, conn.abort)
        timer.start()
        with pytest.raises(UnavailableError, match="aborted"):
            conn.call(Opcode.PING, b"", timeouts())
        assert not conn.open
        timer.join()


# ------------------------------------------------------------ stores


def batch(*data: bytes) -> PutBatch:
    items = [
        PutItem(
            key=bytes([at]) * 64,
            parent=bytes(64),
            index=at,
            slot=0,
            part=0,
            parts=1,
            frame_sizes=(len(array),),
            frame_crc32c=struct.pack("<I", crc32c(array)),
            size=len(array),
        )
        for at, array in enumerate(data)
    ]
    return PutBatch(items, [[memoryview(array)] for array in data], "w", IF_ABSENT, 1)


def test_put_sends_its_bytes_in_order_and_returns_every_result() -> None:
    got: list[bytes] = []
    results = [PutResult(1, None, 1, 5, ("a",), 2), PutResult(2, None, 1, 6, ("a",), 2)]

    def script(peer: Peer) -> None:
        request = peer.take()
        got.append(request[2])
        peer.answer(request, pack_results(results), count=2)

    data = (os.urandom(300_000), os.urandom(7))
    with scripted_connection(script) as conn:
        assert put(conn, lambda _: [batch(*data)], timeouts()) == results
    assert got == [b"".join(data)]


@pytest.mark.parametrize("count", [0, 1, 3])
def test_wrong_result_count_closes_the_connection(count: int) -> None:
    def script(peer: Peer) -> None:
        results = [PutResult(1)] * count
        peer.answer(peer.take(), pack_results(results), count=count)

    with scripted_connection(script) as conn:
        with pytest.raises((InternalError, InvalidArgumentError)):
            put(conn, lambda _: [batch(b"a", b"b")], timeouts())
        assert not conn.open


def test_put_rejected_during_the_send_raises_and_closes_the_connection() -> None:
    def script(peer: Peer) -> None:
        header = parse_header(peer.socket.recv(HEADER_BYTES))
        request = (header, b"", b"")
        flags = REPLY | LAST | FATAL
        body = pack_error(TooLargeError("too much"))
        peer.answer(request, body, opcode=Opcode.ERROR, flags=flags)
        peer.socket.shutdown(0)

    with scripted_connection(script) as conn:
        with pytest.raises(KvorumError) as caught:
            put(conn, lambda _: [batch(bytes(8 << 20))], timeouts(stall_s=0.3))
        assert not conn.open
    assert isinstance(caught.value, TooLargeError | UnavailableError | DeadlineError)


# ------------------------------------------------------------ welcome and shared memory


def welcome(**changes: object) -> AuthResult:
    fields: dict[str, object] = {
        "session_ms": 1, "requests_max": 1, "handles_max": 1, "board_slots": 4,
        "arena_bytes": 4_096, "stage_bytes_max": 0, "part_bytes_max": 1, "node": NODE, "zone": "a",
    }  # fmt: skip
    return AuthResult(**(fields | changes))  # type: ignore[arg-type]


def test_another_node_behind_the_address_is_refused(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    server = socket.socket(socket.AF_UNIX)
    server.bind(path)
    server.listen()

    def serve() -> None:
        peer = Peer()
        peer.close()
        peer.conn.close()
        peer.socket, _ = server.accept()
        flags = REPLY | LAST | NODE_FEATURES
        peer.answer(peer.take(), pack_welcome(welcome(node="other-a-0")), flags=flags)
        peer.close()

    thread = threading.Thread(target=serve)
    thread.start()
    with pytest.raises(IncarnationError):
        Connection.connect(Endpoint(Transport.UNIX, path), NODE, bytes(32), DIGEST, timeouts())
    thread.join()
    server.close()


def memory(size: int, *, sealed: bool = True) -> int:
    """Return a memfd that holds an arena or a board of `size` bytes."""
    size += ARENA_HEAD_BYTES
    fd = memfd.create("test")
    os.ftruncate(fd, size)
    if sealed:
        fcntl.fcntl(fd, 1033, 0x0002 | 0x0004)
    return fd


def test_unsealed_or_short_shared_memory_is_not_mapped() -> None:
    good, short, open_ended = memory(4_096), memory(8), memory(4_096, sealed=False)
    shared = SharedMemory(welcome(), 7, [good, memory(16)])
    assert not shared.arena.flags.writeable
    for descriptors in ([short, good], [open_ended, good], [good, short], [good]):
        with pytest.raises(InternalError):
            SharedMemory(welcome(board_slots=4_000), 7, descriptors)


def test_lease_is_valid_until_its_slot_generation_changes() -> None:
    board = memory(16)
    shared = SharedMemory(welcome(), 7, [memory(4_096), board])
    leases = [ViewLease(2, 9)]
    os.pwrite(board, np.array([0, 0, 9, 0], dtype="<u4").tobytes(), 0)
    assert shared.valid(leases)
    os.pwrite(board, struct.pack("<I", 10), 8)
    assert not shared.valid(leases)
    inside = Parts(0, 3, 1, 0, 0, [Part(0, offset=4_000, size=96)])
    assert contains(shared, inside)
    assert not contains(shared, inside._replace(slot=4))
    assert not contains(shared, inside._replace(parts=[Part(0, offset=4_000, size=97)]))


def test_pipelined_put_responses_may_arrive_in_any_order() -> None:
    def script(peer: Peer) -> None:
        request = [peer.take() for _ in range(3)]
        for at in (2, 0, 1):
            peer.answer(request[at], pack_results([PutResult(1, None, 1, at + 1)]), count=1)

    with scripted_connection(script) as conn:
        batches = [batch(bytes([at]) * 9) for at in range(3)]
        stored = put(conn, lambda _: batches, timeouts())
    assert [result.group for result in stored] == [1, 2, 3]


def test_rejected_put_batch_leaves_the_connection_open() -> None:
    def script(peer: Peer) -> None:
        request = [peer.take() for _ in range(3)]
        body = pack_error(TooLargeError("too much"))
        for at in (1, 0, 2):
            if at == 1:
                peer.answer(request[at], body, opcode=Opcode.ERROR)
            else:
                peer.answer(request[at], pack_results([PutResult(1)]), count=1)

    with scripted_connection(script) as conn:
        batches = [batch(bytes([at]) * 9) for at in range(3)]
        with pytest.raises(TooLargeError) as caught:
            put(conn, lambda _: batches, timeouts())
        assert conn.open
        assert caught.value is conn.node_error
