"""Connections share a stream's messages, but not their queues or their ends.

Method: the accepting side of a stream, whose peer is a queue of messages and a list of responses.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvorum.consensus.embedded.transport.shared_stream import (
    BATCH_BYTES_MAX,
    NOTICES_MAX,
    QUEUED_BYTES_MAX,
    SharedStream,
)
from kvorum.v1.raft_pb2 import ConnectionEvent, ConnectRequest, ConnectResponse
from tests.unit.consensus.embedded.transport.test_grpc_streams import links

MIB = bytes(1 << 20)


class Accepted:
    """A stream from "a" with connection 0 of group "g", and connection 1 of group "h"."""

    def __init__(self) -> None:
        self.g, self.g_handler = links("g")
        self.h, self.h_handler = links("h")
        self.stream = SharedStream("a", {"g": self.g, "h": self.h})
        self.written: list[ConnectResponse] = []
        self.may_write = asyncio.Event()
        self.may_write.set()
        self.incoming: asyncio.Queue[ConnectRequest | None] = asyncio.Queue()
        self.stream.connect(self.g)
        self.task = asyncio.create_task(self.stream.run(self._read(), self._write))

    async def _read(self) -> AsyncIterator[ConnectRequest]:
        while (message := await self.incoming.get()) is not None:
            yield message

    async def _write(self, frames: list[bytes], events: list[ConnectionEvent]) -> None:
        await self.may_write.wait()
        self.written.append(ConnectResponse(frames=frames, events=events))

    async def receive(self, *events: ConnectionEvent, frames: tuple[bytes, ...] = ()) -> None:
        self.incoming.put_nowait(ConnectRequest(frames=frames, events=events))
        await settle()


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.fixture
async def node() -> AsyncIterator[Accepted]:
    node = Accepted()
    await node.receive(ConnectionEvent(connection=1, group="h"))
    yield node
    node.stream.end()
    await asyncio.wait([node.task])


async def test_frames_of_two_groups_share_a_message(node: Accepted) -> None:
    node.g.send("a", 1, b"g1")
    node.h.send("a", 1, b"h1")
    await node.receive(ConnectionEvent(connection=1, frame=b"h2"), frames=(b"g2",))
    event = ConnectionEvent(connection=1, frame=b"h1")
    assert node.written == [ConnectResponse(frames=[b"g1"], events=[event])]
    assert node.g_handler.events[1:] == [("a", 1, b"g2")]
    assert node.h_handler.events[1:] == [("a", 1, b"h2")]


async def test_a_heartbeat_overtakes_the_backlog_of_another_group(node: Accepted) -> None:
    backlog = [bytes([number]) + MIB for number in range(9)]
    for frame in backlog:
        node.g.send("a", 1, frame)
    node.h.send("a", 1, b"heartbeat")
    await settle()
    assert [event.frame for event in node.written[0].events] == [b"heartbeat"]
    assert [frame for message in node.written for frame in message.frames] == backlog
    assert max(message.ByteSize() for message in node.written) < 2 * BATCH_BYTES_MAX


async def test_queue_overflow_ends_only_that_connection(node: Accepted) -> None:
    for _ in range(QUEUED_BYTES_MAX // len(MIB) + 1):
        node.g.send("a", 1, MIB)
    await node.receive(ConnectionEvent(connection=1, frame=b"h"), frames=(b"late",))
    assert node.written == [ConnectResponse(events=[ConnectionEvent(connection=0, end=True)])]
    assert node.g_handler.events[1:] == [("down", "a", 1)]
    assert node.h_handler.events[1:] == [("a", 1, b"h")]


async def test_a_group_connects_again_without_frames_of_its_old_connection(node: Accepted) -> None:
    await node.receive(
        ConnectionEvent(connection=1, end=True),
        ConnectionEvent(connection=2, group="h"),
        ConnectionEvent(connection=1, frame=b"old"),
        ConnectionEvent(connection=2, frame=b"new"),
    )
    assert node.h_handler.events[1:] == [("down", "a", 1), ("up", "a", 2), ("a", 2, b"new")]


async def test_an_unknown_group_is_refused(node: Accepted) -> None:
    await node.receive(ConnectionEvent(connection=2, group="unknown"))
    assert node.written == [ConnectResponse(events=[ConnectionEvent(connection=2, end=True)])]
    assert not node.stream.ended


async def test_a_reused_number_ends_the_stream(node: Accepted) -> None:
    await node.receive(ConnectionEvent(connection=0, group="h"))
    assert node.task.done()


async def test_unread_refusals_end_the_stream(node: Accepted) -> None:
    node.may_write.clear()
    numbers = range(2, NOTICES_MAX + 3)
    await node.receive(*(ConnectionEvent(connection=number, group="?") for number in numbers))
    assert node.task.done()


async def test_a_blocked_stream_ends_with_its_last_connection(node: Accepted) -> None:
    node.may_write.clear()
    node.g.disconnect("a", 1)
    await settle()
    assert not node.task.done()
    node.h.disconnect("a", 1)
    await settle()
    assert node.task.done()


async def test_all_connections_end_with_the_stream(node: Accepted) -> None:
    node.incoming.put_nowait(None)
    await settle()
    assert node.g_handler.events[1:] == node.h_handler.events[1:] == [("down", "a", 1)]


async def test_an_error_of_a_replica_is_raised(
    node: Accepted, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ValueError("a defect")

    monkeypatch.setattr(node.g_handler, "received", fail)
    await node.receive(frames=(b"1",))
    with pytest.raises(ValueError, match="a defect"):
        await node.task
