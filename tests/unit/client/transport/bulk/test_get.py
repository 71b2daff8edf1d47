"""`BulkGet` accepts only verified bytes and never writes outside the destination.

Method: a scripted peer responds over a socket pair; the destination has guard bytes around it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest

from kvorum.client.transport.block_outcome import RECEIVED, YIELDED
from kvorum.core import limits
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import FATAL, LAST, REPLY, Opcode
from kvorum.wire.frames.reads import GetItem, Part, pack_verdicts, parse_read
from tests.unit.wire.connections.peer import (
    INCARNATION,
    SIZE,
    GuardedDestination,
    Peer,
    Request,
    blocks,
    part,
    parts,
    scripted_connection,
    timeouts,
)
from tests.unit.wire.packing import pack_frame

Script = Callable[[Peer], None]


def valid_response(data: list[bytes]) -> Script:
    def script(peer: Peer) -> None:
        request = peer.take()
        peer.answer(request, parts(*map(part, data)), b"".join(data), count=len(data))

    return script


def test_blocks_are_written_to_their_positions() -> None:
    data = list(blocks(5))
    target = GuardedDestination(5)
    with scripted_connection(valid_response(data)) as conn:
        target.bulk_get(conn, timeouts()).run()
        assert conn.open
    assert [target.block(at) for at in range(5)] == data
    assert target.outcomes == dict.fromkeys(range(5), RECEIVED)
    assert target.guarded()


def test_frames_of_an_answer_may_come_in_any_order() -> None:
    data = blocks(4)

    def script(peer: Peer) -> None:
        request = peer.take()
        peer.answer(
            request,
            parts(*map(part, data[2:]), first=2),
            b"".join(data[2:]),
            count=2,
            flags=REPLY,
        )
        peer.answer(request, parts(*map(part, data[:2])), b"".join(data[:2]), count=2)

    target = GuardedDestination(4)
    with scripted_connection(script) as conn:
        target.bulk_get(conn, timeouts()).run()
    assert [target.block(at) for at in range(4)] == list(data)


@pytest.mark.parametrize("bit", [0, SIZE * 8 // 2, SIZE * 8 - 1])
def test_flipped_bit_fails_only_its_block_and_is_reported_to_the_node(bit: int) -> None:
    data = list(blocks(3))
    reported: list[list[GetItem]] = []

    def script(peer: Peer) -> None:
        request = peer.take()
        wrong = bytearray(data[1])
        wrong[bit // 8] ^= 1 << bit % 8
        peer.answer(request, parts(*map(part, data)), data[0] + wrong + data[2], count=3)
        report = peer.take()
        assert report[0].opcode == Opcode.REPORT
        reported.append(parse_read(report[0], report[1]).items)
        peer.answer(report, pack_verdicts([True]), count=1)

    target = GuardedDestination(3)
    with scripted_connection(script) as conn:
        bulk_get = target.bulk_get(conn, timeouts())
        bulk_get.run()
        assert conn.open
    assert target.outcomes == {0: RECEIVED, 1: MissReason.CHECKSUM, 2: RECEIVED}
    assert (target.block(0), target.block(2)) == (data[0], data[2])
    assert (bulk_get.corrupt, [item.key[0] for item in reported[0]]) == (1, [1])


def test_miss_keeps_its_reason_and_other_blocks_are_received() -> None:
    data = blocks(3)

    def script(peer: Peer) -> None:
        body = parts(part(data[0]), Part(int(MissReason.EVICTED)), part(data[2]))
        peer.answer(peer.take(), body, data[0] + data[2], count=3)

    target = GuardedDestination(3)
    with scripted_connection(script) as conn:
        target.bulk_get(conn, timeouts()).run()
    assert target.outcomes == {0: RECEIVED, 1: MissReason.EVICTED, 2: RECEIVED}
    assert (target.block(0), target.block(2)) == (data[0], data[2])


def test_block_claimed_by_another_response_is_skipped() -> None:
    data = list(blocks(3))
    target = GuardedDestination(3, claimed=lambda at: at != 1)
    before = target.block(1)
    with scripted_connection(valid_response(data)) as conn:
        target.bulk_get(conn, timeouts()).run()
        assert conn.open
    assert target.outcomes == {0: RECEIVED, 1: YIELDED, 2: RECEIVED}
    assert target.block(1) == before


@pytest.mark.parametrize(
    "lie",
    [
        pytest.param({"group": 2}, id="another group"),
        pytest.param(
            {"frame_sizes": (SIZE - 1, 1), "frame_crc32c": bytes(8)}, id="frames of other sizes"
        ),
    ],
)
def test_block_with_wrong_group_or_frame_sizes_is_skipped_as_corrupt(
    lie: dict[str, object],
) -> None:
    data = blocks(2)

    def script(peer: Peer) -> None:
        body = parts(part(data[0], **lie), part(data[1]))
        peer.answer(peer.take(), body, b"".join(data), count=2)

    target = GuardedDestination(2)
    before = target.block(0)
    with scripted_connection(script) as conn:
        bulk_get = target.bulk_get(conn, timeouts())
        bulk_get.run()
    assert target.outcomes == {0: MissReason.CHECKSUM, 1: RECEIVED}
    assert (target.block(0), bulk_get.corrupt) == (before, 1)


def test_oversized_part_is_not_written() -> None:
    data = [bytes(SIZE + 1), bytes(SIZE)]
    target = GuardedDestination(2)
    before = target.block(0)
    with scripted_connection(valid_response(data)) as conn:
        target.bulk_get(conn, timeouts()).run()
    assert target.outcomes == {0: MissReason.CHECKSUM, 1: RECEIVED}
    assert target.block(0) == before
    assert target.guarded()


def _duplicate_part(peer: Peer, request: Request) -> None:
    data = blocks(2)
    for _ in range(2):
        peer.answer(request, parts(part(data[0])), data[0], count=1, flags=REPLY)


def _position_out_of_range(peer: Peer, request: Request) -> None:
    data = blocks(1)[0]
    peer.answer(request, parts(part(data), first=2), data, count=1)


def _missing_part(peer: Peer, request: Request) -> None:
    data = blocks(1)[0]
    peer.answer(request, parts(part(data)), data, count=1)


def _other_request(peer: Peer, request: Request) -> None:
    data = b"".join(blocks(2))
    body = parts(*map(part, blocks(2)))
    peer.answer(request, body, data, count=2, request_id=request[0].request_id + 1)


def _no_reply(peer: Peer, request: Request) -> None:
    peer.answer(request, parts(*map(part, blocks(2))), b"".join(blocks(2)), count=2, flags=LAST)


def _other_opcode(peer: Peer, request: Request) -> None:
    peer.answer(request, opcode=Opcode.PING)


def _other_payload(peer: Peer, request: Request) -> None:
    body = parts(*map(part, blocks(2)))
    peer.answer(request, body, b"x" * 5, count=2)


def _huge(peer: Peer, request: Request) -> None:
    frame = pack_frame(request[0].opcode, request[0].request_id, b"", count=2**31)
    peer.socket.sendall(frame)


def _huge_body(peer: Peer, request: Request) -> None:
    body = b"x" * (limits.BULK_BODY_BYTES_MAX + 1)
    peer.socket.sendall(pack_frame(request[0].opcode, request[0].request_id, body)[:64])


def _noise(peer: Peer, request: Request) -> None:  # noqa: ARG001
    peer.socket.sendall(b"HTTP/1.1 400 Bad Request\r\n" * 8)


def _flipped_header(peer: Peer, request: Request) -> None:
    frame = bytearray(pack_frame(request[0].opcode, request[0].request_id, b"body"))
    frame[20] ^= 4
    peer.socket.sendall(frame)


def _flipped_body(peer: Peer, request: Request) -> None:
    body = parts(*map(part, blocks(2)))
    frame = bytearray(
        pack_frame(
            request[0].opcode,
            request[0].request_id,
            body,
            flags=REPLY | LAST,
            incarnation=INCARNATION,
            count=2,
            payload_bytes=2 * SIZE,
        )
    )
    frame[70] ^= 1
    peer.socket.sendall(frame)


@pytest.mark.parametrize(
    ("lie", "error"),
    [
        (_duplicate_part, ChecksumError),
        (_position_out_of_range, ChecksumError),
        (_missing_part, ChecksumError),
        (_other_request, ChecksumError),
        (_no_reply, ChecksumError),
        (_other_opcode, ChecksumError),
        (_other_payload, InvalidArgumentError),
        (_huge, InvalidArgumentError),
        (_huge_body, InvalidArgumentError),
        (_noise, InvalidArgumentError),
        (_flipped_header, ChecksumError),
        (_flipped_body, ChecksumError),
    ],
)
def test_malformed_response_closes_the_connection(
    lie: Callable[[Peer, Request], None], error: type[KvorumError]
) -> None:
    def script(peer: Peer) -> None:
        lie(peer, peer.take())
        peer.close()

    target = GuardedDestination(2)
    with scripted_connection(script) as conn:
        with pytest.raises(error):
            target.bulk_get(conn, timeouts()).run()
        assert not conn.open
    assert target.guarded()


def test_response_from_another_incarnation_is_rejected() -> None:
    def script(peer: Peer) -> None:
        data = blocks(1)[0]
        peer.answer(peer.take(), parts(part(data)), data, count=1, incarnation=INCARNATION + 1)

    with scripted_connection(script) as conn, pytest.raises(IncarnationError):
        GuardedDestination(1).bulk_get(conn, timeouts()).run()


@pytest.mark.parametrize("flags", [0, FATAL])
def test_error_response_is_raised_and_closes_the_connection_only_if_fatal(flags: int) -> None:
    error = OverloadedError("full", retry_after_s=0.5)

    def script(peer: Peer) -> None:
        request = peer.take()
        flagged = REPLY | LAST | flags
        peer.answer(request, pack_error(error), opcode=Opcode.ERROR, flags=flagged)

    with scripted_connection(script) as conn:
        with pytest.raises(OverloadedError) as caught:
            GuardedDestination(1).bulk_get(conn, timeouts()).run()
        assert conn.open is not bool(flags)
    assert caught.value.retry_after_s == 0.5


@pytest.mark.parametrize("sent", [0, 10, 64, 80, 64 + 200 + SIZE])
def test_truncated_response_raises_unavailable_and_confirms_no_block(sent: int) -> None:
    data = blocks(2)

    def script(peer: Peer) -> None:
        request = peer.take()
        frame = pack_frame(
            Opcode.GET,
            request[0].request_id,
            parts(*map(part, data)),
            flags=REPLY | LAST,
            incarnation=INCARNATION,
            count=2,
            payload_bytes=2 * SIZE,
        )
        peer.socket.sendall((frame + b"".join(data))[:sent])
        peer.close()

    target = GuardedDestination(2)
    with scripted_connection(script) as conn:
        with pytest.raises(UnavailableError):
            target.bulk_get(conn, timeouts()).run()
        assert not conn.open
    assert RECEIVED not in target.outcomes.values()
    assert target.guarded()


def test_stall_during_a_response_times_out() -> None:
    def script(peer: Peer) -> None:
        request = peer.take()
        peer.socket.sendall(struct.pack("<4s", b"KVB1"))
        peer.socket.recv(1)  # until the client gives up
        del request

    with scripted_connection(script) as conn:
        with pytest.raises(DeadlineError, match="no progress"):
            GuardedDestination(1).bulk_get(conn, timeouts(stall_s=0.05)).run()
        assert not conn.open


def test_missing_response_times_out_after_the_first_wait() -> None:
    def script(peer: Peer) -> None:
        peer.take()

    with scripted_connection(script) as conn:
        with pytest.raises(DeadlineError, match="no response from"):
            GuardedDestination(1).bulk_get(conn, timeouts(), first_wait_s=0.02).run()
        assert not conn.open
