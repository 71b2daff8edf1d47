"""Subprocess of `bench.consensus`: one replica, or one client of any system, driven over stdin.

    python -m bench.consensus_member '<task as JSON>'

Each input line is `{"op": OP, "outstanding": n, "seconds": s}`, and each output line is its result.
It also runs with the Kvorum of `--baseline`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
import uvloop

from kvorum.client import AsyncClient, AsyncNamedValues, ClientSettings, NamespacePolicy, Tls
from kvorum.consensus.embedded.backend import start
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.transport.grpc_streams import SERVER_OPTIONS, PeerConfig, RaftService
from kvorum.consensus.interface import Role
from kvorum.core.errors import KvorumError
from kvorum.tools.bench.clients.kvorum import BLOCK_TOKENS, FINGERPRINT
from kvorum.v1 import raft_pb2_grpc

VALUE_BYTES: Final = 300
BLOCK_BYTES: Final = 4 << 10
KEYS: Final = 10_000
_DEADLINE_S: Final = 10.0
_CALL_S: Final = 60.0
"""An overloaded system is to be slow, not to fail."""
_METHODS: Final = {
    "embedded": ("/bench.KV/Put", "/bench.KV/Range"),
    "etcd": ("/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"),
}
"""Both take etcd's messages, so that one client measures both systems."""
_KEY: Final = slice(2, 10)
"""Where the key is in such a request."""
Operation = Callable[[str], Awaitable[object]]
_servers: list[object] = []
"""Keeps gRPC servers alive; an unreferenced server stops."""


class KvStateMachine:
    """A state machine that keeps the latest value of each key."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, _index: int, command: bytes) -> bytes:
        """Store a command: an 8-byte key followed by the value."""
        self.values[command[:8]] = command[8:]
        return b""

    def snapshot(self) -> Iterator[bytes]:
        """Yield the entries in chunks."""
        frozen = list(self.values.items())
        for batch in (frozen[at : at + 256] for at in range(0, len(frozen), 256)):
            yield b"".join(key + value for key, value in batch)

    def restore(self) -> KvStateMachine:
        """Return a restorer that discards the snapshot; the benchmark never needs its content."""
        return self

    def feed(self, _chunk: bytes) -> None:
        """Discard a snapshot chunk."""

    def finish(self) -> None:
        """Do nothing."""


class LoopStallMonitor:
    """Tracks the longest event-loop stall."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._last_s = self._loop.time()
        self._worst_s = 0.0
        self._tick()

    def _tick(self) -> None:
        now_s = self._loop.time()
        self._worst_s = max(self._worst_s, now_s - self._last_s)
        self._last_s = now_s
        self._loop.call_later(0.01, self._tick)

    def worst_ms(self) -> float:
        """Return the longest stall since the last call, in milliseconds."""
        worst_s, self._worst_s = self._worst_s, 0.0
        return round(worst_s * 1000, 1)


def credentials(folder: Path, name: str) -> tuple[grpc.ServerCredentials, grpc.ChannelCredentials]:
    """Return a member's server and client TLS credentials."""
    authority = (folder / "ca.pem").read_bytes()
    key, chain = ((folder / f"{name}.{kind}").read_bytes() for kind in ("key", "pem"))
    server = grpc.ssl_server_credentials([(key, chain)], authority, require_client_auth=True)
    return server, grpc.ssl_channel_credentials(authority, key, chain)


