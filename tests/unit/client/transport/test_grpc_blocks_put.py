"""`put_grpc`: the outcome of a store whose call fails while its messages are written."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import pytest

from kvorum.client.transport.grpc_blocks import put_grpc
from kvorum.core.errors import OutcomeUnknownError, UnavailableError
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

OPENING = Frame(cache_pb2.PutRequest())
PAYLOAD = [OPENING, OPENING]


class BreakingCall:
    """A call that fails at one step: a message, or `done_writing` after the last one."""

    def __init__(self, breaks_at: int, error: Exception) -> None:
        self._left = breaks_at
        self._error = error

    async def write(self, _: object) -> None:
        if not self._left:
            raise self._error
        self._left -= 1

    async def done_writing(self) -> None:
        await self.write(None)

    def add_done_callback(self, _: object) -> None:
        """Ignore the callback: the node never responds."""

    def cancel(self) -> None:
        """Do nothing."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from asyncio.sleep(0).__await__()
        nothing = grpc.aio.Metadata()
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, "Socket closed")


@pytest.mark.parametrize(
    "error", [asyncio.InvalidStateError("over"), grpc.aio.InternalError('Failed "execute_batch"')]
)
@pytest.mark.parametrize(
    ("breaks_at", "strong", "expected"),
    [
        pytest.param(1, True, UnavailableError, id="before the last message"),
        pytest.param(2, True, OutcomeUnknownError, id="with the last message"),
        pytest.param(3, True, OutcomeUnknownError, id="when all is written"),
        pytest.param(3, False, UnavailableError, id="eventual tier"),
    ],
)
async def test_broken_strong_put_has_an_unknown_outcome_from_its_last_message_on(
    error: Exception, breaks_at: int, expected: type[Exception], *, strong: bool
) -> None:
    call = BreakingCall(breaks_at, error)
    rpc: Any = SimpleNamespace(
        link=lambda _: SimpleNamespace(
            put=lambda: lambda **_: call, batches=SimpleNamespace(stream_for=lambda *_: None)
        ),
        metadata=(),
        record_failure=lambda _, error: error,
    )
    node = Member("n", "a", 0, "n:1")
    end = asyncio.get_running_loop().time() + 20.0
    with pytest.raises(expected):
        await put_grpc(rpc, node, OPENING, cast("Any", PAYLOAD), end, 5.0, strong=strong)
