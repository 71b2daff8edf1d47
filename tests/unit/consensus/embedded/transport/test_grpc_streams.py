"""The send queue of a stream, and the replacement of one stream by another."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from kvorum.consensus.embedded.settings import FRAME_BYTES_MAX
from kvorum.consensus.embedded.transport.grpc_streams import (
    QUEUED_BYTES_MAX,
    PeerConfig,
    PeerConnection,
    StreamLinks,
    pump,
)
from kvorum.v1 import raft_pb2


@dataclass
class Handler:
    """Records the events of its links."""

    events: list[tuple[object, ...]] = field(default_factory=list)

    def connected(self, peer: str, epoch: int) -> None:
        self.events.append(("up", peer, epoch))

    def disconnected(self, peer: str, epoch: int) -> None:
        self.events.append(("down", peer, epoch))

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        self.events.append((peer, epoch, frame))


def links() -> tuple[StreamLinks, Handler]:
    """Links of the replica whose name sorts last, which opens no stream itself."""
    made = StreamLinks("g", "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    handler = Handler()
    made.start(handler)
    return made, handler


async def test_frames_are_sent_in_order_in_bounded_batches() -> None:
    connection = PeerConnection(1)
    frames = [bytes([number]) * (FRAME_BYTES_MAX // 2) for number in range(9)]
    for frame in frames:
        connection.put(frame)
    batches: list[list[bytes]] = []
    async for batch in connection.batches():
        batches.append(batch)
        if sum(map(len, batches)) == len(frames):
            connection.end()
    assert [frame for batch in batches for frame in batch] == frames
    assert max(sum(len(frame) for frame in batch) for batch in batches) <= 2 * FRAME_BYTES_MAX


async def test_send_queue_overflow_ends_the_connection() -> None:
    connection = PeerConnection(1)
    frame = bytes(1 << 20)
    ended = []
    for each in [frame] * (QUEUED_BYTES_MAX >> 20) + [b"x"]:
        connection.put(each)
        ended.append(connection.ended)
    assert ended == [False] * (QUEUED_BYTES_MAX >> 20) + [True]
    assert [batch async for batch in connection.batches()] == []


async def test_new_stream_replaces_the_older_one() -> None:
    made, handler = links()
    first, second = made.open("a"), made.open("a")
    assert first is not None
    assert second is not None
    assert (first.ended, second.ended) == (True, False)
    made.deliver("a", first, [b"late"])
    made.deliver("a", second, [b"1", b"2"])
    made.release("a", first)
    made.send("a", first.epoch, b"to nobody")
    made.release("a", second)
    assert handler.events == [
        ("up", "a", 1),
        ("down", "a", 1),
        ("up", "a", 2),
        ("a", 2, b"1"),
        ("a", 2, b"2"),
        ("down", "a", 2),
    ]


async def test_no_frame_is_delivered_after_disconnect() -> None:
    made, handler = links()
    connection = made.open("a")
    assert connection is not None
    made.disconnect("a", connection.epoch + 1)
    assert not connection.ended
    made.disconnect("a", connection.epoch)
    made.deliver("a", connection, [b"late"])
    assert handler.events == [("up", "a", 1)]


async def test_unknown_peers_and_closed_links_get_no_connection() -> None:
    made, handler = links()
    assert made.open("stranger") is None
    open_one = made.open("a")
    assert open_one is not None
    made.close()
    assert open_one.ended
    assert made.open("a") is None
    assert handler.events == [("up", "a", 1)]
    unstarted = StreamLinks("g", "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    assert unstarted.open("a") is None


async def messages(*batches: list[bytes], hold: bool) -> AsyncIterator[raft_pb2.ConnectRequest]:
    for frames in batches:
        yield raft_pb2.ConnectRequest(frames=frames)
    if hold:
        await asyncio.Event().wait()


async def test_pump_sends_and_receives_until_one_side_ends() -> None:
    connection = PeerConnection(1)
    written: list[list[bytes]] = []
    taken: list[list[bytes]] = []

    async def write(frames: list[bytes]) -> None:
        written.append(frames)
        connection.end()

    connection.put(b"out")
    async with asyncio.timeout(5):
        await pump(connection, messages([b"1", b"2"], [b"3"], hold=True), write, taken.append)
        assert (written, taken) == ([[b"out"]], [[b"1", b"2"], [b"3"]])
        other = PeerConnection(2)
        await pump(other, messages([b"4"], hold=False), write, taken.append)
    assert taken[-1] == [b"4"]


async def test_pump_ends_while_blocked_by_flow_control() -> None:
    connection = PeerConnection(1)

    async def write(_frames: list[bytes]) -> None:
        asyncio.get_running_loop().call_later(0.01, connection.end)
        await asyncio.Event().wait()  # flow control

    connection.put(b"out")
    async with asyncio.timeout(5):
        await pump(connection, messages(hold=True), write, lambda _: None)


async def test_pump_propagates_handler_errors() -> None:
    connection = PeerConnection(1)

    def fail(_frames: list[bytes]) -> None:
        raise ValueError("a defect")

    async def write(_frames: list[bytes]) -> None:
        raise AssertionError

    async with asyncio.timeout(5):
        with pytest.raises(ValueError, match="a defect"):
            await pump(connection, messages([b"1"], hold=True), write, fail)
