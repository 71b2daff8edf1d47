"""Admission control, deadlines and error mapping for every `kvorum.v1` RPC.

A call over a concurrency limit is rejected immediately rather than queued, so the caller can use
another replica or recompute the KV. Without TLS, every call but a health check must also come from
a local user whom the node serves.

The interceptor is the only place where an exception becomes a gRPC status: Kvorum errors through
`kvorum.v1.status`, anything else as a logged internal error.

A call holds its admission until the caller has received the response. gRPC buffers a frame for a
caller that stops reading, even the final error, and such frames would otherwise accumulate. The
call ends when the caller resumes, disconnects or fails a keepalive ping.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn, TypeAlias, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from kvorum.core import error_fields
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
from kvorum.node.control.rpc.local_callers import LocalCallers
from kvorum.node.runtime.driver import not_synced
from kvorum.node.runtime.request_counts import CallStats
from kvorum.v1 import status
from kvorum.v1.zone_traffic import caller_zone, counter_names

RETRY_AFTER_S: Final = 0.05
_LOG: Final = logging.getLogger(__name__)

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
_Serve: TypeAlias = Callable[[Any, Context], Awaitable[Any]]
_Abort: TypeAlias = Callable[[Context, KvorumError], Awaitable[NoReturn]]

_Slots: TypeAlias = "list[tuple[ConcurrencyLimit, float]]"
_Read: TypeAlias = Callable[[bytes], Any]
_Write: TypeAlias = Callable[[Any], bytes]

ENDS_S: Final[ContextVar[float | None]] = ContextVar("ENDS_S", default=None)
"""The current call's deadline in event loop time; None if it has none."""

_GET: Final = "/kvorum.v1.CacheService/Get"
_PUT: Final = "/kvorum.v1.CacheService/Put"
_AUDIT: Final = "/kvorum.v1.AuditService/"
_TIMED: Final = ("/kvorum.v1.CacheService/", "/kvorum.v1.NamedService/")
_LONG_LIVED: Final = frozenset(
    {
        "/kvorum.v1.AuditService/WatchAudit",
        "/kvorum.v1.BatchService/Batch",
        "/kvorum.v1.ClusterService/WatchTopology",
        "/kvorum.v1.DirectoryService/Attach",
        "/kvorum.v1.DirectoryService/PollChanges",
        "/kvorum.v1.GroupService/Follow",
        "/kvorum.v1.NamedService/WatchNamed",
        "/kvorum.v1.PassageService/ExportSlots",
        "/kvorum.v1.RaftService/Connect",
        "/kvorum.v1.ReplicationService/Replicate",
        "/kvorum.v1.RespService/Forward",
        "/kvorum.v1.StrongService/Stage",
    }
)
"""Long-lived streams. They are exempt from admission and enforce their own timeouts."""
_PROBES: Final = ("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch")
_REFLECTION: Final = "/grpc.reflection."
_FOR_CLIENTS: Final = re.compile(
    r"\.(Audit|Batch|Cache|Named|Bulk|Namespace)Service/"
    r"|/((Get|Watch)Topology|ListHosts|LookupRemote)$"
)
_FOR_OPERATORS: Final = re.compile(r"\.(NodeHealth|Membership)Service/|/GetNodeStatus$")
_PROTECTED_MAX: Final = 4_096

_MARGIN_S: Final = 0.02
"""Time reserved for sending the response."""
_DEFAULT_S: Final = 10.0

SILENCE_S_MAX: Final = 15.0
"""Timeout for a watcher to read an update."""


class ConcurrencyLimit:
    """Limits the number of concurrent calls.

    Attributes:
        name: the setting to name in errors.
        active: slots in use.
        refused: calls rejected since startup.
    """

    def __init__(self, name: str, limit: int) -> None:
        self.name = name
        self.limit = limit
        self.active: float = 0
        self.refused = 0

    @contextmanager
    def enter(self, share: float = 1) -> Iterator[None]:
        """Hold one slot, or the `share` of one, for the duration of the context."""
        self.acquire(share)
        try:
            yield
        finally:
            self.active -= share

    def acquire(self, share: float) -> None:
        """Add to `active`, from which the caller must subtract it again."""
        if self.active + share > self.limit:
            self.refused += 1
            raise OverloadedError(
                f"too many concurrent calls: {self.active:g} in progress",
                field=self.name,
                limit=f"{self.limit} at once",
                retry_after_s=RETRY_AFTER_S,
            )
        self.active += share


