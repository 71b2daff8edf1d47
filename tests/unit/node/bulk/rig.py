"""A bulk server over a real engine, and a minimal client that builds its frames directly.

The client blocks, so tests run it in a thread: `await rig.call(client.get, ...)`.
"""

from __future__ import annotations

import array
import asyncio
import hashlib
import mmap
import os
import socket
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.core import limits
from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.bulk.role import Role, shards_of
from kvorum.node.bulk.server import BulkServer, BulkServices, Endpoints
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.data.arena_replacement import ArenaReplacement
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import (
    DESCRIBE,
    HEADER_BYTES,
    LAST,
    REPLY,
    Header,
    Opcode,
    check_body,
    parse_header,
)
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.reads import GetItem, Part, Parts, pack_read, parse_parts
from kvorum.wire.frames.session import (
    ARENA_HEAD_BYTES,
    AuthResult,
    pack_auth,
    pack_open,
    parse_welcome,
)
from kvorum.wire.frames.writes import IF_ABSENT, PutItem, PutResult, pack_put, parse_results
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE, FakeNode, fake_node
from tests.unit.wire.packing import LookupResult, pack_frame, parse_found

ResultT = TypeVar("ResultT")

TOKEN: Final = b"\7" * limits.SESSION_TOKEN_BYTES
DIGEST: Final = bytes(range(32))
MIB: Final = 1 << 20
TIMEOUT_S: Final = 20.0


class Reply(NamedTuple):
    """One response frame."""

    header: Header
    body: bytes
    payload: bytes
    files: tuple[int, ...] = ()


def item(data: bytes, *sizes: int, key: bytes | None = None, **fields: Any) -> PutItem:
    """Return the `PutItem` for these bytes; it has one frame unless sizes are given."""
    key = os.urandom(limits.KEY_BYTES) if key is None else key
    cut = sizes or (len(data),)
    checksums = frame_checksums(memoryview(data), cut)
    values: dict[str, Any] = {
        "key": key,
        "parent": ROOT,
        "index": 0,
        "slot": slot_of(key),
        "part": 0,
        "parts": 1,
        "frame_sizes": tuple(cut),
        "frame_crc32c": struct.pack(f"<{len(cut)}I", *checksums),
        "size": len(data),
    }
    return PutItem(**(values | fields))


def wanted(one: PutItem, **fields: Any) -> GetItem:
    """Return the `GetItem` that reads a stored item."""
    return GetItem(one.key, one.part, 0, one.slot)._replace(**fields)


