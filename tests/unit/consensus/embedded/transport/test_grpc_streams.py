"""A replica's connections: which are accepted, and the replacement of one by another."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field

from kvorum.consensus.embedded.transport.grpc_streams import PeerConfig, StreamLinks
from kvorum.consensus.embedded.transport.shared_stream import PeerConnection, SharedStream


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


def links(group: str = "g") -> tuple[StreamLinks, Handler]:
    """Links of the replica whose name sorts last, which opens no stream itself."""
    made = StreamLinks(group, "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    handler = Handler()
    made.start(handler)
    return made, handler


def connect(made: StreamLinks, peer: str = "a") -> PeerConnection | None:
    return SharedStream(peer, {}).connect(made)


async def test_new_connection_replaces_the_older_one() -> None:
    made, handler = links()
    first, second = connect(made), connect(made)
    assert first is not None
    assert second is not None
    assert (first.ended, second.ended) == (True, False)
    made.send("a", first.epoch, b"late")
    assert not second.frames
    made.deliver("a", second, b"1")
    made.disconnect("a", first.epoch)
    await asyncio.sleep(0)
    assert not second.ended
    made.disconnect("a", second.epoch)
    await asyncio.sleep(0)
    assert handler.events == [
        ("up", "a", 1),
        ("down", "a", 1),
        ("up", "a", 2),
        ("a", 2, b"1"),
        ("down", "a", 2),
    ]


async def test_unknown_peers_and_closed_links_get_no_connection() -> None:
    made, handler = links()
    assert connect(made, "stranger") is None
    connection = connect(made)
    assert connection is not None
    made.close()
    assert connection.ended
    assert connect(made) is None
    await asyncio.sleep(0)
    assert handler.events == [("up", "a", 1)]
    unstarted = StreamLinks("g", "z", PeerConfig({"a": "127.0.0.1:1"}, None, ()), random.Random(1))
    assert connect(unstarted) is None
