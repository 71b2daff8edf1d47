"""Runs gRPC handlers for the calls that arrive on the bulk plane.

A handler sees the same context, credentials, admission and deadline as on gRPC. Each message is
copied out of the call area, because handlers keep payload until it is on disk or at a peer.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, Final, cast

import grpc.aio

from kvorum.core.errors import DrainingError, InvalidArgumentError, KvorumError, OutcomeUnknownError
from kvorum.node.control.rpc.interceptor import (
    CallInterceptor,
    Context,
    Handler,
    behavior_of,
    raise_error,
)
from kvorum.node.ipc.calls import (
    AREA_NUMBER,
    CallInput,
    CallMessage,
    CallOutput,
    CallStart,
    slot_offset,
    uses_slot,
)
from kvorum.node.ipc.client import RemoteDriver
from kvorum.wire.frames.calls import HOST_METHODS, PATHS, WINDOW, Method

_LOG: Final = logging.getLogger(__name__)


class _CallContext:
    """The part of `grpc.aio.ServicerContext` that the handlers use."""

    def __init__(
        self,
        number: int,
        start: CallStart,
        handler: Handler,
        area: memoryview,
        post: Callable[[CallOutput], None],
    ) -> None:
        self.number = number
        self._loop = asyncio.get_running_loop()
        self._metadata = (("authorization", start.authorization),) if start.authorization else ()
        self._ends_s = self._loop.time() + start.deadline_ms / 1000 if start.deadline_ms else None
        self._parse: Callable[[bytes], Any] = handler.request_deserializer or bytes
        self._serialize: Callable[[Any], bytes] = handler.response_serializer or bytes
        self._area = area
        self._post = post
        self._changed = asyncio.Event()
        self._requests: deque[tuple[CallMessage, bool]] = deque()
        self._is_closed = self._wants_ack = False
        self._unacknowledged = self._unsent = self._responses = 0
        self._held: CallMessage | None = None

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the caller's credentials."""
        return self._metadata

    def time_remaining(self) -> float | None:
        """Return the seconds until the caller's deadline; None without one."""
        return None if self._ends_s is None else max(self._ends_s - self._loop.time(), 0.0)

    def feed(self, event: CallInput) -> None:
        """Apply an event of the connection."""
        if event.message is not None:
            self._requests.append((event.message, event.is_quiet))
        self._is_closed |= event.is_last
        self._unsent -= event.is_sent
        self._changed.set()

    async def read(self) -> object:
        """Acknowledge the previous request, and return the next one or `EOF`."""
        if self._wants_ack and not self._is_closed:
            self._flush(self._unacknowledged)
            self._unacknowledged, self._wants_ack = 0, False
        await self._until(lambda: self._requests or self._is_closed)
        if not self._requests:
            return grpc.aio.EOF
        message, is_quiet = self._requests.popleft()
        self._unacknowledged += 1
        self._wants_ack = not is_quiet
        data = self._area[message.offset : message.offset + message.size]
        return self._parse(bytes(data) if message.size else message.inline)

    async def requests(self) -> AsyncIterator[object]:
        """Yield the requests."""
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request

    async def write(self, response: object) -> None:
        """Send a response, in one frame with an acknowledgement or end that directly follows."""
        self._flush()
        await self._until(lambda: self._unsent < WINDOW)
        data = self._serialize(response)
        if uses_slot(self._area, len(data)) and self._is_closed and not self._requests:
            offset = slot_offset(self.number, self._responses)
            self._area[offset : offset + len(data)] = data
            self._held = CallMessage(offset, len(data))
            self._flush()
        else:
            self._held = CallMessage(inline=data)
            self._loop.call_soon(self._flush)
        self._responses += 1

    def end(self, error: KvorumError | None) -> None:
        """Send the call's last frame."""
        if error is not None:
            self._flush()
        held, self._held = self._held, None
        self._post(CallOutput(self.number, held, is_last=True, error=error))

    def _flush(self, acknowledged: int = 0) -> None:
        held, self._held = self._held, None
        if held is not None or acknowledged:
            self._unsent += not acknowledged  # the caller's window limits acknowledgements
            self._post(CallOutput(self.number, held, acknowledged))

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()


class BulkCalls:
    """Serves the bulk calls of a member or a host node with the gRPC `handlers`, by method path."""

    def __init__(
        self,
        driver: RemoteDriver,
        interceptor: CallInterceptor,
        handlers: Mapping[str, Handler],
        *,
        is_host: bool = False,
    ) -> None:
        self._driver = driver
        self._area = memoryview(b"") if is_host else driver.areas.find(AREA_NUMBER)
        self._handlers: dict[int, Handler] = {
            method: interceptor.wrap(handlers[path], path, raise_error)
            for method, path in PATHS.items()
            if (method in HOST_METHODS) == is_host
        }
        self._calls: dict[int, tuple[_CallContext, asyncio.Task[None]]] = {}
        self._ended = False

    def end(self) -> None:
        """Cancel all calls, and reject later ones."""
        self._ended = True
        for _, task in self._calls.values():
            task.cancel()

    def handle(self, event: CallInput) -> None:
        """Apply an event from the data process. Its call may have just ended."""
        if event.start is not None:
            self._start(event.call, event.start)
        if (call := self._calls.get(event.call)) is not None:
            context, task = call
            context.feed(event)
            if event.is_cancelled:
                task.cancel()

    def _start(self, number: int, start: CallStart) -> None:
        if self._ended:
            self._driver.post(CallOutput(number, is_last=True, error=_shutting_down()))
            return
        handler = self._handlers[start.method]
        context = _CallContext(number, start, handler, self._area, self._driver.post)
        task = asyncio.ensure_future(self._serve(handler, context))
        # A callback also runs if the task is cancelled before its first step.
        task.add_done_callback(partial(self._interrupted, context, Method(start.method)))
        self._calls[number] = context, task

    async def _serve(self, handler: Handler, context: _CallContext) -> None:
        try:
            await _run(handler, context)
        except KvorumError as error:
            self._finish(context, error)
        else:
            self._finish(context, None)

    def _interrupted(self, context: _CallContext, method: Method, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            if task.exception() is None:
                return
            _LOG.error("bulk call failed: method=%s", method.name, exc_info=task.exception())
        unknown = OutcomeUnknownError("the store was interrupted")
        self._finish(context, unknown if method is Method.PUT else _shutting_down())

    def _finish(self, context: _CallContext, error: KvorumError | None) -> None:
        del self._calls[context.number]
        context.end(error)


async def _run(handler: Handler, context: _CallContext) -> None:
    request = context.requests() if handler.request_streaming else await context.read()
    if request is grpc.aio.EOF:
        raise InvalidArgumentError("the call has no request", field="header.count", limit="1")
    response = await behavior_of(handler)(request, cast("Context", context))
    if not handler.response_streaming:
        await context.write(response)


def _shutting_down() -> DrainingError:
    return DrainingError("the node is shutting down", field="node")
