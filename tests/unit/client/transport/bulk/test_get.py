"""Getting: bytes count when they are what their writer stored, wherever the answer lies.

Method: a peer over a socket pair answers as it likes; the destination has guards around it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest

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
from kvorum.core.miss_reason import MissReason
from kvorum.v1 import bulk
from tests.unit.client.transport.bulk.peer import (
    INCARNATION,
    SIZE,
    Asked,
    Peer,
    Room,
    blocks,
    part,
    parts,
    playing,
    timeouts,
)

Script = Callable[[Peer], None]


def honest(data: list[bytes]) -> Script:
    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.answer(asked, parts(*map(part, data)), b"".join(data), count=len(data))

    return script


def test_blocks_land_in_their_places() -> None:
    data = list(blocks(5))
    room = Room(5)
    with playing(honest(data)) as conn:
        room.bulk_get(conn, timeouts()).run()
        assert conn.open
    assert [room.block(at) for at in range(5)] == data
    assert room.outcomes == dict.fromkeys(range(5), True)
    assert room.guarded()


def test_frames_of_an_answer_may_come_in_any_order() -> None:
    data = blocks(4)

    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.answer(
            asked,
            parts(*map(part, data[2:]), first=2),
            b"".join(data[2:]),
            count=2,
            flags=bulk.REPLY,
        )
        peer.answer(asked, parts(*map(part, data[:2])), b"".join(data[:2]), count=2)

    room = Room(4)
    with playing(script) as conn:
        room.bulk_get(conn, timeouts()).run()
    assert [room.block(at) for at in range(4)] == list(data)


@pytest.mark.parametrize("bit", [0, SIZE * 8 // 2, SIZE * 8 - 1])
def test_a_flipped_bit_is_found_and_reported_and_spoils_its_block_alone(bit: int) -> None:
    data = list(blocks(3))
    reported: list[list[bulk.GetItem]] = []

    def script(peer: Peer) -> None:
        asked = peer.take()
        wrong = bytearray(data[1])
        wrong[bit // 8] ^= 1 << bit % 8
        peer.answer(asked, parts(*map(part, data)), data[0] + wrong + data[2], count=3)
        report = peer.take()
        assert report[0].opcode == bulk.Opcode.REPORT
        reported.append(bulk.parse_read(report[0], report[1]).items)
        peer.answer(report, bulk.pack_verdicts([True]), count=1)

    room = Room(3)
    with playing(script) as conn:
        bulk_get = room.bulk_get(conn, timeouts())
        bulk_get.run()
        assert conn.open
    assert room.outcomes == {0: True, 1: MissReason.CHECKSUM, 2: True}
    assert (room.block(0), room.block(2)) == (data[0], data[2])
    assert (bulk_get.corrupt, [item.key[0] for item in reported[0]]) == (1, [1])


def test_a_miss_has_its_reason_and_the_others_their_bytes() -> None:
    data = blocks(3)

    def script(peer: Peer) -> None:
        body = parts(part(data[0]), bulk.Part(int(MissReason.EVICTED)), part(data[2]))
        peer.answer(peer.take(), body, data[0] + data[2], count=3)

    room = Room(3)
    with playing(script) as conn:
        room.bulk_get(conn, timeouts()).run()
    assert room.outcomes == {0: True, 1: MissReason.EVICTED, 2: True}
    assert (room.block(0), room.block(2)) == (data[0], data[2])


def test_a_block_that_another_answer_writes_is_passed_over() -> None:
    data = list(blocks(3))
    room = Room(3, claimed=lambda at: at != 1)
    before = room.block(1)
    with playing(honest(data)) as conn:
        room.bulk_get(conn, timeouts()).run()
        assert conn.open
    assert room.outcomes == {0: True, 1: False, 2: True}
    assert room.block(1) == before


@pytest.mark.parametrize(
    "lie",
    [
        pytest.param({"group": 2}, id="another group"),
        pytest.param(
            {"frame_sizes": (SIZE - 1, 1), "frame_crc32c": bytes(8)}, id="frames of other sizes"
        ),
    ],
)
def test_another_block_than_asked_for_is_passed_over(lie: dict[str, object]) -> None:
    data = blocks(2)

    def script(peer: Peer) -> None:
        body = parts(part(data[0], **lie), part(data[1]))
        peer.answer(peer.take(), body, b"".join(data), count=2)

    room = Room(2)
    before = room.block(0)
    with playing(script) as conn:
        bulk_get = room.bulk_get(conn, timeouts())
        bulk_get.run()
    assert room.outcomes == {0: MissReason.CHECKSUM, 1: True}
    assert (room.block(0), bulk_get.corrupt) == (before, 1)


def test_a_part_that_is_longer_than_its_place_is_not_written() -> None:
    data = [bytes(SIZE + 1), bytes(SIZE)]
    room = Room(2)
    before = room.block(0)
    with playing(honest(data)) as conn:
        room.bulk_get(conn, timeouts()).run()
    assert room.outcomes == {0: MissReason.CHECKSUM, 1: True}
    assert room.block(0) == before
    assert room.guarded()


def _twice(peer: Peer, asked: Asked) -> None:
    data = blocks(2)
    for _ in range(2):
        peer.answer(asked, parts(part(data[0])), data[0], count=1, flags=bulk.REPLY)


def _behind(peer: Peer, asked: Asked) -> None:
    data = blocks(1)[0]
    peer.answer(asked, parts(part(data), first=2), data, count=1)


def _short(peer: Peer, asked: Asked) -> None:
    data = blocks(1)[0]
    peer.answer(asked, parts(part(data)), data, count=1)


def _other_request(peer: Peer, asked: Asked) -> None:
    data = b"".join(blocks(2))
    body = parts(*map(part, blocks(2)))
    peer.answer(asked, body, data, count=2, request_id=asked[0].request_id + 1)


def _no_reply(peer: Peer, asked: Asked) -> None:
    peer.answer(asked, parts(*map(part, blocks(2))), b"".join(blocks(2)), count=2, flags=bulk.LAST)


def _other_opcode(peer: Peer, asked: Asked) -> None:
    peer.answer(asked, opcode=bulk.Opcode.PING)


def _other_payload(peer: Peer, asked: Asked) -> None:
    body = parts(*map(part, blocks(2)))
    peer.answer(asked, body, b"x" * 5, count=2)


def _huge(peer: Peer, asked: Asked) -> None:
    frame = bulk.pack_frame(asked[0].opcode, asked[0].request_id, b"", count=2**31)
    peer.socket.sendall(frame)


def _huge_body(peer: Peer, asked: Asked) -> None:
    body = b"x" * (limits.BULK_BODY_BYTES_MAX + 1)
    peer.socket.sendall(bulk.pack_frame(asked[0].opcode, asked[0].request_id, body)[:64])


def _noise(peer: Peer, asked: Asked) -> None:  # noqa: ARG001
    peer.socket.sendall(b"HTTP/1.1 400 Bad Request\r\n" * 8)


def _flipped_header(peer: Peer, asked: Asked) -> None:
    frame = bytearray(bulk.pack_frame(asked[0].opcode, asked[0].request_id, b"body"))
    frame[20] ^= 4
    peer.socket.sendall(frame)


def _flipped_body(peer: Peer, asked: Asked) -> None:
    body = parts(*map(part, blocks(2)))
    frame = bytearray(
        bulk.pack_frame(
            asked[0].opcode,
            asked[0].request_id,
            body,
            flags=bulk.REPLY | bulk.LAST,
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
        (_twice, ChecksumError),
        (_behind, ChecksumError),
        (_short, ChecksumError),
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
def test_an_answer_that_is_none_ends_the_channel(
    lie: Callable[[Peer, Asked], None], error: type[KvorumError]
) -> None:
    def script(peer: Peer) -> None:
        lie(peer, peer.take())
        peer.close()

    room = Room(2)
    with playing(script) as conn:
        with pytest.raises(error):
            room.bulk_get(conn, timeouts()).run()
        assert not conn.open
    assert room.guarded()


def test_another_life_of_the_node_is_not_heard() -> None:
    def script(peer: Peer) -> None:
        data = blocks(1)[0]
        peer.answer(peer.take(), parts(part(data)), data, count=1, incarnation=INCARNATION + 1)

    with playing(script) as conn, pytest.raises(IncarnationError):
        Room(1).bulk_get(conn, timeouts()).run()


@pytest.mark.parametrize("flags", [0, bulk.FATAL])
def test_an_error_is_the_answer_and_only_a_fatal_one_ends_the_channel(flags: int) -> None:
    error = OverloadedError("full", retry_after_s=0.5)

    def script(peer: Peer) -> None:
        asked = peer.take()
        flagged = bulk.REPLY | bulk.LAST | flags
        peer.answer(asked, bulk.pack_error(error), opcode=bulk.Opcode.ERROR, flags=flagged)

    with playing(script) as conn:
        with pytest.raises(OverloadedError) as caught:
            Room(1).bulk_get(conn, timeouts()).run()
        assert conn.open is not bool(flags)
    assert caught.value.retry_after_s == 0.5


@pytest.mark.parametrize("sent", [0, 10, 64, 80, 64 + 200 + SIZE])
def test_a_connection_that_breaks_keeps_what_came(sent: int) -> None:
    data = blocks(2)

    def script(peer: Peer) -> None:
        asked = peer.take()
        frame = bulk.pack_frame(
            bulk.Opcode.GET,
            asked[0].request_id,
            parts(*map(part, data)),
            flags=bulk.REPLY | bulk.LAST,
            incarnation=INCARNATION,
            count=2,
            payload_bytes=2 * SIZE,
        )
        peer.socket.sendall((frame + b"".join(data))[:sent])
        peer.close()

    room = Room(2)
    with playing(script) as conn:
        with pytest.raises(UnavailableError):
            room.bulk_get(conn, timeouts()).run()
        assert not conn.open
    assert True not in room.outcomes.values()
    assert room.guarded()


def test_a_node_that_stops_in_the_middle_costs_its_stall_and_no_more() -> None:
    def script(peer: Peer) -> None:
        asked = peer.take()
        peer.socket.sendall(struct.pack("<4s", b"KVB1"))
        peer.socket.recv(1)  # until the client gives up
        del asked

    with playing(script) as conn:
        with pytest.raises(DeadlineError, match="no progress"):
            Room(1).bulk_get(conn, timeouts(stall_s=0.05)).run()
        assert not conn.open


def test_a_node_that_does_not_begin_is_left_early() -> None:
    def script(peer: Peer) -> None:
        peer.take()

    with playing(script) as conn:
        with pytest.raises(DeadlineError, match="no response from"):
            Room(1).bulk_get(conn, timeouts(), first_wait_s=0.02).run()
        assert not conn.open