class Admission:
    """A node's concurrency limits and call counts.

    Gets and puts count against `calls` and their own limit. `zone` is the node's own, and `zones`
    those of the cluster.

    Attributes:
        control: replaces `calls` for health, status and credentials, which clients must not block.
        protected: the connections that recently carried calls of peers or operators.
    """

    def __init__(self, config: NodeConfig, zone: str = "", zones: Collection[str] = ()) -> None:
        self.stats = CallStats()
        self.caller_zone = partial(caller_zone, own=zone, zones=frozenset(zones))
        self.calls = ConcurrencyLimit("concurrent_calls_max", config.concurrent_calls_max)
        self.control = ConcurrencyLimit("concurrent_calls_max", config.concurrent_calls_max)
        self.protected: OrderedDict[str, None] = OrderedDict()
        self.gets = ConcurrencyLimit("concurrent_gets_max", config.concurrent_gets_max)
        self.puts = ConcurrencyLimit("concurrent_puts_max", config.concurrent_puts_max)

    def protect(self, context: Context) -> None:
        """Keep the connection of a call open when the node has too many."""
        connection = context.peer()
        self.protected[connection] = None
        self.protected.move_to_end(connection)
        if len(self.protected) > _PROTECTED_MAX:
            self.protected.popitem(last=False)

    def with_traffic(self, counters: Mapping[str, int]) -> dict[str, int]:
        """Return the data process's counters, with the bytes of gRPC calls added."""
        total = Counter(counters)
        total.update(self.stats.zone_bytes, grpc_sent_bytes=self.stats.sent_bytes)
        total["delivered_bytes"] += self.stats.delivered_bytes
        return dict(total)


@dataclass(frozen=True, slots=True)
class _Malformed:
    """Placeholder for a request that could not be parsed."""

    reason: str


