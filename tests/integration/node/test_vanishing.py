"""Clients that stall, disconnect or send garbage: memory is released, and no torn data is seen."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import grpc.aio
import pytest

from kvorum.core.errors import DeadlineError
from kvorum.node.member.server import Node
from kvorum.v1 import cache_pb2, frames
from tests.integration.node.conftest import Process
from tests.integration.node.rig import (
    CALL_S,
    MIB,
    Caller,
    chunks,
    local_file,
    part,
    put_frame,
    running,
)
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

DATA = random.Random(11).randbytes(3 * MIB)
SIZE = 2 * MIB + 5


async def holds_nothing(caller: Caller) -> bool:
    state = await caller.status()
    return state.staged_bytes == 0


@pytest.mark.parametrize("sent", [0, 1, 4_095, MIB - 1, MIB, MIB + 1, SIZE - 1])
async def test_writer_cancelled_at_any_byte_leaves_no_block_and_no_memory(
    caller: Caller, sent: int
) -> None:
    """Goal: after a writer vanished its memory is back and the next store of the block succeeds.

    Method: send `sent` bytes, make sure that they arrived, then cancel the call.
    """
    one = part(DATA[:SIZE])
    other = Caller(caller.address)
    opened = caller.opening([one])

    async def messages() -> AsyncIterator[Any]:
        yield opened
        for message in chunks([part(one.data[:sent])], chunk_bytes=MIB):
            yield message
        await asyncio.Event().wait()

    call = frames.put_frames(other.channel)(messages(), timeout=CALL_S)
    if sent:

        async def arrived() -> bool:
            return (await caller.status()).staged_bytes > 0

        await eventually_async(arrived)
    call.cancel()
    await other.channel.close()
    await eventually_async(lambda: holds_nothing(caller))
    assert (await caller.lookup([one.key])).present_blocks == 0
    [stored] = await caller.put([one])
    assert stored.outcome == cache_pb2.PUT_OUTCOME_STORED
    assert bytes((await caller.get_parts([one]))[0].data) == one.data


@pytest.mark.parametrize("sent", [1, MIB, SIZE - 1])
async def test_writer_with_a_broken_connection_leaves_no_block_and_no_memory(
    process: Process, caller: Caller, sent: int
) -> None:
    """Method: the writer speaks through a relay that drops both connections after some bytes."""
    one = part(DATA[:SIZE])
    async with relay(process.address) as (address, drop):
        other = Caller(address)
        opened = caller.opening([one])

        async def messages() -> AsyncIterator[Any]:
            yield opened
            for message in chunks([part(one.data[:sent])]):
                yield message
            await asyncio.Event().wait()

        call = frames.put_frames(other.channel)(messages(), timeout=CALL_S)

        async def arrived() -> bool:
            return (await caller.status()).staged_bytes > 0

        await eventually_async(arrived)
        drop()
        with pytest.raises(grpc.aio.AioRpcError):
            await call
        await other.channel.close()
    await eventually_async(lambda: holds_nothing(caller))
    assert (await caller.lookup([one.key])).present_blocks == 0


async def begin_to_read(caller: Caller) -> Any:
    """Store a part of 16 MiB, read one frame of it, and return the call."""
    await caller.create()
    one = part(DATA[:MIB] * 16, sizes=(MIB,) * 16)
    await caller.put([one])
    request = cache_pb2.GetRequest(
        context=caller.context,
        namespace=caller.namespace,
        items=[cache_pb2.GetItem(block=one.ref)],
    )
    call = frames.get_frames(caller.channel)(request)
    await call.read()
    return call


async def no_open_reads(node: Node) -> bool:
    return (await node._driver.status()).open_reads == 0


@pytest.mark.smoke
async def test_disconnected_reader_releases_its_grant() -> None:
    """Method: begin to read and stop; a grant is open. Hang up; it ends."""
    async with running(local_file(), memory=128 * MIB) as [node]:
        async with Caller(node.address) as caller:
            await begin_to_read(caller)
            assert not await no_open_reads(node)
        await eventually_async(lambda: no_open_reads(node))


async def test_a_store_that_is_too_slow_ends_at_its_deadline() -> None:
    """Goal: if the caller sets no deadline, the node's own ends the call and releases memory."""
    async with running(local_file(), call_s_max=0.3) as [node], Caller(node.address) as caller:
        await caller.create()
        one = part(DATA[:1_000])

        async def messages() -> AsyncIterator[Any]:
            yield caller.opening([one])
            yield put_frame((0, 0, 500), payload=one.data[:500])
            await asyncio.Event().wait()

        call = frames.put_frames(caller.channel)(messages())
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call
        assert type(caller.error(caught.value)) is DeadlineError
        status = await node._driver.status()
        assert status.open_writes == 0
        assert status.used_bytes == 0


