"""The etcd client: authentication, per-call timeouts and endpoint failover.

Every RPC failure becomes a `CallFailedError`. Only a call with an outdated auth token is retried;
for any other failure, the caller must determine whether the call took effect.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar

import grpc
import grpc.aio
from aetcd import rpc

from kvorum.consensus.errors import IdentityError
from kvorum.consensus.etcd.settings import PAGE_BYTES_MAX, EtcdSettings
from kvorum.core.pacing.backoff import Backoff
from kvorum.system.channels import open_channel
from kvorum.system.proxy import proxy_option

log = logging.getLogger(__name__)

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", 2 * PAGE_BYTES_MAX),
    # The minimum backoff is also the connect timeout, so it must cover a handshake under load.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    proxy_option(),
)
_WITH_LEADER: Final = ("hasleader", "true")
"""Makes an etcd member cancel a watch when it loses its leader."""
_FAILOVER_CODES: Final = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED})
_OUTDATED_TOKEN_MESSAGES: Final = (
    "revision of auth store is old",  # a JWT that predates a change to any user or role
    "revision in header is old",  # the same, in older releases
)


class _HasHeader(Protocol):
    @property
    def header(self) -> rpc.ResponseHeader: ...


ResponseT = TypeVar("ResponseT", bound=_HasHeader)


class CallFailedError(Exception):
    """An etcd call failed or timed out. Unless `code` rules it out, it may have taken effect."""

    def __init__(self, code: grpc.StatusCode, detail: str) -> None:
        super().__init__(f"{code.name}: {detail}")
        self.code = code
        self.detail = detail


def _needs_new_token(error: CallFailedError) -> bool:
    is_outdated = any(text in error.detail for text in _OUTDATED_TOKEN_MESSAGES)
    return is_outdated or error.code is grpc.StatusCode.UNAUTHENTICATED


def new_backoff(settings: EtcdSettings) -> Backoff:
    """Return the jittered backoff for one retry loop."""
    return Backoff(settings.backoff_min_s, settings.backoff_max_s, random.SystemRandom().uniform)


async def wait_to_retry(backoff: Backoff, group: str, error: CallFailedError) -> None:
    """Log a failed call and sleep for the next backoff delay."""
    delay_s = backoff.next_s()
    log.info("etcd call failed, retrying: group=%s delay_s=%.2f: %s", group, delay_s, error)
    await asyncio.sleep(delay_s)


def mod_is(key: bytes, revision: int) -> rpc.Compare:
    """Return a comparison of `key`'s mod revision with `revision`, where 0 means absent."""
    return rpc.Compare(
        key=key, result=rpc.Compare.EQUAL, target=rpc.Compare.MOD, mod_revision=revision
    )


def put(key: bytes, value: bytes, lease: int = 0) -> rpc.RequestOp:
    """Return the operation that writes a key."""
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))


def get(key: bytes, end: bytes = b"", *, limit: int = 0, keys_only: bool = False) -> rpc.RequestOp:
    """Return the operation that reads a key, or a range in key order."""
    # Keys are sorted anyway. With an explicit order, etcd loads the whole range before the limit.
    request = rpc.RangeRequest(key=key, range_end=end, limit=limit, keys_only=keys_only)
    return rpc.RequestOp(request_range=request)


def delete(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    """Return the operation that deletes a key or a range."""
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end))


