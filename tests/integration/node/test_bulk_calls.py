"""CALL on a real node: the gRPC handlers, their authentication, and the limits of the relay."""

import random
import time
from contextlib import ExitStack

import pytest

from kvorum.client.config.settings import Transport
from kvorum.core.errors import (
    InvalidArgumentError,
    OverloadedError,
    PermissionDeniedError,
    ProtocolVersionError,
    TooLargeError,
    UnauthenticatedError,
)
from kvorum.node.control.auth import credentials
from kvorum.node.ipc.calls import CALLS_MAX
from kvorum.v1 import bulk_pb2, bulk_pb2_grpc, cache_pb2, replication_pb2, strong_pb2
from kvorum.v1.frames import Frame, decode_get_response, serialize
from kvorum.wire.connections.call import Call
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.calls import CALLS_FIELD, MESSAGE_BYTES_MAX, Method, pack_call
from kvorum.wire.frames.header import QUIET, Opcode
from tests.integration.node.rig import CALL_S, MIB, Caller, chunks, part
from tests.integration.support.settling import eventually_async

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PEER_REQUESTS = {
    Method.REPLICATE: replication_pb2.ReplicateRequest(open={}),
    Method.STAGE: strong_pb2.StageRequest(open={}),
    Method.FETCH: strong_pb2.FetchRequest(),
}


def timeouts():
    return Timeouts(time.monotonic() + CALL_S, CALL_S)


@pytest.fixture
async def connect(process, caller):
    """Return a function that connects over TCP, with a session of the tenant or of `token`."""

    async def connected(token=None):
        async with Caller(process.address, token=token) as other:
            request = bulk_pb2.BulkServiceHelloRequest(context=other.context)
            hello = await other.call(bulk_pb2_grpc.BulkServiceStub(other.channel).Hello, request)
        (tcp,) = [one for one in hello.endpoints if one.transport == bulk_pb2.BULK_TRANSPORT_TCP]
        endpoint = Endpoint(Transport.TCP, tcp.address)
        conn = Connection.connect(endpoint, hello.answerer.node, hello.session, b"", timeouts())
        stack.callback(conn.close)
        return conn

    with ExitStack() as stack:
        yield connected
    await calls_become(caller, 0)


async def calls_become(caller, count):
    await eventually_async(
        caller.status, holds=lambda status: status.counters["bulk_calls"] == count
    )


def start(conn, method, frames, metadata=()):
    call = Call(conn, method, metadata, timeouts())
    for frame in frames:
        call.send(serialize(frame), last=frame is frames[-1])
    return call


def responses(call):
    found = []
    while call.responses or not call.is_over:
        call.wait()
        found += [call.responses.popleft() for _ in range(len(call.responses))]
    return found


def put(conn, caller, parts):
    call = start(conn, Method.PUT, [caller.opening(parts), *chunks(parts)])
    (response,) = responses(call)
    return [one.outcome for one in cache_pb2.PutResponse.FromString(bytes(response)).results]


def get_request(caller, one):
    items = [cache_pb2.GetItem(block=one.ref)]
    return Frame(
        cache_pb2.GetRequest(context=caller.context, namespace=caller.namespace, items=items)
    )


def payload_of(call):
    return b"".join(decode_get_response(data).payload for data in responses(call))


async def test_messages_of_any_size_pass_in_both_directions_on_one_connection(connect, caller):
    conn = await connect()
    for size in (1, 20_000, 5 * MIB + 7):
        one = part(random.Random(size).randbytes(size))
        assert put(conn, caller, [one]) == [cache_pb2.PUT_OUTCOME_STORED]
        assert payload_of(start(conn, Method.GET, [get_request(caller, one)])) == one.data


async def test_a_response_that_is_not_read_keeps_its_memory_from_other_calls(connect, caller):
    slow, fast = await connect(), await connect()
    first, second = (part(random.Random(seed).randbytes(12 * MIB)) for seed in (1, 2))
    put(fast, caller, [first])
    waiting = start(slow, Method.GET, [get_request(caller, first)])
    await calls_become(caller, 1)
    put(fast, caller, [second])
    assert payload_of(waiting) == first.data


