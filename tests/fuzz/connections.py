"""Fuzzes whole connections to a real bulk server, several at once, over each transport.

A connection pipelines a random script of requests, in pieces of random size. Half of the scripts
are intact, and must get the right response to every request. The others are damaged or cut off, and
must get well-formed frames until the connection ends. Afterwards the server may hold no memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import select
import socket
import ssl
import struct
import tempfile
import time
from collections import Counter
from pathlib import Path

from kvorum.core.checksum import crc32c
from kvorum.core.errors import DeadlineError, InternalError, OverloadedError
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import (
    DESCRIBE,
    HEADER_BYTES,
    LAST,
    TRAILER,
    Opcode,
    check_body,
    parse_header,
)
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.reads import pack_read, parse_parts
from kvorum.wire.frames.session import pack_auth, pack_open
from kvorum.wire.frames.writes import pack_put, parse_results
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import DIGEST, MIB, TOKEN, Client, item, running, wanted
from tests.unit.node.bulk.test_server_tls import Certificates
from tests.unit.node.fake_node import OPAQUE, SPACE
from tests.unit.wire.packing import pack_frame

DATA = random.Random(0).randbytes(4 * MIB)
SIZES = (1, 63, 4_000, 16_320, 70_000, 600_000, 2 * MIB + 7)
SIZE_WEIGHTS = (4, 4, 8, 4, 8, 2, 1)
PIECES = (1, 7, 64, 1_000, 20_000, MIB, 8 * MIB)
CONCURRENT = 4
TIMEOUT_S = 120.0
RESET = struct.pack("ii", 1, 0)


class Script:
    """The bytes that one connection sends, and what it expects."""

    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        self.data = bytearray()
        self.starts = []
        self.expected = {}  # by request id: the opcode, and its items or body
        self.cancelled = set()
        self.blocks = []
        self.add(Opcode.AUTH, pack_auth(TOKEN, DIGEST))
        self.add(Opcode.OPEN, pack_open(OPAQUE.digest(), SPACE.name))
        makers = (self.put, self.put, self.get, self.get, self.lookup, self.ping, self.refused)
        self.put()
        for _ in range(draw.randrange(12)):
            draw.choice(makers)()
        self.is_intact = draw.random() < 0.5
        if not self.is_intact:
            self.damage()

    def add(self, opcode, body, payload=b"", about=None, **fields):
        request_id = len(self.starts) + 1
        self.starts.append(len(self.data))
        size = len(payload)
        self.data += pack_frame(opcode, request_id, body, handle=1, payload_bytes=size, **fields)
        self.data += payload
        self.expected[request_id] = opcode, about
        return request_id

    def put(self):
        draw, blocks = self.random, []
        for _ in range(draw.choice((1, 1, 2, 5, 70))):
            sizes = SIZES if len(blocks) < 5 else SIZES[:3]
            (size,) = draw.choices(sizes, SIZE_WEIGHTS[: len(sizes)])
            data = DATA[(start := draw.randrange(MIB)) : start + size]
            frames = (size,) if size < 2 else (cut := draw.randrange(1, size), size - cut)
            blocks.append((item(data, *frames, key=draw.randbytes(64)), data))
        if self.blocks and draw.random() < 0.3:  # its payload is discarded
            blocks.insert(draw.randrange(len(blocks) + 1), draw.choice(self.blocks))
        self.blocks += blocks
        items, payload, flags = [one for one, _ in blocks], b"".join(d for _, d in blocks), 0
        if len(items) == 1 and draw.random() < 0.5:
            payload, flags = payload + items[0].frame_crc32c, TRAILER
        body = pack_put(items, "fuzz")
        self.add(Opcode.PUT, body, payload, blocks, count=len(items), flags=flags)

    def get(self):
        blocks = self.random.choices(self.blocks, k=self.random.choice((1, 1, 3, 80)))
        body = pack_read([wanted(one) for one, _ in blocks])
        request_id = self.add(Opcode.GET, body, about=blocks, count=len(blocks))
        if self.random.random() < 0.2:
            self.cancelled.add(request_id)
            self.data += pack_frame(Opcode.CANCEL, request_id)

    def lookup(self):
        keys = [self.blocks[0][0].key] * self.random.choice((1, 300, 2_000))
        self.add(Opcode.LOOKUP, pack_lookup(keys), count=len(keys), flags=DESCRIBE)

    def ping(self):
        body = self.random.randbytes(self.random.randrange(65))
        self.add(Opcode.PING, body, about=body)

    def refused(self):
        self.expected[self.add(99, b"", DATA[: self.random.choice(SIZES)])] = Opcode.ERROR, None

    def damage(self):
        draw, data = self.random, self.data
        start, kind = draw.choice(self.starts), draw.random()
        if kind < 0.4:  # a header that passes its checksum
            data[start + draw.randrange(4, 56)] = draw.choice((0, 1, 16, 255, draw.randrange(256)))
            data[start + 60 : start + 64] = crc32c(data[start : start + 60]).to_bytes(4, "little")
            return
        at = min(start + draw.choice((0, 30, 64, 200, draw.randrange(MIB))), len(data) - 1)
        if kind < 0.6:
            data[at] ^= 1 << draw.randrange(8)
        elif kind < 0.8:
            del data[at : at + draw.choice((1, 64, len(data)))]
        else:
            data[at:at] = draw.randbytes(draw.choice((1, 64, 1_000)))


class Session:
    """Runs a script on a non-blocking socket, and checks the responses."""

    def __init__(self, script, sock, is_exact):
        self.script = script
        self.socket = sock
        self.is_exact = is_exact  # `sendfile` over TCP may send memory that was reused since
        self.inbox = bytearray()
        self.outcomes = Counter()

    def run(self):
        script, draw = self.script, self.script.random
        unsent, piece, deadline = memoryview(script.data), 0, time.monotonic() + TIMEOUT_S
        self.socket.setblocking(False)
        try:
            while unsent or (script.is_intact and script.expected):
                assert time.monotonic() < deadline, f"no response to {sorted(script.expected)}"
                select.select([self.socket], [self.socket] if unsent else [], [], 1.0)
                with contextlib.suppress(BlockingIOError, ssl.SSLWantWriteError):
                    piece = piece or draw.choice(PIECES)  # TLS must repeat the same write
                    unsent, piece = unsent[self.socket.send(unsent[:piece]) if unsent else 0 :], 0
                if not unsent or draw.random() < 0.5:
                    self.receive()
        except (ConnectionError, ssl.SSLError):
            assert not script.is_intact
            self.outcomes["closed by the node"] += 1
        if draw.random() < 0.5:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        self.outcomes["intact" if script.is_intact else "damaged"] += 1
        return self.outcomes

    def receive(self):
        with contextlib.suppress(BlockingIOError, ssl.SSLWantReadError):
            while True:
                data = self.socket.recv(MIB)
                if not data:
                    raise ConnectionError("closed")
                self.inbox += data
                self.parse()

    def parse(self):
        while len(self.inbox) >= HEADER_BYTES:
            header = parse_header(bytes(self.inbox[:HEADER_BYTES]))
            body_end = HEADER_BYTES + header.body_bytes
            end = body_end + header.payload_bytes
            if len(self.inbox) < end:
                return
            body = bytes(self.inbox[HEADER_BYTES:body_end])
            check_body(header, body)
            error = parse_error(body) if header.opcode == Opcode.ERROR else None
            assert not isinstance(error, InternalError), error
            self.outcomes["error" if error else Opcode(header.opcode).name] += 1
            if self.script.is_intact:
                self.check(header, body, bytes(self.inbox[body_end:end]), error)
            del self.inbox[:end]

    def check(self, header, body, payload, error):
        opcode, about = self.script.expected[header.request_id]
        if header.flags & LAST:
            del self.script.expected[header.request_id]
        if isinstance(error, DeadlineError):
            assert header.request_id in self.script.cancelled
        elif not isinstance(error, OverloadedError):
            assert header.opcode == opcode, error
        if header.opcode == Opcode.PING:
            assert body == about
        elif header.opcode == Opcode.PUT:
            results = parse_results(header, body)
            assert len(results) == len(about)
            assert all(one.error is None or one.error.retryable for one in results), results
        elif header.opcode == Opcode.GET:
            parts, at = parse_parts(header, body), 0
            for part, (stored, data) in zip(parts.parts, about[parts.first :], strict=False):
                if not part.miss:
                    assert part.frame_crc32c == stored.frame_crc32c
                    assert payload[at : at + part.size] == data or not self.is_exact
                    self.outcomes["blocks read"] += 1
                at += part.size


async def fuzz_server(seeds, certificates):
    outcomes, settings = Counter(), certificates.settings() if certificates else {}
    async with running(memory=96 * MIB, **settings) as rig:
        expires_ms = rig.fake_node.driver.clock.now_ms() + 86_400_000
        rig.sessions.find(TOKEN).expires_ms = expires_ms

        def connect(is_unix):
            if is_unix:
                return Client.unix(rig.endpoints.unix_path)
            if certificates:
                return certificates.connect(rig, certificates.client)
            return Client.tcp(rig.endpoints.tcp_address)

        def work(mine):
            found = Counter()
            for seed in mine:
                is_unix = seed % 3 == 0
                with connect(is_unix).socket as sock:
                    try:
                        found += Session(Script(seed), sock, is_unix or bool(certificates)).run()
                    except AssertionError as error:
                        error.add_note(f"script {seed}")
                        raise
            return found

        shares = [rig.call(work, seeds[at::CONCURRENT]) for at in range(CONCURRENT)]
        for found in await asyncio.gather(*shares):
            outcomes += found
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        outcomes["thread transfers"] += rig.server.status()["thread_transfers"]
    return outcomes


def run(seed: int, connections: int) -> Counter[str]:
    """Run this many connections, half of them to a server with TLS; return what happened."""
    seeds = range(seed << 32, (seed << 32) + connections)
    files = len(os.listdir("/proc/self/fd"))  # noqa: PTH208  # only counted
    with tempfile.TemporaryDirectory() as directory:
        outcomes = asyncio.run(fuzz_server(seeds[::2], None))
        outcomes += asyncio.run(fuzz_server(seeds[1::2], Certificates(Path(directory))))
    assert len(os.listdir("/proc/self/fd")) < files + 16, "descriptors leak"  # noqa: PTH208  # as above
    return outcomes
