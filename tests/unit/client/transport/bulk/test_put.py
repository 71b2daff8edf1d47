"""A single-batch put, over the connection or through the staging area.

Method: a scripted peer acts as the node; the tests check its input and the caller's result.
"""

from __future__ import annotations

import os
import struct
from dataclasses import replace

import pytest

from kvorum.client.transport.bulk.put import put, put_one
from kvorum.client.transport.store_messages import PutBatch
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, InternalError, InvalidArgumentError, OverloadedError
from kvorum.system.memory import memfd
from kvorum.wire.connections.shared_memory import StagingArea
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import LAST, REPLY, TRAILER, Opcode
from kvorum.wire.frames.writes import (
    IF_ABSENT,
    REFUSED,
    PutItem,
    PutResult,
    pack_results,
    parse_put,
    with_store_bytes,
)
from tests.unit.wire.connections.peer import Peer, scripted_connection, timeouts
from tests.unit.wire.packing import pack_frame

STORED = PutResult(1, None, 1, 5, ("a",), 2)


def batch(*data: bytes) -> PutBatch:
    items = [
        PutItem(bytes([at]) * 64, bytes(64), at, 0, 0, 1, (len(one),), bytes(4), size=len(one))
        for at, one in enumerate(data)
    ]
    return PutBatch(items, [[memoryview(one)] for one in data], "w", IF_ABSENT, 1)


def area(size: int) -> StagingArea:
    """Return a staging area that is not shared with a node."""
    descriptor = memfd.create("test")
    os.ftruncate(descriptor, size)
    stage = StagingArea(descriptor, size)
    os.close(descriptor)
    return stage


def test_single_batch_is_sent_with_its_payload_and_checksums() -> None:
    data, got = (os.urandom(5_000), b"x"), []

    def script(peer: Peer) -> None:
        request = peer.take()
        got.append(request)
        peer.answer(request, pack_results([STORED, STORED]), count=2)

    with scripted_connection(script) as conn:
        assert put(conn, lambda _: [batch(*data)], timeouts()) == [STORED, STORED]
        assert conn.open
    header, body, payload = got[0]
    assert payload == b"".join(data)
    items = parse_put(header, body).items
    assert [item.frame_crc32c for item in items] == [struct.pack("<I", crc32c(x)) for x in data]
    assert [item.offset for item in items] == [0, 0]


def test_rejection_is_reported_per_item() -> None:
    refused = PutResult(REFUSED, OverloadedError("full"))

    def script(peer: Peer) -> None:
        peer.answer(peer.take(), pack_results([STORED, refused]), count=2)

    with scripted_connection(script) as conn:
        results = put(conn, lambda _: [batch(b"a", b"b")], timeouts())
        assert conn.open
    assert [result.outcome for result in results] == [1, REFUSED]
    assert isinstance(results[1].error, OverloadedError)


def test_node_error_leaves_the_connection_usable() -> None:
    def script(peer: Peer) -> None:
        peer.answer(peer.take(), pack_error(OverloadedError("full")), opcode=Opcode.ERROR)
        peer.answer(peer.take(), pack_results([STORED]), count=1)

    with scripted_connection(script) as conn:
        with pytest.raises(OverloadedError) as caught:
            put(conn, lambda _: [batch(b"a")], timeouts())
        assert caught.value is conn.node_error
        assert conn.open
        assert put(conn, lambda _: [batch(b"a")], timeouts()) == [STORED]


@pytest.mark.parametrize("count", [0, 2])
def test_wrong_result_count_closes_the_connection(count: int) -> None:
    def script(peer: Peer) -> None:
        peer.answer(peer.take(), pack_results([STORED] * count), count=count)

    with scripted_connection(script) as conn:
        with pytest.raises((InternalError, InvalidArgumentError)):
            put(conn, lambda _: [batch(b"a")], timeouts())
        assert not conn.open


def test_extra_bytes_after_a_put_response_are_rejected() -> None:
    def script(peer: Peer) -> None:
        header, _, _ = peer.take()
        frame = pack_frame(
            header.opcode,
            header.request_id,
            pack_results([STORED]),
            flags=REPLY | LAST,
            incarnation=7,
            count=1,
        )
        peer.socket.sendall(frame + frame)

    with scripted_connection(script) as conn, pytest.raises(ChecksumError, match="extra bytes"):
        put(conn, lambda _: [batch(b"a")], timeouts())


def test_staged_bytes_are_at_the_item_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    data, got = (os.urandom(700_001), os.urandom(9)), []
    stage = area(1 << 20)
    monkeypatch.setattr("kvorum.client.transport.bulk.put._stage", lambda *_: stage)

    def script(peer: Peer) -> None:
        request = peer.take()
        got.append(request)
        peer.answer(request, pack_results([STORED, STORED]), count=2)

    with scripted_connection(script) as conn:
        results = put(conn, lambda _: [batch(*data)], timeouts())
    assert results == [STORED, STORED]
    header, body, payload = got[0]
    assert (header.opcode, payload) == (Opcode.COMMIT, b"")
    array = stage.array
    for item, sent in zip(parse_put(header, body).items, data, strict=True):
        staged = array[item.offset : item.offset + item.size].tobytes()
        assert staged == sent
        assert item.frame_crc32c == struct.pack("<I", crc32c(sent))


def test_payload_larger_than_the_staging_area_is_sent_over_the_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    got, stage = [], area(4_096)

    def script(peer: Peer) -> None:
        request = peer.take()
        got.append(request)
        peer.answer(request, pack_results([STORED]), count=1)

    with scripted_connection(script) as conn:
        monkeypatch.setattr("kvorum.client.transport.bulk.put._stage", lambda *_: stage)
        assert put(conn, lambda _: [batch(bytes(5_000))], timeouts()) == [STORED]
    assert got[0][0].opcode == Opcode.PUT
    assert got[0][2] == bytes(5_000)


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize(("count", "parts"), [(1, 1), (1, 2), (2, 1), (2, 2)])
def test_a_large_batch_uses_a_checksum_trailer(count: int, parts: int, is_pipelined: bool) -> None:
    data, got = memoryview(os.urandom(2_500_000)), []
    sums = struct.pack("<2I", crc32c(data[:1_500_000]), crc32c(data[1_500_000:]))
    large = batch(*[bytes(data)] * count)
    shape = {"parts": parts, "frame_sizes": (1_500_000, 1_000_000), "frame_crc32c": bytes(8)}
    items = [item._replace(**shape) for item in large.items]
    runs = [[data[:7], data[7:2_000_000], data[2_000_000:]]] * count
    large = replace(large, items=items, runs=runs)

    def script(peer: Peer) -> None:
        got.append(peer.take())
        peer.answer(got[0], with_store_bytes(pack_results([STORED] * count), 9), count=count)

    with scripted_connection(script) as conn:
        if is_pipelined:
            results = put(conn, lambda _: [large], timeouts())
        else:
            results = put_one(conn, large, timeouts())
        assert (results, conn.store_bytes) == ([STORED] * count, 9)
    header, body, payload = got[0]
    declared = {item.frame_crc32c for item in parse_put(header, body).items}
    assert payload == bytes(data) * count + sums * count
    assert (header.flags, declared) == (TRAILER, {bytes(8)})
