"""Verdict: what a server said of a call whose requests stream, even if it said so in mid-write.

A server may end such a call before it has read all. If a message is being sent just then, gRPC for
asyncio puts an internal error of its own in the place of the status that has come, and the caller
never learns why (https://github.com/grpc/grpc/issues/36066). So the status is noted as it comes.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import grpc
import grpc.aio

T = TypeVar("T")


@contextmanager
def verdict(call: grpc.aio.Call) -> Iterator[None]:
    """Have a failed call raise what its server said.

    Raises:
        AioRpcError: as the call does, with the server's status where that was lost.
    """
    told: list[grpc.aio.AioRpcError] = []

    def note(_: object) -> None:
        code = _ready(call.code())
        if code not in (None, grpc.StatusCode.OK):
            trailing = _ready(call.trailing_metadata()) or grpc.aio.Metadata()
            details = _ready(call.details())
            told.append(grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details))

    call.add_done_callback(note)
    try:
        yield
    except grpc.aio.AioRpcError as error:
        is_own = error.code() is grpc.StatusCode.INTERNAL and not error.trailing_metadata()
        if is_own and told:
            raise told[0] from error
        raise


def _ready(coroutine: Coroutine[Any, Any, T]) -> T | None:
    """Return what a coroutine comes to that need not wait: a callback cannot, and it is over."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    coroutine.close()
    return None