async def test_an_error_ends_the_call_and_the_rest_of_it_is_discarded(connect, caller):
    conn, one = await connect(), part(bytes(3 * MIB))
    with pytest.raises(InvalidArgumentError, match="open"):
        responses(start(conn, Method.PUT, chunks([one])))
    assert put(conn, caller, [one]) == [cache_pb2.PUT_OUTCOME_STORED]


@pytest.mark.parametrize("method", PEER_REQUESTS, ids=lambda method: method.name)
async def test_a_members_method_needs_a_members_session_and_token(connect, process, method):
    token, frames = process.file.peer_token, [Frame(PEER_REQUESTS[method])]
    with pytest.raises(PermissionDeniedError, match="session"):
        responses(start(await connect(), method, frames, credentials(token)))
    conn = await connect(token)
    with pytest.raises(PermissionDeniedError, match="bearer token"):
        responses(start(conn, method, frames))
    with pytest.raises(UnauthenticatedError, match="invalid bearer token"):
        responses(start(conn, method, frames, credentials("x" * 32)))
    with pytest.raises(ProtocolVersionError):  # the check after the token's
        responses(start(conn, method, frames, credentials(token)))


async def test_a_members_session_gives_no_access_to_namespaces(connect, process, caller):
    conn = await connect(process.file.peer_token)
    with pytest.raises(PermissionDeniedError):
        conn.handle(caller.namespace.name, caller.namespace.fingerprint_digest, timeouts())
    with pytest.raises(PermissionDeniedError):
        put(conn, caller, [part(b"x")])
    with pytest.raises(PermissionDeniedError):
        await connect(process.file.admin_token)


async def test_calls_are_limited_and_released_on_disconnect(connect, caller, process):
    one, held = part(bytes(MIB)), [await connect() for _ in range(CALLS_MAX)]
    for conn in held:
        Call(conn, Method.PUT, (), timeouts()).send(serialize(caller.opening([one])))
    held[0].send(Opcode.CALL, b"", timeouts(), count=1, payload_bytes=MIB)  # never arrives
    await calls_become(caller, CALLS_MAX)
    conn = await connect()
    with pytest.raises(OverloadedError) as refusal:
        put(conn, caller, [one])
    assert refusal.value.field == CALLS_FIELD
    token, frames = process.file.peer_token, [Frame(PEER_REQUESTS[Method.FETCH])]
    with pytest.raises(ProtocolVersionError):  # from the handler: members have their own limit
        responses(start(await connect(token), Method.FETCH, frames, credentials(token)))
    for other in held:
        other.close()
    await calls_become(caller, 0)
    assert put(conn, caller, [one]) == [cache_pb2.PUT_OUTCOME_STORED]


PUT = pack_call(Method.PUT, "")


@pytest.mark.parametrize(
    ("body", "fields", "error"),
    [
        pytest.param(b"\x01", {"count": 1}, InvalidArgumentError, id="short-body"),
        pytest.param(b"\x63\x00", {"count": 1}, ProtocolVersionError, id="unknown-method"),
        pytest.param(PUT + b"\xff", {"count": 1}, InvalidArgumentError, id="token-not-ascii"),
        pytest.param(PUT, {"count": 2}, InvalidArgumentError, id="two-messages"),
        pytest.param(PUT, {}, InvalidArgumentError, id="no-message"),
        pytest.param(
            PUT, {"count": 1, "payload_bytes": MESSAGE_BYTES_MAX + 1}, TooLargeError, id="too-large"
        ),
    ],
)
async def test_an_invalid_first_frame_is_refused(connect, body, fields, error):
    conn = await connect()
    request = conn.send(Opcode.CALL, body, timeouts(), **fields)
    with pytest.raises(error):
        conn.receive(request, Opcode.CALL, timeouts())


async def test_exceeding_the_window_cancels_the_call(connect, caller):
    conn, one = await connect(), part(bytes(3))
    for frame in [caller.opening([one]), *chunks([one], 1)[:2]]:
        message, body = serialize(frame), PUT if frame.head.HasField("open") else b""
        size = sum(map(len, message))
        fields = {"count": 1, "flags": QUIET, "payload": message, "payload_bytes": size}
        request = conn.send(Opcode.CALL, body, timeouts(), **fields)
    with pytest.raises(InvalidArgumentError, match="unacknowledged"):
        conn.receive(request, Opcode.CALL, timeouts())
    await calls_become(caller, 0)
