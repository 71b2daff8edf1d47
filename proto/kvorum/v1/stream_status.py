"""Preserves the server's status when a client-streaming call ends during a write.

In that case grpc.aio replaces the status with an internal error of its own
(https://github.com/grpc/grpc/issues/36066), so the status is recorded as it arrives.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import grpc
import grpc.aio

T = TypeVar("T")


@contextmanager
def prefer_server_status(call: grpc.aio.Call) -> Iterator[None]:
    """Make a failed call raise an `AioRpcError` with the server's original status."""
    statuses: list[grpc.aio.AioRpcError] = []

    def note(_: object) -> None:
        code = _ready(call.code())
        if code not in (None, grpc.StatusCode.OK):
            trailing = _ready(call.trailing_metadata()) or grpc.aio.Metadata()
            details = _ready(call.details())
            statuses.append(grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details))

    call.add_done_callback(note)
    try:
        yield
    except grpc.aio.AioRpcError as error:
        is_own = error.code() is grpc.StatusCode.INTERNAL and not error.trailing_metadata()
        if is_own and statuses:
            raise statuses[0] from error
        raise


def _ready(coroutine: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of a coroutine that does not suspend, for use in a callback."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    coroutine.close()
    return None
