"""Malformed input gets a typed error or a closed connection, and the server keeps serving."""

from __future__ import annotations

import random
import socket
import struct
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    IncarnationError,
    InvalidArgumentError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    OverloadedError,
    ProtocolVersionError,
    TooLargeError,
    UnauthenticatedError,
)
from kvorum.node.bulk.role import epoch_of
from kvorum.wire.frames.header import REPLY, Opcode
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.reads import pack_read
from kvorum.wire.frames.session import pack_auth, pack_open
from kvorum.wire.frames.writes import pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import DIGEST, TOKEN, Client, Rig, item, running, wanted
from tests.unit.node.fake_node import OPAQUE
from tests.unit.wire.packing import pack_frame

HEADER = pack_frame(Opcode.AUTH, 1, pack_auth(TOKEN))


def after(client: Client, data: bytes) -> KvorumError | None:
    """Send bytes; return the error with which the server closes the connection, or None."""
    client.socket.sendall(data)
    client.socket.shutdown(socket.SHUT_WR)
    try:
        while True:
            client.receive()
    except ConnectionError:
        return None
    except KvorumError as error:
        return error


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b"GET / HTTP/1.1\r\nHost: kvorum\r\n\r\n" + bytes(64), InvalidArgumentError),
        (b"KVB2" + HEADER[4:], InvalidArgumentError),
        (HEADER[:4] + b"\2" + HEADER[5:], ProtocolVersionError),
        (HEADER[:63] + bytes([HEADER[63] ^ 1]) + HEADER[64:], ChecksumError),
        (HEADER[:-1] + bytes([HEADER[-1] ^ 1]), ChecksumError),
        (pack_frame(Opcode.AUTH, 1, bytes(64)), UnauthenticatedError),
        (pack_frame(Opcode.PING, 1), UnauthenticatedError),
        (pack_frame(Opcode.GET, 1, bytes(100), count=1), UnauthenticatedError),
        (pack_frame(99, 1), UnauthenticatedError),
        (HEADER[:63], None),
        (HEADER[:-1], None),
        (b"", None),
    ],
)
@pytest.mark.parametrize("where", ["tcp", "unix"])
async def test_invalid_first_bytes_close_the_connection(
    where: str, data: bytes, kind: type[KvorumError] | None
) -> None:
    async with running() as rig:
        client = await rig.client(where, opened=False)
        error = await rig.call(after, client, data)
        assert type(error) is (kind or type(None))
        await eventually_async(lambda: rig.server.status()["connections"] == 0)


def forged(**fields: int) -> bytes:
    """Return a header with a valid checksum and values that `pack_frame` would not write."""
    head = bytearray(pack_frame(Opcode.AUTH, 1))
    places = {"count": (36, "<I"), "body_bytes": (40, "<I"), "payload_bytes": (48, "<Q")}
    for name, value in fields.items():
        at, form = places[name]
        struct.pack_into(form, head, at, value)
    struct.pack_into("<I", head, 60, crc32c(bytes(head[:60])))
    return bytes(head)


@pytest.mark.parametrize(
    "fields",
    [
        {"count": limits.LOOKUP_BLOCKS_MAX + 1},
        {"body_bytes": limits.BULK_BODY_BYTES_MAX + 1},
        {"payload_bytes": 2**63},
    ],
)
async def test_header_over_the_limits_is_refused_immediately(fields: dict[str, int]) -> None:
    async with running() as rig:
        client = await rig.client(opened=False)
        error = await rig.call(after, client, forged(**fields))
        assert type(error) is TooLargeError
        assert error.field == f"header.{next(iter(fields))}"


@pytest.mark.parametrize(
    ("opcode", "body", "fields", "kind"),
    [
        (77, b"", {}, ProtocolVersionError),
        (Opcode.ERROR, b"", {}, ProtocolVersionError),
        (Opcode.PING, b"", {"flags": REPLY}, ProtocolVersionError),
        (Opcode.PING, b"", {"epoch": 5}, MapMismatchError),
        (Opcode.PING, b"", {"incarnation": 8}, IncarnationError),
        (Opcode.LOOKUP, pack_lookup([]), {}, InvalidArgumentError),
        (Opcode.LOOKUP, pack_lookup([b"k" * 64]), {"count": 2}, InvalidArgumentError),
        (Opcode.GET, b"", {"count": 1}, InvalidArgumentError),
        (Opcode.GET, pack_read([wanted(item(b"x"))]), {"count": 1, "handle": 9},
         InvalidArgumentError),
        (Opcode.GET, pack_read([wanted(item(b"x"))]), {"count": 1_025},
         TooLargeError),
        (Opcode.GET, pack_read([wanted(item(b"x"), slot=20_000)]), {"count": 1},
         InvalidArgumentError),
        (Opcode.PUT, pack_put([item(b"x")], ""), {"count": 1, "payload_bytes": 0},
         InvalidArgumentError),
        (Opcode.PUT, pack_put([item(b"x")], "w", 7), {"count": 1}, InvalidArgumentError),
        (Opcode.OPEN, pack_open(bytes(64), "ns"), {}, InvalidArgumentError),
        (Opcode.OPEN, pack_open(b"d" * 64, "No Name"), {}, InvalidArgumentError),
        (Opcode.AUTH, b"short", {}, InvalidArgumentError),
        (Opcode.AUTH, pack_auth(TOKEN, b"m" * 32), {}, MapMismatchError),
    ],
)  # fmt: skip
async def test_bad_request_is_refused_and_keeps_the_connection(
    opcode: int, body: bytes, fields: dict[str, Any], kind: type[KvorumError]
) -> None:
    async with running() as rig:
        client = await rig.client()
        with pytest.raises(kind):
            await rig.call(client.round_trip, opcode, body, **fields)
        assert (await rig.call(client.round_trip, Opcode.PING, b"on")).body == b"on"