async def replica(task: dict[str, Any]) -> tuple[Operation, Callable[[], object]]:
    """Start a replica; return its operation and status functions."""
    name, addresses = task["node"], task["addresses"]
    as_server, as_client = credentials(Path(task["certificates"]), name)
    service = RaftService(None)
    server = grpc.aio.server(options=SERVER_OPTIONS)
    raft_pb2_grpc.add_RaftServiceServicer_to_server(service, server)
    machine = KvStateMachine()

    async def put(request: bytes, _context: object) -> bytes:
        await consensus.propose(request[_KEY] + request[-VALUE_BYTES:], _DEADLINE_S)
        return b""

    async def read(request: bytes, _context: object) -> bytes:
        await consensus.read_barrier(_DEADLINE_S)
        return machine.values.get(request[_KEY], b"")

    handlers: Any = {
        "Put": grpc.unary_unary_rpc_method_handler(put),
        "Range": grpc.unary_unary_rpc_method_handler(read),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.KV", handlers),))
    server.add_secure_port(addresses[name], as_server)
    await server.start()
    _servers.append(server)
    others = {peer: address for peer, address in addresses.items() if peer != name}
    settings = EmbeddedSettings("bench", "bench", name, tuple(addresses))
    folder = Path(task["folder"]) / name
    consensus = await start(settings, machine, folder, PeerConfig(others, as_client, ()), service)
    numbers = itertools.count()
    value = os.urandom(VALUE_BYTES)

    async def do(op: str) -> None:
        if op == "commit":
            key = (next(numbers) % KEYS).to_bytes(8, "big")
            await consensus.propose(key + value, _DEADLINE_S)
        else:
            await consensus.read_barrier(_DEADLINE_S)

    pauses = LoopStallMonitor()

    def status() -> object:
        found = consensus.status()
        return {
            "leads": found.role is Role.LEADER,
            "term": found.term,
            "applied": found.applied_index,
            "pause_ms": pauses.worst_ms(),
        }

    return do, status


def _field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    size, out = len(data), bytearray([number << 3 | 2])
    while size > 0x7F:
        out.append(size & 0x7F | 0x80)
        size >>= 7
    out.append(size)
    return bytes(out) + data


async def client(task: dict[str, Any]) -> tuple[Operation, Callable[[], object]]:
    """Connect to a member with raw gRPC calls; return the operation and status functions."""
    _, as_client = credentials(Path(task["certificates"]), "n0")
    channel = grpc.aio.secure_channel(task["address"], as_client)
    calls: list[Any] = [channel.unary_unary(method) for method in _METHODS[task["system"]]]
    put, read = calls
    numbers = itertools.count()
    written = 1
    value = _field(2, os.urandom(VALUE_BYTES))

    async def do(op: str) -> None:
        nonlocal written
        if op == "commit":
            await put(_field(1, (next(numbers) % KEYS).to_bytes(8, "big")) + value)
            written = min(written + 1, KEYS)
        else:
            await read(_field(1, random.randrange(written).to_bytes(8, "big")))

    return do, lambda: {"leads": True}


async def public_client(task: dict[str, Any]) -> tuple[Operation, Callable[[], object]]:
    """Connect to a cluster with `AsyncClient`; return the operation and status functions."""
    client = AsyncClient(
        task["endpoints"],
        namespace="bench",
        fingerprint=FINGERPRINT,
        policy=NamespacePolicy(tier="strong"),
        zone=task["zone"],
        tls=Tls.from_files(**task["tls"]),
        settings=ClientSettings(transport="tcp", call_deadline_s=_CALL_S),
    )
    await client.connect(_CALL_S)
    values, numbers = AsyncNamedValues(client), itertools.count()
    value, block = os.urandom(VALUE_BYTES), os.urandom(BLOCK_BYTES)
    written = 1

    async def do(op: str) -> None:
        nonlocal written
        if op == "commit":
            written += 1
            await values.put(f"{task['zone']}/{written % KEYS}", value)
        elif op == "read":
            await values.get(f"{task['zone']}/{random.randrange(min(written, KEYS))}")
        else:
            tokens = [next(numbers) % KEYS] * BLOCK_TOKENS
            result = await client.store(tokens, [block], overwrite=True, deadline_s=_CALL_S)
            for error in result.errors:
                raise error

    return do, lambda: {"leads": False}


async def measure(do: Operation, op: str, outstanding: int, seconds: float) -> dict[str, object]:
    """Keep `outstanding` operations in flight for `seconds`; return rate, latency and CPU time."""
    took_s: list[float] = []
    begun = time.perf_counter()
    end = begun + seconds

    async def one_after_another() -> None:
        while True:
            now = time.perf_counter()
            await do(op)
            took_s.append(time.perf_counter() - now)
            if now >= end:
                return

    cpu = time.process_time()
    await asyncio.gather(*(one_after_another() for _ in range(outstanding)))
    elapsed = time.perf_counter() - begun
    took_s.sort()
    return {
        "ops_s": round(len(took_s) / elapsed, 1),
        "p50_ms": round(took_s[len(took_s) // 2] * 1000, 3),
        "p99_ms": round(took_s[len(took_s) * 99 // 100] * 1000, 3),
        "cpu_us": round((time.process_time() - cpu) / len(took_s) * 1e6, 1),
    }


async def main() -> None:
    """Run the commands from stdin."""
    task = json.loads(sys.argv[1])
    if "endpoints" in task:
        do, status = await public_client(task)
    else:
        do, status = await (client(task) if "address" in task else replica(task))
    print(json.dumps({"ready": True}), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        try:
            if command["op"] == "status":
                result = status()
            else:
                result = await measure(
                    do, command["op"], command["outstanding"], command["seconds"]
                )
        except (KvorumError, grpc.RpcError) as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
