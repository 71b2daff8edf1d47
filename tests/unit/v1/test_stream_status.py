"""A rejection that arrives while the client is sending keeps its error type.

Method: a threaded server rejects the call after the first message. The second message exceeds the
server's buffer, and the client's event loop is blocked until the rejection has arrived, so it sees
both events at once, in any order. Without `prefer_server_status`, up to half of the rejections are
lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import grpc.aio
import pytest
from google.protobuf import any_pb2
from google.rpc import status_pb2

from kvorum.core.errors import OverloadedError
from kvorum.v1.status import DETAILS_KEY, from_rpc_error, to_detail
from kvorum.v1.stream_status import prefer_server_status

CALLS = 20
SIZE = 3_000_000
HOLD_S = 0.02


def refuse(requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
    """End the call after its first message."""
    next(requests)
    packed = any_pb2.Any()
    packed.Pack(to_detail(OverloadedError("busy", retry_after_s=0.5)))
    status = status_pb2.Status(details=[packed])
    context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy")
    raise AssertionError("abort returned")


@pytest.fixture
def address() -> Iterator[str]:
    """A server whose every call is refused."""
    handler = grpc.method_handlers_generic_handler(
        "test", {"Put": grpc.stream_unary_rpc_method_handler(refuse)}
    )
    server = grpc.server(ThreadPoolExecutor(2), handlers=[handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


async def test_a_refusal_in_mid_write_keeps_its_type(address: str) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        put: grpc.aio.StreamUnaryMultiCallable[bytes, bytes] = channel.stream_unary("/test/Put")
        for _ in range(CALLS):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await send(put(timeout=20.0))
            error = from_rpc_error(caught.value, "node")
            assert isinstance(error, OverloadedError)
            assert error.retry_after_s == 0.5


async def send(call: grpc.aio.StreamUnaryCall[bytes, bytes]) -> None:
    """Send until the call is over."""
    with prefer_server_status(call):
        await call.write(b"first")
        writing = asyncio.ensure_future(call.write(bytes(SIZE)))
        await asyncio.sleep(0)
        time.sleep(HOLD_S)  # see above
        with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            await writing
        await call