async def test_matching_epoch_and_incarnation_are_accepted() -> None:
    async with running() as rig:
        client = await rig.client()
        reply = await rig.call(
            client.round_trip, Opcode.PING, epoch=epoch_of(DIGEST), incarnation=7
        )
        assert (reply.header.epoch, reply.header.incarnation) == (epoch_of(DIGEST), 7)


async def test_payload_of_a_refused_request_is_discarded() -> None:
    async with running() as rig:
        client = await rig.client()
        body = pack_put([item(b"x" * 1_000_000)], "w")
        for fields in ({"handle": 3}, {"count": 3}):
            with pytest.raises(InvalidArgumentError):
                await rig.call(
                    client.round_trip,
                    Opcode.PUT,
                    body,
                    b"x" * 1_000_000,
                    **{"count": 1} | fields,
                )
        with pytest.raises(InvalidArgumentError):
            await rig.call(client.round_trip, Opcode.PING, b"", b"payload")
        assert (await rig.call(client.round_trip, Opcode.PING, b"on")).body == b"on"


async def test_unknown_namespace_raises_namespace_not_found() -> None:
    async with running() as rig:
        client = await rig.client()
        await rig.call(client.open, TOKEN, "other")
        with pytest.raises(NamespaceNotFoundError):
            await rig.call(client.lookup, b"k" * 64)
        with pytest.raises(NamespaceNotFoundError):
            await rig.call(client.get, wanted(item(b"x")))


async def test_handles_are_bounded() -> None:
    async with running(handles_max=3) as rig:
        client = await rig.client()
        body = pack_open(OPAQUE.digest(), "ns")
        for _ in range(2):
            await rig.call(client.round_trip, Opcode.OPEN, body)
        with pytest.raises(OverloadedError):
            await rig.call(client.round_trip, Opcode.OPEN, body)


async def test_expired_session_closes_its_connections() -> None:
    async with running() as rig:
        first, second = await rig.client(), await rig.client()
        rig.fake_node.time.pass_ms(60_001)
        with pytest.raises(UnauthenticatedError):
            await rig.call(first.round_trip, Opcode.PING)
        with pytest.raises(UnauthenticatedError):
            await rig.call(second.receive)  # without sending a request
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        late = await rig.client(opened=False)
        with pytest.raises(UnauthenticatedError):
            await rig.call(late.open)


def mutated(frames: list[bytes], seed: int) -> bytes:
    """Valid frames with some bytes changed, cut out or doubled."""
    rng = random.Random(seed)
    data = bytearray(b"".join(frames))
    for _ in range(rng.randrange(1, 8)):
        at = rng.randrange(len(data))
        match rng.randrange(3):
            case 0:
                data[at] = rng.randrange(256)
            case 1:
                del data[at : at + rng.randrange(40)]
            case _:
                data[at:at] = data[at : at + rng.randrange(40)]
        data = data or bytearray(b"K")
    return bytes(data)


async def fuzz(rig: Rig, data: bytes) -> None:
    client = await rig.client(opened=False)
    await rig.call(after, client, data)
    client.close()
    rig.clients.remove(client)


@settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(data=st.binary(max_size=300))
async def test_random_first_bytes_leak_no_connection_or_memory(data: bytes) -> None:
    async with running(memory=1 << 20) as rig:
        await fuzz(rig, data)
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        await rig.settled()


async def test_server_keeps_serving_after_mutated_frames() -> None:
    """Method: 300 seeded mutations of a valid exchange, then a valid exchange."""
    one = item(b"x" * 5_000, 2_000, 3_000)
    frames = [
        pack_frame(Opcode.AUTH, 1, pack_auth(TOKEN)),
        pack_frame(Opcode.OPEN, 2, pack_open(OPAQUE.digest(), "ns")),
        pack_frame(Opcode.PUT, 3, pack_put([one], "w"), handle=1, count=1,
                        payload_bytes=5_000) + b"x" * 5_000,
        pack_frame(Opcode.GET, 4, pack_read([wanted(one)]), handle=1, count=1),
        pack_frame(Opcode.CANCEL, 4),
        pack_frame(Opcode.LOOKUP, 5, pack_lookup([one.key]), handle=1, count=1),
    ]  # fmt: skip
    async with running() as rig:
        for seed in range(300):
            await fuzz(rig, mutated(frames, seed))
        await eventually_async(lambda: rig.server.status()["connections"] == 0)
        await rig.settled()
        client = await rig.client()
        fresh = item(b"fresh")
        await rig.call(client.put, fresh, payload=b"fresh")
        assert (await rig.call(client.get, wanted(fresh)))[0][1] == b"fresh"
