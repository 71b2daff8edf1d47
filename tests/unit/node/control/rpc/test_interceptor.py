"""CallInterceptor ends a call quietly even if it cannot send the error to the caller."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, NoReturn

import grpc
import grpc.aio
import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.config import NodeConfig
from kvorum.node.control.rpc.interceptor import Admission, CallInterceptor, Context
from kvorum.node.control.rpc.local_callers import LocalCallers

METHOD = "/kvorum.v1.TestService/Get"


class Failing(grpc.GenericRpcHandler):
    """Fails while gRPC still has its first message."""

    def service(self, details: Any) -> Any:  # noqa: ARG002  # there is one method
        return grpc.unary_stream_rpc_method_handler(self.get)

    async def get(self, request: bytes, context: Context) -> NoReturn:  # noqa: ARG002
        writing = asyncio.create_task(context.write(bytes(1 << 20)))
        await asyncio.sleep(0)
        writing.cancel()
        raise OverloadedError("no time", field="calls")


@pytest.mark.slow
@pytest.mark.smoke
async def test_failure_during_the_first_write_logs_no_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Goal: a deadline that expires before the first message is sent is not logged as a bug."""
    admission = Admission(NodeConfig(name="a"))
    interceptor = CallInterceptor(admission, 10, lambda: True, LocalCallers("*", ""))
    server = grpc.aio.server(handlers=[Failing()], interceptors=(interceptor,))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call: Any = channel.unary_stream(METHOD)(b"", timeout=2)  # type: ignore[arg-type]
            with caplog.at_level(logging.WARNING), pytest.raises(grpc.aio.AioRpcError) as caught:
                async for _ in call:
                    pass
    finally:
        await server.stop(None)
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert not caplog.records
    assert not admission.calls.active
