"""Server subprocess of `bench.wire`: the bulk plane on a real engine, or raw sockets.

    python -m bench.wire_server bulk|raw CORE [PROFILE]

It prints its addresses as one line of JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import cProfile
import hashlib
import json
import os
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

import uvloop

from kvorum.core import limits
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.arena import Arena
from kvorum.node.bulk import BulkServer, BulkSettings, Role, Sessions, shards_of
from kvorum.node.clock import Clock
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import ApplyNamespace, NamespaceId, NamespaceRecord, Policy

TOKEN: Final = b"\7" * limits.SESSION_TOKEN_BYTES
DIGEST: Final = b"\1" * 32
ROOT: Final = b"\2" * limits.KEY_BYTES
NAME: Final = "bench"
FINGERPRINT: Final = Fingerprint(
    model="bench",
    weights_revision="1",
    tokenizer="bench",
    adapter="none",
    kv_dtype="uint8",
    layout="opaque",
    layers=1,
    kv_heads=1,
    head_size=1,
    rope="none",
    tp_size=1,
    pp_size=1,
    cp_size=1,
    block_tokens=16,
    codec_class="lossless",
)
ARENA_BYTES: Final = 512 << 20
UNIX_SEND_BYTES: Final = 2 << 20
_RAW: Final = struct.Struct("<cQ")
_LIFE_MS: Final = 3_600_000


async def serve_bulk() -> None:
    """Serve the bulk plane until SIGTERM."""
    clock = Clock(time.time_ns)
    arena = Arena(ARENA_BYTES)
    driver = Driver(Engine(EngineSettings(capacity_bytes=ARENA_BYTES)), arena, clock)
    driver.on_effect = lambda _: None
    space = NamespaceId("default", NAME)
    driver.tell(ApplyNamespace(NamespaceRecord(space, FINGERPRINT, Policy(1), 1)))
    sessions = Sessions(clock.now_ms)
    sessions.open(hashlib.sha256(TOKEN).digest(), "default", clock.now_ms() + _LIFE_MS)
    role = Role("bench", "a", 0, 1, DIGEST, shards_of([0] * limits.SLOTS))
    server = BulkServer(driver, arena, sessions, role, BulkSettings())
    ends = await server.start()
    print(json.dumps({"tcp": ends.tcp_address, "unix": ends.unix_path}), flush=True)
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    await ended.wait()
    await server.close()


def serve_raw() -> None:
    """Serve raw sockets. Puts cycle through an arena-sized buffer, as they do in a cache."""
    buffer = Arena(ARENA_BYTES).view(0, ARENA_BYTES)
    path = str(Path(tempfile.mkdtemp(prefix="bench-")) / "raw.sock")
    unix = socket.socket(socket.AF_UNIX)
    unix.bind(path)
    unix.listen()
    tcp = socket.create_server(("127.0.0.1", 0))
    print(json.dumps({"tcp": f"127.0.0.1:{tcp.getsockname()[1]}", "unix": path}), flush=True)
    for listener in (tcp, unix):
        threading.Thread(target=_accept, args=(listener, buffer), daemon=True).start()
    signal.pause()


def _accept(listener: socket.socket, buffer: memoryview) -> None:
    connection, _ = listener.accept()
    if connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    else:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BYTES)
    head = memoryview(bytearray(_RAW.size))
    start = end = 0
    while connection.recv_into(head, 0, socket.MSG_WAITALL):
        operation, size = _RAW.unpack(head)
        if operation == b"P":
            start = end if end + size <= len(buffer) else 0
            end = start + size
            done = start
            while done < end:
                done += connection.recv_into(buffer[done:end], 0, socket.MSG_WAITALL)
            connection.sendall(b"A")
        else:
            connection.sendall(buffer[start : start + size])


def main() -> None:
    """Run the server selected on the command line."""
    kind, core, *profile = sys.argv[1:]
    os.sched_setaffinity(0, {int(core)})
    if kind == "raw":
        serve_raw()
    elif profile and profile[0]:
        profiler = cProfile.Profile()
        profiler.enable()
        uvloop.run(serve_bulk())
        profiler.disable()
        profiler.dump_stats(profile[0])
    else:
        uvloop.run(serve_bulk())


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main()