class CallInterceptor(grpc.aio.ServerInterceptor):
    """Wraps every `kvorum.v1` handler.

    Args:
        admission: the concurrency limits.
        call_s_max: the timeout, unless the caller sets an earlier deadline.
        is_synced: whether the node has loaded the namespaces from the control group.
        callers: checks the user of each call.
    """

    def __init__(
        self,
        admission: Admission,
        call_s_max: float,
        is_synced: Callable[[], bool],
        callers: LocalCallers,
    ) -> None:
        self._callers = callers
        self._admission = admission
        self._call_s_max = call_s_max
        self._is_synced = is_synced
        self._wrapped: dict[tuple[str, str], Handler] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler | None:
        """Return the method's wrapped handler, which is cached for each zone of callers."""
        method = handler_call_details.method
        zone = self._admission.caller_zone(handler_call_details.invocation_metadata)
        guarded = self._wrapped.get((method, zone))
        if guarded is None:
            handler = await continuation(handler_call_details)
            if handler is None or method in _PROBES:
                return handler
            if method.startswith(_REFLECTION):
                return self._for_served_users(handler)
            guarded = self._wrapped[method, zone] = self.wrap(handler, method, _abort, zone)
        return guarded

    async def _check_caller(self, context: Context) -> None:
        """End the call of a user who is not served. It is no error of the node's clients."""
        try:
            self._callers.check(context.peer)
        except KvorumError as error:
            await _abort(context, error)

    def _for_served_users(self, handler: Handler) -> Handler:
        """Wrap the handler of reflection, which is a generator."""

        async def guarded(requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
            await self._check_caller(context)
            async for response in cast("Any", behavior_of(handler))(requests, context):
                yield response

        return grpc.stream_stream_rpc_method_handler(
            guarded, handler.request_deserializer, handler.response_serializer
        )

    def wrap(
        self, handler: Handler, method: str, abort: _Abort, zone: str = "", *, share: float = 1
    ) -> Handler:
        """Return a method's handler with admission and a deadline; `abort` ends a failed call.

        With a `zone`, its messages count as traffic with that zone. A get or put takes the `share`
        of a slot of its own limit.
        """
        serve = behavior_of(handler)
        limits, operation = self._limits(method, share), _operation(method)
        fail = partial(self._fail, method, abort)
        # Any other call came on a stream or a bulk connection whose caller has been checked.
        is_rpc = abort is _abort
        protects = is_rpc and not _FOR_CLIENTS.search(method)
        protect = self._admission.protect if protects else lambda _: None

        async def guarded(request: Any, context: Context) -> Any:  # noqa: ANN401  # any message
            if is_rpc:
                await self._check_caller(context)
            protect(context)
            started_s, held = time.perf_counter(), []
            try:
                for concurrency, slots in limits:
                    concurrency.acquire(slots)
                    held.append((concurrency, slots))
                async with asyncio.timeout(self._timeout_s(method, context)) as limit:
                    ENDS_S.set(limit.when())
                    _check_readable(request)
                    return await serve(request, context)
            except KvorumError as error:
                await fail(context, self._client_error(error))
            except TimeoutError:
                await fail(context, DeadlineError("deadline exceeded"))
            except grpc.aio.InternalError as error:
                # The caller disconnected during a send. Treat it as a cancellation, or gRPC
                # logs a traceback for every such call.
                raise asyncio.CancelledError from error
            except grpc.aio.BaseError:
                raise  # the call was aborted, or gRPC was misused
            except Exception:  # noqa: BLE001  # a bug fails the call, not the node
                _LOG.exception("call failed: method=%s", method)
                await fail(context, InternalError("internal error; see the node's log"))
            finally:
                self._end_call(operation, started_s, held)

        build = getattr(grpc, f"{_kind(handler)}_rpc_method_handler")
        read = _strict if handler.request_streaming else _lenient
        parse: _Read = handler.request_deserializer or bytes
        serialize: _Write | None = handler.response_serializer
        if operation or zone:
            parse, serialize = self._counted(
                parse, serialize or bytes, zone, is_data=bool(operation)
            )
        wrapped: Handler = build(
            guarded, request_deserializer=read(parse), response_serializer=serialize
        )
        return wrapped

    def _counted(
        self, parse: _Read, serialize: _Write, zone: str, *, is_data: bool
    ) -> tuple[_Read, _Write]:
        """Wrap a method's codecs so that they count the bytes of data requests and of zones."""
        stats, (sent, received) = self._admission.stats, counter_names(zone)

        def counted_parse(data: bytes) -> object:
            stats.received_bytes += len(data) * is_data
            if zone:
                stats.zone_bytes[received] += len(data)
            return parse(data)

        def counted_serialize(message: object) -> bytes:
            data = serialize(message)
            stats.sent_bytes += len(data) * is_data
            if zone:
                stats.zone_bytes[sent] += len(data)
            return data

        return counted_parse, counted_serialize

    def _end_call(self, operation: str, started_s: float, held: _Slots) -> None:
        for concurrency, slots in held:
            concurrency.active -= slots
        if operation:
            self._admission.stats.durations[operation].observe(time.perf_counter() - started_s)

    async def _fail(
        self, method: str, abort: _Abort, context: Context, error: KvorumError
    ) -> NoReturn:
        # Every client checks whether its namespace exists, and "no" is a normal response.
        is_normal = method.endswith("/GetNamespace") and isinstance(error, NamespaceNotFoundError)
        # Audit calls run in the background, and a whole fleet's fail during an upgrade.
        if not (is_normal or method.startswith(_AUDIT)):
            self._admission.stats.errors[error.code.name] += 1
        await abort(context, error)

    def _client_error(self, error: KvorumError) -> KvorumError:
        """Make "namespace not found" retryable until the node has synced."""
        if not isinstance(error, NamespaceNotFoundError) or self._is_synced():
            return error
        return not_synced(error)

    def _limits(self, method: str, share: float) -> _Slots:
        """Return the limits of a method, each with the slots that a call takes."""
        admission = self._admission
        if method in _LONG_LIVED:
            return []
        if _FOR_OPERATORS.search(method):
            return [(admission.control, 1)]
        own = {_GET: admission.gets, _PUT: admission.puts}.get(method)
        return [(admission.calls, 1)] if own is None else [(admission.calls, 1), (own, share)]

    def _timeout_s(self, method: str, context: Context) -> float | None:
        remaining: float | None = context.time_remaining()
        if method in _LONG_LIVED:
            return remaining
        return self._call_s_max if remaining is None else min(remaining, self._call_s_max)


def behavior_of(handler: Handler) -> _Serve:
    """Return the coroutine function that serves a handler's calls."""
    serve: _Serve = getattr(handler, _kind(handler))
    return serve


def _kind(handler: Handler) -> str:
    if handler.request_streaming:
        return "stream_stream" if handler.response_streaming else "stream_unary"
    return "unary_stream" if handler.response_streaming else "unary_unary"


def _operation(method: str) -> str:
    """Return the metrics label of a data request, such as "get_named"; empty for other calls."""
    if not method.startswith(_TIMED) or method in _LONG_LIVED:
        return ""
    return re.sub(r"(?<=.)([A-Z])", r"_\1", method.rpartition("/")[2]).lower()


async def _abort(context: Context, error: KvorumError) -> NoReturn:
    """Abort a call with `error`, or cancel it if gRPC cannot send a status.

    That happens if the caller disconnected or the first message was abandoned mid-send.
    """
    try:
        await status.abort(context, error)
    except grpc.aio.InternalError as failure:
        raise asyncio.CancelledError from failure


async def raise_error(_: Context, error: KvorumError) -> NoReturn:
    """End a call that is not an RPC of its own, for `CallInterceptor.wrap`."""
    raise error


def _check_readable(request: object) -> None:
    if isinstance(request, _Malformed):
        raise _malformed(request.reason)


def _malformed(reason: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"malformed request: {reason}", field="request")


def _lenient(read: _Read) -> _Read:
    """Wrap a deserializer so that the interceptor, not gRPC, reports a malformed request."""

    def lenient(data: bytes) -> object:
        try:
            return read(data)
        except DecodeError as error:
            return _Malformed(str(error))

    return lenient


def _strict(read: _Read) -> _Read:
    """Wrap a stream's deserializer so that a malformed message raises a typed error."""

    def strict(data: bytes) -> object:
        try:
            return read(data)
        except DecodeError as error:
            raise _malformed(str(error)) from error

    return strict


def remaining_s() -> float:
    """Return the time left in the current call, or 10 s if it has no deadline."""
    ends_s = ENDS_S.get()
    if ends_s is None:
        return _DEFAULT_S
    left = ends_s - asyncio.get_running_loop().time() - _MARGIN_S
    if left <= 0:
        raise DeadlineError("deadline exceeded", field=error_fields.GROUP)
    return left


async def send_update(context: Context, message: object) -> None:
    """Send a message on a watch stream; raise `TimeoutError` if the caller is not reading."""
    async with asyncio.timeout(SILENCE_S_MAX):
        await context.write(message)


class WatchStreams:
    """Limits the open streams of one kind and closes them at shutdown.

    `kind` names the streams in errors.
    """

    def __init__(self, stream_kind: str, limit: int) -> None:
        self._kind = stream_kind
        self._limit = limit
        self._calls: set[asyncio.Timeout] = set()
        self._ended = False

    def close(self) -> None:
        """Close all streams, including any that open later."""
        self._ended = True
        for call in self._calls:
            call.reschedule(0)

    @asynccontextmanager
    async def register(self) -> AsyncIterator[None]:
        """Register a stream for the duration of the context."""
        if len(self._calls) >= self._limit:
            raise OverloadedError(
                f"too many {self._kind}: {self._limit} are open",
                field=self._kind,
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
            raise UnavailableError(
                "the node is shutting down, or the caller stopped reading"
            ) from None
