"""What waits to be sent over a stream, and streams that take one another's place."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from kvorum.consensus.embedded.settings import FRAME_BYTES_MAX
from kvorum.consensus.embedded.transport.grpc_streams import (
    QUEUED_BYTES_MAX,
    Connection,
    PeerConfig,
    StreamLinks,
    pump,
)
from kvorum.v1 import raft_pb2


@dataclass
class Handler:
    """Writes down what its links tell."""

    told: list[tuple[object, ...]] = field(default_factory=list)

    def connected(self, peer: str, epoch: int) -> None:
        self.told.append(("up", peer, epoch))

    def disconnected(self, peer: str, epoch: int) -> None:
        self.told.append(("down", peer, epoch))

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        self.told.append((peer, epoch, frame))


def links() -> tuple[StreamLinks, Handler]:
    """Links of the last by name, which opens no stream itself."""
    made = StreamLinks("g", "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    handler = Handler()
    made.start(handler)
    return made, handler


async def test_frames_leave_in_order_and_in_bounded_messages() -> None:
    connection = Connection(1)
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


async def test_too_much_that_waits_ends_the_connection() -> None:
    connection = Connection(1)
    frame = bytes(1 << 20)
    ended = []
    for each in [frame] * (QUEUED_BYTES_MAX >> 20) + [b"x"]:
        connection.put(each)
        ended.append(connection.ended)
    assert ended == [False] * (QUEUED_BYTES_MAX >> 20) + [True]
    assert [batch async for batch in connection.batches()] == []


async def test_a_new_stream_takes_the_place_of_the_older_one() -> None:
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
    assert handler.told == [
        ("up", "a", 1),
        ("down", "a", 1),
        ("up", "a", 2),
        ("a", 2, b"1"),
        ("a", 2, b"2"),
        ("down", "a", 2),
    ]


async def test_nothing_is_heard_after_a_connection_was_given_up() -> None:
    made, handler = links()
    connection = made.open("a")
    assert connection is not None
    made.disconnect("a", connection.epoch + 1)
    assert not connection.ended
    made.disconnect("a", connection.epoch)
    made.deliver("a", connection, [b"late"])
    assert handler.told == [("up", "a", 1)]


async def test_strangers_and_closed_links_get_no_connection() -> None:
    made, handler = links()
    assert made.open("stranger") is None
    open_one = made.open("a")
    assert open_one is not None
    made.close()
    assert open_one.ended
    assert made.open("a") is None
    assert handler.told == [("up", "a", 1)]
    unstarted = StreamLinks("g", "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    assert unstarted.open("a") is None


async def messages(*batches: list[bytes], hold: bool) -> AsyncIterator[raft_pb2.ConnectRequest]:
    for frames in batches:
        yield raft_pb2.ConnectRequest(frames=frames)
    if hold:
        await asyncio.Event().wait()


async def test_a_pump_carries_both_ways_until_one_side_ends() -> None:
    connection = Connection(1)
    written: list[list[bytes]] = []
    taken: list[list[bytes]] = []

    async def write(frames: list[bytes]) -> None:
        written.append(frames)
        connection.end()

    connection.put(b"out")
    async with asyncio.timeout(5):
        await pump(connection, messages([b"1", b"2"], [b"3"], hold=True), write, taken.append)
        assert (written, taken) == ([[b"out"]], [[b"1", b"2"], [b"3"]])
        other = Connection(2)
        await pump(other, messages([b"4"], hold=False), write, taken.append)
    assert taken[-1] == [b"4"]


async def test_a_pump_ends_though_its_peer_takes_nothing() -> None:
    connection = Connection(1)

    async def write(_frames: list[bytes]) -> None:
        asyncio.get_running_loop().call_later(0.01, connection.end)
        await asyncio.Event().wait()  # flow control

    connection.put(b"out")
    async with asyncio.timeout(5):
        await pump(connection, messages(hold=True), write, lambda _: None)


async def test_what_a_pump_meets_is_raised() -> None:
    connection = Connection(1)

    def fail(_frames: list[bytes]) -> None:
        raise ValueError("a defect")

    async def write(_frames: list[bytes]) -> None:
        raise AssertionError

    async with asyncio.timeout(5):
        with pytest.raises(ValueError, match="a defect"):
            await pump(connection, messages([b"1"], hold=True), write, fail)
