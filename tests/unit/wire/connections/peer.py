"""A scripted fake of the node's end of a bulk connection, which may violate the protocol."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from kvorum.client.buffers.destinations import PackedDestination
from kvorum.client.config.settings import Transport
from kvorum.client.transport.block_outcome import BlockOutcome
from kvorum.client.transport.bulk import lookup
from kvorum.client.transport.bulk.get import BulkGet, GetRequest
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.core.checksum import crc32c
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.stream import SocketStream, Timeouts
from kvorum.wire.frames.header import HEADER_BYTES, LAST, REPLY, Header, check_body, parse_header
from kvorum.wire.frames.reads import GetItem, Part, Parts, pack_parts
from kvorum.wire.stream import open_stream
from tests.unit.wire.packing import pack_frame

NODE: Final = "peer-a-0"
INCARNATION: Final = 7
DIGEST: Final = bytes(range(32))
TIMEOUT_S: Final = 20.0
SIZE: Final = 1_000
GUARD: Final = 0xA5

Request = tuple[Header, bytes, bytes]


def timeouts(end_s: float = TIMEOUT_S, stall_s: float = TIMEOUT_S) -> Timeouts:
    """Return timeouts that start now."""
    return Timeouts(time.monotonic() + end_s, stall_s)


def send_lookup(conn: Connection, keys: Sequence[bytes], lease_ms: int = 0) -> None:
    """Send a plain lookup with handle 1."""
    lookup.send_lookup(conn, 1, LookupQuery(None, tuple(keys), lease_ms), timeouts())


class Peer:
    """The node's end of a connection."""

    def __init__(self) -> None:
        self.socket, theirs = socket.socketpair()
        self.socket.settimeout(TIMEOUT_S)
        self.conn = Connection(
            SocketStream(open_stream(theirs), NODE), Endpoint(Transport.TCP, "x:1"), DIGEST
        )
        self.conn.incarnation = INCARNATION

    def take(self) -> Request:
        """Return the next request: header, body and payload."""
        header = parse_header(self._exactly(HEADER_BYTES))
        body = self._exactly(header.body_bytes)
        check_body(header, body)
        return header, body, self._exactly(header.payload_bytes)

    def answer(
        self, request: Request, body: bytes = b"", payload: bytes = b"", **fields: Any
    ) -> None:
        """Respond to a request; `fields` overrides any header field."""
        values: dict[str, Any] = {
            "opcode": request[0].opcode,
            "request_id": request[0].request_id,
            "flags": REPLY | LAST,
            "incarnation": INCARNATION,
            "payload_bytes": len(payload),
        }
        self.socket.sendall(pack_frame(body=body, **(values | fields)) + payload)

    def close(self) -> None:
        """End the connection."""
        self.socket.close()

    def _exactly(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            got = self.socket.recv(count - len(data))
            if not got:
                raise ConnectionError("closed")
            data += got
        return data


@contextmanager
def scripted_connection(script: Callable[[Peer], None]) -> Iterator[Connection]:
    """Yield a connection whose peer follows a script."""
    peer = Peer()

    def play() -> None:
        try:
            script(peer)
        except OSError:
            return  # the client has closed the connection, as it should

    thread = threading.Thread(target=play)
    thread.start()
    try:
        yield peer.conn
    finally:
        peer.conn.close()
        thread.join(TIMEOUT_S)
        peer.close()
    assert not thread.is_alive()


def part(data: bytes, **fields: Any) -> Part:
    """Return the descriptor of a single-frame part with these bytes."""
    values: dict[str, Any] = {
        "miss": 0,
        "group": 1,
        "size": len(data),
        "frame_sizes": (len(data),),
        "frame_crc32c": struct.pack("<I", crc32c(data)),
    }
    return Part(**(values | fields))


def parts(*described: Part, first: int = 0, **fields: Any) -> bytes:
    """Return the body of one frame of a GET response."""
    values = {"slot": 0, "generation": 0, "lease_ms": 0, "lease_expires_unix_ms": 0} | fields
    return pack_parts(Parts(first, parts=list(described), **values))


@dataclass
class GuardedDestination:
    """A destination surrounded by guard bytes, and the outcome of each position."""

    count: int
    outcomes: dict[int, BlockOutcome] = field(default_factory=dict)
    claimed: Callable[[int], bool] = lambda _: True

    def __post_init__(self) -> None:
        self.memory = np.full(SIZE * (self.count + 2), GUARD, dtype=np.uint8)
        inside = self.memory[SIZE:-SIZE].data
        sizes = [SIZE] * self.count
        self.destination = PackedDestination(inside, sizes, None, "uint8")

    def bulk_get(self, conn: Connection, wait: Timeouts, first_wait_s: float = 20.0) -> BulkGet:
        """Return a GET of all positions."""
        request = GetRequest(
            items=[GetItem(bytes([at]) * 64, 0, 1) for at in range(self.count)],
            positions=range(self.count),
            frame_sizes=(SIZE,),
            handle=1,
            lease_incarnation=0,
            destination=self.destination,
            claim=self.claimed,
            done=self.outcomes.__setitem__,
        )
        return BulkGet(conn, request, wait, first_wait_s)

    def block(self, at: int) -> bytes:
        """Return the bytes of a position."""
        return self.memory[SIZE * (at + 1) : SIZE * (at + 2)].tobytes()

    def guarded(self) -> bool:
        """Return whether the guard bytes on both sides are intact."""
        outside = (self.memory[:SIZE], self.memory[-SIZE:])
        return all(bool((edge == GUARD).all()) for edge in outside)


def blocks(count: int, seed: int = 0) -> Sequence[bytes]:
    """Return random blocks of `SIZE` bytes."""
    random = np.random.default_rng(seed)
    return [random.bytes(SIZE) for _ in range(count)]
