"""When a call to a member moves to gRPC. The member's end of the bulk connection is scripted."""

import asyncio
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster import peer_calls
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.peer_calls import BULK, GRPC, PeerBulk, PeerCall, PeerMethod
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2, strong_pb2
from kvorum.v1.frames import Frame
from kvorum.wire.connections.call import AsyncCall
from kvorum.wire.connections.executor import IoExecutor
from kvorum.wire.frames.calls import CALLS_FIELD, Method
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import REPLY, Opcode
from tests.integration.support.settling import eventually_async
from tests.unit.wire.connections.peer import NODE, TIMEOUT_S, scripted_connection

FRAMES = [Frame(strong_pb2.StageRequest(), memoryview(bytes([n]) * 100)) for n in range(3)]


@contextmanager
def calling(respond):
    """Yield a call, its gRPC stand-in and its traffic. `respond` runs after two messages."""

    def script(peer):
        opening = peer.take()
        peer.take()
        respond(peer, opening)

    executor, traffic = IoExecutor(), Counter()
    grpc_call = Mock(write=AsyncMock(), read=AsyncMock(return_value="over gRPC"))
    with scripted_connection(script) as conn:
        conn.supports_calls = True
        pool = Mock(node=NODE, acquire=lambda *_: conn)
        started = AsyncCall(executor, pool, Method.STAGE, (), time.monotonic() + TIMEOUT_S)
        peer = SimpleNamespace(is_ready=lambda: True, call=lambda *_: started)
        call = PeerCall(PeerMethod(Method.STAGE, peer, bytes, traffic), lambda: grpc_call)
        try:
            yield call, grpc_call, traffic
        finally:
            call.cancel()
            executor.close()
        pool.release.assert_called_once_with(conn)


async def write_all(call):
    for frame in FRAMES:
        await call.write(frame, last=frame is FRAMES[-1])


def failing(error):
    return lambda peer, to: peer.answer(to, pack_error(error), opcode=Opcode.ERROR)


async def test_a_served_call_stays_on_the_bulk_plane():
    def respond(peer, opening):
        peer.answer(opening, flags=REPLY, handle=1)
        peer.take()
        peer.answer(opening, payload=b"done", count=1)

    with calling(respond) as (call, grpc_call, traffic):
        await write_all(call)
        assert await call.read() == b"done"
    assert (traffic, grpc_call.write.call_count) == ({BULK: 300}, 0)


@pytest.mark.parametrize(
    "respond",
    [
        pytest.param(lambda peer, _: peer.close(), id="closed"),
        pytest.param(failing(OverloadedError("busy", field=CALLS_FIELD)), id="not-started"),
    ],
)
async def test_a_call_that_was_not_served_is_repeated_over_grpc_in_order(respond):
    with calling(respond) as (call, grpc_call, traffic):
        await write_all(call)
        assert await call.read() == "over gRPC"
    assert [one.args[0] for one in grpc_call.write.call_args_list] == FRAMES
    assert traffic == {GRPC: 300}


def close_after_acknowledgement(peer, opening):
    peer.answer(opening, flags=REPLY, handle=1)
    peer.close()


@pytest.mark.parametrize(
    "respond",
    [
        pytest.param(close_after_acknowledgement, id="closed"),
        pytest.param(failing(UnavailableError("no disk")), id="handler-failed"),
    ],
)
async def test_a_call_that_fails_after_it_was_served_is_not_repeated(respond):
    with calling(respond) as (call, grpc_call, _), pytest.raises(UnavailableError):
        await write_all(call)
    grpc_call.write.assert_not_called()


@pytest.mark.parametrize("serves_bulk", [True, False])
async def test_a_node_without_a_bulk_plane_uses_only_grpc(serves_bulk):
    channels = PeerChannels(NodeConfig(name="own", bulk=serves_bulk), "p" * 16)
    assert (channels.bulk(Member(NODE, "a", 0, "127.0.0.1:1")) is not None) == serves_bulk
    await channels.close()


@pytest.mark.slow
@pytest.mark.smoke
def test_the_bulk_transport_does_not_load_numpy_into_the_control_process():
    code = "import sys, kvorum.node.member.server; sys.exit('numpy' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize("is_ready", [False, True], ids=["after-connect", "during-connect"])
async def test_a_session_that_is_dropped_during_its_renewal_is_opened_again(monkeypatch, is_ready):
    def warm_up(pool, *_):
        pool.ready = True
        if hello.await_count == 1:
            peer.forget()  # as a heartbeat does when the member has restarted
            pool.ready = is_ready
        return True

    response = bulk_pb2.BulkServiceHelloResponse(session=b"s" * 32, session_ttl_ms=3_600_000)
    hello = AsyncMock(return_value=response)
    monkeypatch.setattr("kvorum.node.control.cluster.peer_calls.ConnectionPool.warm_up", warm_up)
    peer = PeerBulk(NODE, lambda: "127.0.0.1:1", Mock(unary_unary=lambda *_, **__: hello), (), None)
    try:
        await peer.renew()
        source = await eventually_async(peer.pull_source, deadline_s=10)
        assert source.token == response.session
    finally:
        peer.close()


async def test_a_cancelled_pull_finds_a_silent_port_and_later_copies_do_not_wait(monkeypatch):
    def connect(*_):
        if is_silent:
            return None
        conn = Mock(needs_new_keys=False, is_temporary=False, pending_releases=(), late_ids=())
        conn.stream.received_at = conn.stream.progress_at = 0.0
        return conn

    async def never(*_, **__):
        await asyncio.Event().wait()

    offered = bulk_pb2.BulkEndpoint(transport=bulk_pb2.BULK_TRANSPORT_TCP, address="127.0.0.1:1")
    response = bulk_pb2.BulkServiceHelloResponse(
        session=b"s" * 32, session_ttl_ms=3_600_000, endpoints=[offered]
    )
    hello, is_silent = AsyncMock(return_value=response), False
    monkeypatch.setattr(peer_calls.ConnectionPool, "_connect", connect)
    monkeypatch.setattr(peer_calls, "_FIRST_S", 3_600.0)
    peer = PeerBulk(NODE, lambda: "127.0.0.1:1", Mock(unary_unary=lambda *_, **__: hello), (), None)
    try:
        await peer.renew()
        assert peer.pull_source()
        is_silent, stream = True, ReplicaStream(Mock(apply=never), peer=peer)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stream._pull([]), 0.001)
        await eventually_async(lambda: peer.pull_source() is None, deadline_s=10)

        is_silent = False
        await peer.renew()
        await peer.renew()  # the first may have been the check that failed
        assert peer.pull_source()

        is_silent = True
        peer.forget()
        await peer.renew()
        hello.side_effect = never
        peer.forget()
        await asyncio.wait_for(peer.prepare_pulls(), 10)
    finally:
        peer.close()
