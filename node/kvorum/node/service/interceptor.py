"""Admission: how much a node does at once. Beyond it a caller is refused in microseconds.

A refusal is cheaper for everyone than a queue: the caller asks another replica, or computes the KV
itself, and has lost nothing.

Guard: what holds for every call of `kvorum.v1`, wrapped around each handler once.

It counts the call in, ends it at its deadline, and is the one place where an exception becomes a
gRPC status: Kvorum's own errors through `kvorum.v1.status`, anything else as a logged defect.

A call counts until its caller has the answer. A caller that stops reading keeps gRPC from sending
even the error, and gRPC keeps a frame for it: were it not counted, such frames could pile up. It
ends when the caller reads on, hangs up, or no longer answers pings.

What is left of the time of the call that is being served.

Lasting: calls that would never end by themselves: they are counted, and end with the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NoReturn, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.config import NodeConfig
from kvorum.node.driver import unheard
from kvorum.v1 import status

RETRY_AFTER_S: Final = 0.05
_LOG: Final = logging.getLogger(__name__)

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
_Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
_Serve: TypeAlias = Callable[[Any, Context], Awaitable[Any]]

_Read: TypeAlias = Callable[[bytes], Any]

ENDS_S: Final[ContextVar[float | None]] = ContextVar("ENDS_S", default=None)
"""When the call ends that is being served, by the loop's clock; None for one that lasts."""

_PREFIX: Final = "/kvorum.v1."
_GET: Final = "/kvorum.v1.CacheService/Get"
_PUT: Final = "/kvorum.v1.CacheService/Put"
_LASTING: Final = frozenset(
    {
        "/kvorum.v1.ClusterService/WatchTopology",
        "/kvorum.v1.GroupService/Follow",
        "/kvorum.v1.NamedService/WatchNamed",
        "/kvorum.v1.PassageService/ExportSlots",
        "/kvorum.v1.RaftService/Connect",
        "/kvorum.v1.ReplicationService/Replicate",
        "/kvorum.v1.StrongService/Stage",
    }
)
"""Calls that last as long as both sides live; they watch over their own progress."""

_MARGIN_S: Final = 0.02
"""What is left for the answer's way back."""
_DEFAULT_S: Final = 10.0

SILENCE_S_MAX: Final = 15.0
"""Seconds for which a caller may not read."""


class ConcurrencyLimit:
    """Lets a bounded number of callers in.

    Attributes:
        name: setting that bounds it, for the error.
        limit: callers inside at once.
        inside: callers inside now.
        refused: callers turned away since the start.
    """

    def __init__(self, name: str, limit: int) -> None:
        self.name = name
        self.limit = limit
        self.inside = 0
        self.refused = 0

    @contextmanager
    def enter(self) -> Iterator[None]:
        """Be inside for as long as the context lasts.

        Raises:
            OverloadedError: the gate is full.
        """
        if self.inside >= self.limit:
            self.refused += 1
            raise OverloadedError(
                f"{self.inside} calls are being served",
                field=self.name,
                limit=f"{self.limit} at once",
                retry_after_s=RETRY_AFTER_S,
            )
        self.inside += 1
        try:
            yield
        finally:
            self.inside -= 1


class Admission:
    """The gates of a node: every call passes `calls`; reads and writes of payload one more."""

    def __init__(self, config: NodeConfig) -> None:
        self.calls = ConcurrencyLimit("concurrent_calls_max", config.concurrent_calls_max)
        self.gets = ConcurrencyLimit("concurrent_gets_max", config.concurrent_gets_max)
        self.puts = ConcurrencyLimit("concurrent_puts_max", config.concurrent_puts_max)

    @property
    def refused(self) -> int:
        """Calls turned away since the start, by all gates."""
        return self.calls.refused + self.gets.refused + self.puts.refused


@dataclass(frozen=True, slots=True)
class _Malformed:
    """Stands for a request that is no message of its type."""

    reason: str