async def test_a_reader_that_stops_reading_ends_at_the_deadline() -> None:
    """Goal: the grants of a stalled reader end, and its next read gets a deadline error."""
    async with (
        running(local_file(), memory=128 * MIB, call_s_max=0.5) as [node],
        Caller(node.address) as caller,
    ):
        call = await begin_to_read(caller)
        await eventually_async(lambda: no_open_reads(node))
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await read_all(call)
        assert type(caller.error(caught.value)) is DeadlineError


async def read_all(call: Any) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x00" * 10_000,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 5_000,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00",
        b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n",
        b"",
    ],
    ids=["http", "zeros", "frames", "preface", "redis", "nothing"],
)
async def test_node_survives_garbage_on_its_port(
    process: Process, caller: Caller, garbage: bytes
) -> None:
    """Goal: neither non-gRPC bytes nor a TLS handshake affect the node."""
    host, port = process.address.split(":")
    connections = [socket.create_connection((host, int(port)), timeout=CALL_S) for _ in range(20)]
    for connection in connections:
        connection.sendall(garbage)
    assert not (await caller.lookup([part(b"").key])).present_blocks
    for connection in connections:
        connection.close()
    assert process.popen.poll() is None


async def test_node_survives_a_tls_handshake_on_a_plaintext_port(
    process: Process, caller: Caller
) -> None:
    host, port = process.address.split(":")
    context = ssl.create_default_context()
    with pytest.raises(ssl.SSLError):
        await asyncio.open_connection(host, int(port), ssl=context, server_hostname="x")
    assert not (await caller.lookup([part(b"").key])).present_blocks


async def test_arena_full_of_pinned_blocks_refuses_stores_until_some_are_deleted() -> None:
    """Goal: a store with no room among pins and leases gets ARENA_FULL until room is freed."""
    async with running(local_file(), memory=16 * MIB) as [node], Caller(node.address) as local:
        await local.create()
        pinned = []
        one = part(DATA[:MIB])
        while (result := (await local.put([one]))[0]).outcome == cache_pb2.PUT_OUTCOME_STORED:
            pinned.append(one)
            await local.on_blocks("Touch", [one], lease_ms=60_000)
            one = part(DATA[:MIB])
        assert list((await local.on_blocks("Pin", pinned[:8])).misses) == [0] * 8
        assert 8 <= len(pinned) <= 16
        assert result.error.code == 15, "ARENA_FULL"
        assert result.error.retryable
        assert (await local.status()).staged_bytes == 0
        got = await local.get_parts(pinned)
        assert all(bytes(one.data) == DATA[:MIB] for one in got)
        await local.on_blocks("Delete", pinned[:4])
        [result] = await local.put([one])
        assert result.outcome == cache_pb2.PUT_OUTCOME_STORED


class relay:  # noqa: N801  # used as a function
    """A TCP relay to `target` that can drop everything at once."""

    def __init__(self, target: str) -> None:
        self._host, self._port = target.split(":")
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> tuple[str, Callable[[], None]]:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port = self._server.sockets[0].getsockname()[1]
        return f"127.0.0.1:{port}", self._drop

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self._drop()

    def _drop(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection(self._host, int(self._port))
        self._writers += [writer, back]
        async with asyncio.TaskGroup() as group:
            group.create_task(_pass_on(reader, back))
            group.create_task(_pass_on(there, writer))


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        return
    finally:
        writer.close()
