"""A gRPC channel that can be reopened without invalidating the stubs made from it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partialmethod
from typing import Any
from weakref import WeakSet

import grpc.aio


class ReopeningChannel:
    """Opens a channel with `connect` on first use, and again after each `reopen`.

    A replaced channel stays open until its calls end: closing it would raise `CancelledError` in
    the tasks that wait for them.
    """

    def __init__(self, connect: Callable[[], grpc.aio.Channel]) -> None:
        self._connect = connect
        self._current: grpc.aio.Channel | None = None
        self._calls: dict[grpc.aio.Channel, WeakSet[grpc.aio.Call]] = {}

    def reopen(self) -> None:
        """Use a new channel for later calls."""
        self._current = None

    async def close_replaced(self) -> None:
        """Close the replaced channels that have no call in flight."""
        for channel, calls in list(self._calls.items()):
            if channel is not self._current and all(call.done() for call in calls):
                del self._calls[channel]
                await channel.close()

    async def close(self) -> None:
        """Close all channels, cancelling their calls."""
        for channel in list(self._calls):
            await channel.close()

    def _method(self, kind: str, *args: object, **kwargs: object) -> Callable[..., grpc.aio.Call]:
        bound: tuple[grpc.aio.Channel, Any] | None = None

        def start(*call_args: object, **call_kwargs: object) -> grpc.aio.Call:
            nonlocal bound
            if self._current is None:
                self._current = self._connect()
                self._calls[self._current] = WeakSet()
            if bound is None or bound[0] is not self._current:
                bound = self._current, getattr(self._current, kind)(*args, **kwargs)
            call: grpc.aio.Call = bound[1](*call_args, **call_kwargs)
            self._calls[self._current].add(call)
            return call

        return start

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")