class CallInterceptor(grpc.aio.ServerInterceptor):
    """Wraps every handler of `kvorum.v1`.

    Args:
        admission: counts calls.
        call_s_max: what a call may take when its caller sets no earlier deadline.
        is_informed: whether the node has heard which namespaces there are.
    """

    def __init__(
        self, admission: Admission, call_s_max: float, is_informed: Callable[[], bool]
    ) -> None:
        self._admission = admission
        self._call_s_max = call_s_max
        self._is_informed = is_informed
        self._guarded: dict[str, _Handler] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler | None:
        """Return the guarded handler of the method; each is built once."""
        method = handler_call_details.method
        guarded = self._guarded.get(method)
        if guarded is None:
            handler = await continuation(handler_call_details)
            if handler is None or not method.startswith(_PREFIX):
                return handler
            guarded = self._guarded[method] = self._wrap(handler, method)
        return guarded

    def _wrap(self, handler: _Handler, method: str) -> _Handler:
        kind = "_".join(
            "stream" if streaming else "unary"
            for streaming in (handler.request_streaming, handler.response_streaming)
        )
        serve: _Serve = getattr(handler, kind)
        gates = self._gates(method)

        async def guarded(request: Any, context: Context) -> Any:  # noqa: ANN401  # any message
            with ExitStack() as stack:
                try:
                    for gate in gates:
                        stack.enter_context(gate.enter())
                    async with asyncio.timeout(self._limit_s(method, context)) as limit:
                        ENDS_S.set(limit.when())
                        _check_readable(request)
                        return await serve(request, context)
                except KvorumError as error:
                    await _end(context, self._told(error))
                except TimeoutError:
                    await _end(context, DeadlineError("the deadline passed"))
                except grpc.aio.InternalError as error:
                    # A message could not be sent because the caller is gone. That is no failure of
                    # the node; gRPC, told otherwise, logs a traceback for each such call.
                    raise asyncio.CancelledError from error
                except grpc.aio.BaseError:
                    raise  # gRPC's own: the call was aborted, or gRPC was misused
                except Exception:  # noqa: BLE001  # a defect ends its call, not the node
                    _LOG.exception("call failed: method=%s", method)
                    await _end(context, InternalError("the node failed; its log says how"))

        build = getattr(grpc, f"{kind}_rpc_method_handler")
        read = _strict if handler.request_streaming else _lenient
        wrapped: _Handler = build(
            guarded,
            request_deserializer=read(handler.request_deserializer or bytes),
            response_serializer=handler.response_serializer,
        )
        return wrapped

    def _told(self, error: KvorumError) -> KvorumError:
        """Return what the caller is told: a node just born does not know what there is."""
        if not isinstance(error, NamespaceNotFoundError) or self._is_informed():
            return error
        return unheard(error)

    def _gates(self, method: str) -> tuple[ConcurrencyLimit, ...]:
        admission = self._admission
        if method in _LASTING:
            return ()
        own = {_GET: admission.gets, _PUT: admission.puts}.get(method)
        return (admission.calls,) if own is None else (admission.calls, own)

    def _limit_s(self, method: str, context: Context) -> float | None:
        remaining: float | None = context.time_remaining()
        if method in _LASTING:
            return remaining
        return self._call_s_max if remaining is None else min(remaining, self._call_s_max)


async def _end(context: Context, error: KvorumError) -> NoReturn:
    """End a call with `error`, or leave that to the caller's deadline if gRPC cannot say it.

    It cannot once the first message was given up while it was sent, nor when the caller is gone.
    """
    try:
        await status.abort(context, error)
    except grpc.aio.InternalError as failure:
        raise asyncio.CancelledError from failure


def _check_readable(request: object) -> None:
    if isinstance(request, _Malformed):
        raise _malformed(request.reason)


def _malformed(reason: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"not a message of this method: {reason}", field="request")


def _lenient(read: _Read) -> _Read:
    """Return `read`, but such that the guard, not gRPC, answers what cannot be read."""

    def lenient(data: bytes) -> object:
        try:
            return read(data)
        except DecodeError as error:
            return _Malformed(str(error))

    return lenient


def _strict(read: _Read) -> _Read:
    """Return `read`, but such that a stream that cannot be read ends in a typed error."""

    def strict(data: bytes) -> object:
        try:
            return read(data)
        except DecodeError as error:
            raise _malformed(str(error)) from error

    return strict


def remaining_s() -> float:
    """Return the seconds that may be spent; 10 in a call without an end.

    Raises:
        DeadlineError: nothing is left; nothing was done.
    """
    ends_s = ENDS_S.get()
    if ends_s is None:
        return _DEFAULT_S
    left = ends_s - asyncio.get_running_loop().time() - _MARGIN_S
    if left <= 0:
        raise DeadlineError("the deadline passed", field="group")
    return left


async def send_update(context: Context, message: object) -> None:
    """Send a message of such a call.

    Raises:
        TimeoutError: the caller does not read.
    """
    async with asyncio.timeout(SILENCE_S_MAX):
        await context.write(message)


class WatchStreams:
    """The calls of one kind that a node serves now.

    Args:
        what: what such a call is, for errors.
        limit: how many there may be.
    """

    def __init__(self, what: str, limit: int) -> None:
        self._what = what
        self._limit = limit
        self._calls: set[asyncio.Timeout] = set()
        self._ended = False

    def end(self) -> None:
        """End them all, and every later one at once: the node goes."""
        self._ended = True
        for call in self._calls:
            call.reschedule(0)

    @asynccontextmanager
    async def one(self) -> AsyncIterator[None]:
        """Be one of them for as long as the context lasts.

        Raises:
            OverloadedError: there are too many.
            UnavailableError: the node goes, or something in the context took too long.
        """
        if len(self._calls) >= self._limit:
            raise OverloadedError(
                f"there are {self._limit} {self._what}",
                field=self._what,
                limit=f"{self._limit} at once",
                retry_after_s=1.0,
            )
        try:
            async with asyncio.timeout(0 if self._ended else None) as call:
                self._calls.add(call)
                try:
                    yield
                finally:
                    self._calls.discard(call)
        except TimeoutError:
            raise UnavailableError("the node ends, or the caller does not read") from None