class Client:
    """A blocking connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.socket.settimeout(TIMEOUT_S)
        self.handle = 0
        self.next_id = 1
        self.files: tuple[int, ...] = ()

    @classmethod
    def tcp(cls, address: str) -> Client:
        host, _, port = address.rpartition(":")
        return cls(socket.create_connection((host, int(port)), TIMEOUT_S))

    @classmethod
    def unix(cls, path: str) -> Client:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        return cls(connection)

    def send(self, opcode: int, body: bytes = b"", payload: bytes = b"", **fields: Any) -> int:
        """Send one request; return its number."""
        request_id, self.next_id = self.next_id, self.next_id + 1
        fields.setdefault("handle", self.handle)
        fields.setdefault("payload_bytes", len(payload))
        self.socket.sendall(pack_frame(opcode, request_id, body, **fields) + payload)
        return request_id

    def receive(self) -> Reply:
        """Return the next frame.

        Raises:
            ConnectionError: the server closed the connection.
            KvorumError: the frame is an error.
        """
        data, files = self._head()
        header = parse_header(data)
        body = self._exactly(header.body_bytes)
        check_body(header, body)
        if header.opcode == Opcode.ERROR:
            raise parse_error(body)
        return Reply(header, body, self._exactly(header.payload_bytes), files)

    def round_trip(
        self, opcode: int, body: bytes = b"", payload: bytes = b"", **fields: Any
    ) -> Reply:
        """Send a request and return its single-frame response."""
        request_id = self.send(opcode, body, payload, **fields)
        reply = self.receive()
        assert reply.header.request_id == request_id
        assert reply.header.flags & REPLY
        return reply

    def open(self, token: bytes = TOKEN, name: str = SPACE.name) -> AuthResult:
        """Authenticate and open the namespace."""
        reply = self.round_trip(Opcode.AUTH, pack_auth(token, DIGEST))
        self.files = reply.files
        opened = self.round_trip(Opcode.OPEN, pack_open(OPAQUE.digest(), name))
        self.handle = opened.header.handle
        return parse_welcome(reply.body)

    def put(
        self, *items: PutItem, payload: bytes, condition: int = IF_ABSENT, **fields: Any
    ) -> list[PutResult]:
        body = pack_put(items, "rig", condition)
        reply = self.round_trip(Opcode.PUT, body, payload, count=len(items), **fields)
        return parse_results(reply.header, reply.body)

    def get(self, *items: GetItem, **fields: Any) -> list[tuple[Part, bytes]]:
        """Read items: each with its bytes."""
        body = pack_read(items, **fields)
        request_id = self.send(Opcode.GET, body, count=len(items))
        return self.parts(request_id)

    def parts(self, request_id: int) -> list[tuple[Part, bytes]]:
        """Return the response to a GET, which may span several frames."""
        out: list[tuple[Part, bytes]] = []
        while True:
            reply = self.receive()
            assert reply.header.request_id == request_id
            answer = parse_parts(reply.header, reply.body)
            assert answer.first == len(out)
            at = 0
            for part in answer.parts:
                out.append((part, reply.payload[at : at + part.size]))
                at += part.size
            if reply.header.flags & LAST:
                return out

    def view(self, *items: GetItem, view_ms: int = 0) -> Parts:
        body = pack_read(items, 0, view_ms)
        reply = self.round_trip(Opcode.VIEW, body, count=len(items))
        return parse_parts(reply.header, reply.body)

    def lookup(self, *keys: bytes, lease_ms: int = 0) -> LookupResult:
        body = pack_lookup(keys, lease_ms)
        reply = self.round_trip(Opcode.LOOKUP, body, count=len(keys), flags=DESCRIBE)
        return parse_found(reply.header, reply.body)

    def close(self) -> None:
        """End the connection at once."""
        for fd in self.files:
            os.close(fd)
        self.files = ()
        self.socket.close()

    def _head(self) -> tuple[bytes, tuple[int, ...]]:
        if self.socket.family != socket.AF_UNIX:
            return self._exactly(HEADER_BYTES), ()
        room = socket.CMSG_SPACE(4 * array.array("i").itemsize)
        data, ancillary, _, _ = self.socket.recvmsg(HEADER_BYTES, room)
        if not data:
            raise ConnectionError("closed")
        files = array.array("i")
        for _, _, value in ancillary:
            files.frombytes(value[: len(value) - len(value) % files.itemsize])
        return data + self._exactly(HEADER_BYTES - len(data)), tuple(files)

    def _exactly(self, count: int) -> bytes:
        data = bytearray(count)
        view, done = memoryview(data), 0
        while done < count:
            got = self.socket.recv_into(view[done:])
            if not got:
                raise ConnectionError("closed")
            done += got
        return bytes(data)


@dataclass(slots=True)
class Rig:
    """A running server."""

    fake_node: FakeNode
    sessions: Sessions
    role: Role
    server: BulkServer
    endpoints: Endpoints
    replacement: ArenaReplacement
    clients: list[Client] = field(default_factory=list)

    async def call(self, work: Callable[..., ResultT], *args: Any, **named: Any) -> ResultT:
        """Run a blocking function in a thread."""
        return await asyncio.to_thread(work, *args, **named)

    async def client(self, kind: str = "tcp", *, opened: bool = True) -> Client:
        """Return a new connection, with the namespace open."""
        ends = self.endpoints
        if kind == "tcp":
            client = await self.call(Client.tcp, ends.tcp_address)
        else:
            client = await self.call(Client.unix, ends.unix_path)
        self.clients.append(client)
        if opened:
            await self.call(client.open)
        return client

    async def settled(self) -> None:
        """Wait until nothing is held: no grant, no view, no staging.

        Raises:
            AssertionError: something is held for too long.
        """
        for _ in range(400):
            status = self.server.status()
            held = ("granted_bytes", "staged_bytes", "views")
            if not any(status[name] for name in held) and not self.fake_node.open_grants:
                return
            await asyncio.sleep(0.01)
        raise AssertionError((self.server.status(), self.fake_node.open_grants))

    def flip(self, data: bytes) -> None:
        """Flip a bit of these bytes in the arena."""
        arena = self.fake_node.arena
        at = bytes(arena.view(0, arena.capacity)).index(data)
        arena.view(at + len(data) // 2, 1)[0] ^= 1


class OnDemandTier:
    """A cold tier made of one function, which neither reads ahead nor writes."""

    def __init__(self, promote):
        self._promote = promote

    async def promote(self, namespace, keys, _purpose, _following):
        await self._promote(namespace, keys)

    def read_ahead(self, *_):
        pass

    def next_round(self):
        return None


@asynccontextmanager
async def running(
    memory: int = 16 * MIB, promote: Any = None, forwarder: Any = None, **settings: Any
) -> AsyncIterator[Rig]:
    """Run a server with one session and one namespace."""
    made = fake_node(memory)
    sessions = Sessions(made.driver.clock.now_ms)
    sessions.open(hashlib.sha256(TOKEN).digest(), SPACE.tenant, made.driver.clock.now_ms() + 60_000)
    owners = shards_of([0] * limits.SLOTS)
    role = Role("rig-a-0", "a", 0, 7, DIGEST, owners)
    replacement = ArenaReplacement(made.driver, made.arena)
    tier = promote and OnDemandTier(promote)
    services = BulkServices(
        cold_tier=tier,
        promoter=tier,
        on_element_type=lambda *_: None,
        forwarder=forwarder,
        relay=None,
        replace_arena=replacement.start,
    )
    server = BulkServer(made.driver, made.arena, sessions, role, BulkSettings(**settings), services)
    rig = Rig(made, sessions, role, server, await server.start(), replacement)
    try:
        yield rig
        for client in rig.clients:
            client.close()
        await rig.settled()
    finally:
        for client in rig.clients:
            client.close()
        await replacement.close()
        await server.close()


def map_file(fd: int, size: int, *, writable: bool = False) -> memoryview:
    """Map a descriptor that came with a response."""
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
    return memoryview(mmap.mmap(fd, size, mmap.MAP_SHARED, protection))


def map_arena(fd: int, capacity: int) -> memoryview:
    """Map a node's arena; offsets count from its beginning."""
    return map_file(fd, ARENA_HEAD_BYTES + capacity)[ARENA_HEAD_BYTES:]


def refused(results: Sequence[PutResult]) -> list[type[KvorumError] | None]:
    """Return the error type of each item of a store, or None."""
    return [None if result.error is None else type(result.error) for result in results]