class EtcdConnection:
    """A connection to etcd that fails over to the next endpoint when one is unavailable."""

    def __init__(self, settings: EtcdSettings) -> None:
        self._settings = settings
        self._position = 0
        self._retiring: set[asyncio.Task[None]] = set()
        self._cluster_id = 0
        self._token: str | None = None
        self._channel = self._open()

    def _open(self) -> grpc.aio.Channel:
        return open_channel(self.endpoint, self._settings.tls, _OPTIONS, any_owner=True)

    @property
    def endpoint(self) -> str:
        """The endpoint in use."""
        return self._settings.endpoints[self._position % len(self._settings.endpoints)]

    async def txn(
        self,
        compare: Iterable[rpc.Compare],
        success: Iterable[rpc.RequestOp],
        failure: Iterable[rpc.RequestOp] = (),
    ) -> rpc.TxnResponse:
        """Run a transaction. A read-only one is linearizable."""
        request = rpc.TxnRequest(compare=compare, success=success, failure=failure)
        return await self._call(lambda **kw: rpc.KVStub(self._channel).Txn(request, **kw))

    async def read(self, *operations: rpc.RequestOp) -> tuple[list[Sequence[rpc.KeyValue]], int]:
        """Read keys and ranges atomically; return the results and the revision."""
        response = await self.txn((), operations)
        return [each.response_range.kvs for each in response.responses], response.header.revision

    async def grant(self, lease_s: int) -> int:
        """Grant a lease and return its ID."""
        request = rpc.LeaseGrantRequest(TTL=lease_s)
        response = await self._call(
            lambda **kw: rpc.LeaseStub(self._channel).LeaseGrant(request, **kw)
        )
        return response.ID

    async def keep_alive(self, lease: int) -> bool:
        """Renew a lease; return False if it has expired."""

        async def once(**kw: Any) -> rpc.LeaseKeepAliveResponse:  # noqa: ANN401  # see `_call`
            call = rpc.LeaseStub(self._channel).LeaseKeepAlive(**kw)
            try:
                await call.write(rpc.LeaseKeepAliveRequest(ID=lease))
                response = await call.read()
            finally:
                call.cancel()
            if not isinstance(response, rpc.LeaseKeepAliveResponse):
                raise CallFailedError(grpc.StatusCode.UNAVAILABLE, "the stream ended")
            return response

        return (await self._call(once)).TTL > 0

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, which deletes the keys attached to it."""
        request = rpc.LeaseRevokeRequest(ID=lease)
        await self._call(lambda **kw: rpc.LeaseStub(self._channel).LeaseRevoke(request, **kw))

    async def watch(self, begin: bytes, end: bytes, revision: int) -> Watch:
        """Watch a range from `revision` on. The caller must cancel the watch."""

        async def create() -> Watch:
            call = rpc.WatchStub(self._channel).Watch(metadata=(*self._metadata(), _WITH_LEADER))
            request = rpc.WatchCreateRequest(
                key=begin, range_end=end, start_revision=revision, fragment=True
            )
            try:
                await call.write(rpc.WatchRequest(create_request=request))
            except BaseException:
                call.cancel()
                raise
            return Watch(call, self._check_cluster)

        return await self._guarded(create)

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return () if self._token is None else (("token", self._token),)

    async def _call(self, call: Callable[..., Awaitable[ResponseT]]) -> ResponseT:
        """Run a call that takes gRPC's `timeout` and `metadata`."""
        for may_retry in (True, False):
            token = await self._authenticated()
            try:
                response = await self._guarded(
                    lambda: call(timeout=self._settings.call_s, metadata=self._metadata())
                )
            except CallFailedError as error:
                if token is None or not _needs_new_token(error):
                    raise
                if self._token == token:
                    self._token = None  # etcd rejects such a token before executing the call
                if not may_retry:
                    raise
            else:
                self._check_cluster(response.header)
                return response
        raise AssertionError("unreachable")

    async def _authenticated(self) -> str | None:
        settings = self._settings
        if settings.username and self._token is None:
            request = rpc.AuthenticateRequest(name=settings.username, password=settings.password)
            response = await self._guarded(
                lambda: rpc.AuthStub(self._channel).Authenticate(
                    request, timeout=settings.call_s, metadata=()
                )
            )
            self._token = response.token
        return self._token

    async def _guarded(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Run a call with a timeout, convert its errors, and fail over if it is unavailable."""
        position = self._position
        try:
            async with asyncio.timeout(self._settings.call_s + 1.0):
                return await translate_error(call)
        except TimeoutError as error:
            self._fail_over(position)
            raise CallFailedError(grpc.StatusCode.DEADLINE_EXCEEDED, "no response") from error
        except CallFailedError as error:
            if error.code in _FAILOVER_CODES:
                self._fail_over(position)
            raise

    def fail_over(self) -> None:
        """Switch to the next endpoint."""
        self._fail_over(self._position)

    def _fail_over(self, position: int) -> None:
        if position != self._position:
            return  # a concurrent call already switched
        self._position += 1
        old, self._channel = self._channel, self._open()
        task = asyncio.get_running_loop().create_task(self._retire(old))
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)

    async def _retire(self, channel: grpc.aio.Channel) -> None:
        await channel.close(grace=self._settings.call_s)

    def _check_cluster(self, header: rpc.ResponseHeader) -> None:
        if self._cluster_id not in (0, header.cluster_id):
            raise IdentityError(
                f"{self.endpoint} belongs to etcd cluster {header.cluster_id:x}",
                field="consensus.endpoints",
                limit=f"cluster {self._cluster_id:x}",
            )
        self._cluster_id = header.cluster_id

    async def close(self) -> None:
        """Close all channels. No call may be in flight."""
        for task in list(self._retiring):
            task.cancel()
        await asyncio.gather(*self._retiring, return_exceptions=True)
        await self._channel.close()


class Watch:
    """An open etcd watch."""

    def __init__(
        self,
        call: grpc.aio.StreamStreamCall[rpc.WatchRequest, rpc.WatchResponse],
        check: Callable[[rpc.ResponseHeader], None],
    ) -> None:
        self._call = call
        self._check = check

    async def next(self, silence_s: float) -> rpc.WatchResponse:
        """Return the next response."""
        try:
            async with asyncio.timeout(silence_s):
                response = await translate_error(self._call.read)
        except TimeoutError as error:
            raise CallFailedError(
                grpc.StatusCode.DEADLINE_EXCEEDED, f"no watch response for {silence_s:g} s"
            ) from error
        if not isinstance(response, rpc.WatchResponse):
            raise CallFailedError(grpc.StatusCode.UNAVAILABLE, "the watch ended")
        self._check(response.header)
        if response.canceled or response.compact_revision:
            raise CallFailedError(grpc.StatusCode.ABORTED, f"cancelled: {response.cancel_reason}")
        return response

    async def request_progress(self) -> None:
        """Request a progress notification, to detect a dead watch."""
        request = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
        await translate_error(lambda: self._call.write(request))

    def cancel(self) -> None:
        """Cancel the watch."""
        self._call.cancel()


_T = TypeVar("_T")


async def translate_error(call: Callable[[], Awaitable[_T]]) -> _T:
    """Await a call and convert any gRPC error to `CallFailedError`.

    This includes the `CancelledError` that gRPC raises when the call's channel closes.
    """
    try:
        return await call()
    except grpc.aio.AioRpcError as error:
        raise CallFailedError(error.code(), error.details() or "") from error
    except (grpc.aio.UsageError, asyncio.InvalidStateError) as error:
        raise CallFailedError(grpc.StatusCode.UNAVAILABLE, str(error)) from error
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise CallFailedError(grpc.StatusCode.CANCELLED, "the channel was closed") from error
