"""Named values: small mutable entries of a namespace, by name.

Calls about named values, checked before anybody is asked.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeVar

import grpc
import grpc.aio

from kvorum.client.cluster.metadata import View
from kvorum.client.policy import Consistency
from kvorum.client.results import NamedChange, NamedEntry, NamedValue, NamedWrite
from kvorum.client.transport.rpc import Caller, raise_if_cancelled, request_context
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    ErrorCode,
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.core.keys import named_slot
from kvorum.placement import Member
from kvorum.v1 import named_pb2, named_pb2_grpc
from kvorum.v1.status import DETAILS_KEY, from_rpc_error
from kvorum.v1.stream_status import verdict

NAME_BYTES_MAX: Final = 512
VALUE_BYTES_MAX: Final = 64 << 20
_PIECE_BYTES: Final = limits.FRAME_BYTES
_PAGE: Final = 1_000
_ELSEWHERE: Final = frozenset(
    {
        ErrorCode.DRAINING,
        ErrorCode.NOT_LEADER,
        ErrorCode.OVERLOADED,
        ErrorCode.REPLICA_STOPPED,
        ErrorCode.UNAVAILABLE,
    }
)
"""What a node answers that did nothing, and where another one may do it."""
_UNREAD: Final = (ChecksumError, DeadlineError)
"""What one node may fail to send, and another one has."""
_AGAIN_S: Final = 0.1
_AGAIN_S_MAX: Final = 0.8

T = TypeVar("T")
Attempt: TypeAlias = "Callable[[Member, float], Awaitable[T]]"
"""Asks one node, in some seconds."""


@dataclass(frozen=True, slots=True)
class NamedPut:
    """A write, checked.

    Attributes:
        name: of the value.
        value: its bytes.
        condition: when it takes effect.
        if_version: the version that the condition names.
        ttl_ms: milliseconds after which it ends; 0 for never.
    """

    name: str
    value: bytes
    condition: named_pb2.NamedCondition.ValueType
    if_version: int
    ttl_ms: int


def prepare_put(
    name: str,
    value: bytes | bytearray | memoryview,
    *,
    if_absent: bool,
    if_version: int | None,
    ttl_s: float,
) -> NamedPut:
    """Return a write, checked.

    Raises:
        InvalidArgumentError: an argument is malformed or out of its range.
    """
    check_value_name(name)
    data = bytes(value)
    if len(data) > VALUE_BYTES_MAX:
        raise InvalidArgumentError(
            f"a value of {len(data)} bytes", field="value", limit=f"{VALUE_BYTES_MAX} bytes"
        )
    if if_absent and if_version is not None:
        raise InvalidArgumentError(
            "a write has one condition", field="if_version", limit="if_absent or if_version"
        )
    if if_version is not None and if_version < 1:
        raise InvalidArgumentError(
            f"if_version is {if_version}", field="if_version", limit="1 or more; if_absent for none"
        )
    if not 0 <= ttl_s < 2**50:
        raise InvalidArgumentError(f"ttl_s is {ttl_s}", field="ttl_s", limit="0 to 2**50 s")
    condition = named_pb2.NAMED_CONDITION_UNSPECIFIED
    if if_absent:
        condition = named_pb2.NAMED_CONDITION_IF_ABSENT
    elif if_version is not None:
        condition = named_pb2.NAMED_CONDITION_IF_VERSION
    ttl_ms = max(round(ttl_s * 1000), 1) if ttl_s else 0
    return NamedPut(name, data, condition, if_version or 0, ttl_ms)


def check_value_name(name: str, field: str = "name", least: int = 1) -> str:
    """Return the name of a value, or a prefix, if it is one.

    Raises:
        InvalidArgumentError: it is too long, or has a zero byte.
    """
    size = len(name.encode())
    if not least <= size <= NAME_BYTES_MAX or "\0" in name:
        raise InvalidArgumentError(
            f"{field} has {size} bytes, or a zero byte",
            field=field,
            limit=f"{least} to {NAME_BYTES_MAX} bytes of UTF-8 without zero bytes",
        )
    return name


class Naming:
    """Calls about named values.

    Args:
        caller: calls nodes.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def put(self, view: View, call: NamedPut, end: float) -> NamedWrite:
        """Write a value.

        Raises:
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        opening = named_pb2.PutNamedOpen(
            context=request_context(view.map_digest),
            ref=named_pb2.NamedRef(namespace=view.namespace, name=call.name),
            size_bytes=len(call.value),
            crc32c=crc32c(call.value),
            condition=call.condition,
            if_version=call.if_version,
            ttl_ms=call.ttl_ms,
        )

        async def pieces() -> AsyncIterator[named_pb2.PutNamedRequest]:
            yield named_pb2.PutNamedRequest(open=opening, data=call.value[:_PIECE_BYTES])
            for at in range(_PIECE_BYTES, len(call.value), _PIECE_BYTES):
                yield named_pb2.PutNamedRequest(data=call.value[at : at + _PIECE_BYTES])

        async def attempt(member: Member, timeout_s: float) -> NamedWrite:
            writing = self._stub(member).PutNamed(
                pieces(), timeout=timeout_s, metadata=self._caller.metadata
            )
            with verdict(writing):
                answer = await writing
            return NamedWrite(answer.applied, answer.version)

        return await self._first(view, call.name, attempt, end, writes=True)

    async def delete(self, view: View, name: str, if_version: int, end: float) -> NamedWrite:
        """Delete a value; see `put`."""
        request = named_pb2.DeleteNamedRequest(
            context=request_context(view.map_digest),
            ref=named_pb2.NamedRef(namespace=view.namespace, name=name),
            if_version=if_version,
        )

        async def attempt(member: Member, timeout_s: float) -> NamedWrite:
            answer = await self._stub(member).DeleteNamed(
                request, timeout=timeout_s, metadata=self._caller.metadata
            )
            return NamedWrite(answer.applied, answer.version)

        return await self._first(view, name, attempt, end, writes=True)

    async def get(
        self, view: View, name: str, consistency: Consistency, end: float
    ) -> NamedValue | None:
        """Return a value; None if there is none.

        Raises:
            KvorumError: nobody could say, and why.
        """
        request = named_pb2.GetNamedRequest(
            context=request_context(view.map_digest),
            ref=named_pb2.NamedRef(namespace=view.namespace, name=name),
            consistency=consistency.number,
        )

        attempt = partial(self._read, request)
        if view.strong:
            return await self._first(view, name, attempt, end, writes=False)
        return await self._nearest(_replicas(view, name), attempt, end)

    async def _read(
        self, request: named_pb2.GetNamedRequest, member: Member, timeout_s: float
    ) -> NamedValue | None:
        call = self._stub(member).GetNamed(
            request, timeout=timeout_s, metadata=self._caller.metadata
        )
        first: named_pb2.GetNamedResponse | None = None
        value = bytearray()
        async for piece in call:
            first = piece if first is None else first
            value += piece.data
            if len(value) > first.size_bytes:
                break
        if first is None:
            raise UnavailableError(f"{member.name} answered nothing")
        if not first.version:
            return None
        if len(value) != first.size_bytes or crc32c(value) != first.crc32c:
            raise ChecksumError(f"{member.name} sent another value", field="data")
        staleness_s = first.answerer.staleness_ms / 1000
        return NamedValue(request.ref.name, bytes(value), first.version, staleness_s)

    async def _nearest(
        self, replicas: Sequence[Member], attempt: Attempt[NamedValue | None], end: float
    ) -> NamedValue | None:
        """Return what the nearest replica has that has something: others may not have heard yet."""
        is_absent = False
        for member in replicas:
            share_s = (end - time.monotonic()) / len(replicas)
            try:
                found = await attempt(member, max(share_s, 0.001))
            except (grpc.aio.AioRpcError, KvorumError):
                continue  # if nobody answers, all are asked again below, which says why
            except asyncio.CancelledError:
                raise_if_cancelled()
                continue
            if found is not None:
                return found
            is_absent = True
        return None if is_absent else await self._of(replicas, attempt, end, writes=False)

    async def list(
        self, view: View, prefix: str, consistency: Consistency, end: float
    ) -> list[NamedEntry]:
        """Return the values whose names begin with a prefix, by name, of every shard.

        Raises:
            KvorumError: a shard could not say, and why.
        """
        found: list[NamedEntry] = []
        for replicas in _shards(view):
            after = ""
            while True:
                request = named_pb2.ListNamedRequest(
                    context=request_context(view.map_digest),
                    namespace=view.namespace,
                    prefix=prefix,
                    after=after,
                    count=_PAGE,
                    consistency=consistency.number,
                )

                async def attempt(
                    member: Member,
                    timeout_s: float,
                    request: named_pb2.ListNamedRequest = request,
                ) -> named_pb2.ListNamedResponse:
                    answer: named_pb2.ListNamedResponse = await self._stub(member).ListNamed(
                        request, timeout=timeout_s, metadata=self._caller.metadata
                    )
                    return answer

                page = await self._of(replicas, attempt, end, writes=False)
                found += [NamedEntry(one.name, one.version, one.size_bytes) for one in page.entries]
                if len(page.entries) < _PAGE:
                    break
                after = page.entries[-1].name
        return sorted(found, key=lambda entry: entry.name)

    async def watch(self, view: View, prefix: str) -> AsyncIterator[NamedChange]:
        """Yield changes of values whose names begin with a prefix, from now on, without an end.

        It goes on at another replica when one is lost, from where it was.

        Raises:
            KvorumError: the cluster refuses it.
        """
        queue: asyncio.Queue[NamedChange | KvorumError] = asyncio.Queue(_PAGE)
        tasks = [
            asyncio.ensure_future(self._watch_shard(view, prefix, replicas, queue))
            for replicas in _shards(view)
        ]
        try:
            while True:
                change = await queue.get()
                if isinstance(change, KvorumError):
                    raise change
                yield change
        finally:
            for task in tasks:
                task.cancel()

    async def _watch_shard(
        self,
        view: View,
        prefix: str,
        replicas: Sequence[Member],
        queue: asyncio.Queue[NamedChange | KvorumError],
    ) -> None:
        revision, at = 0, 0
        while True:
            request = named_pb2.WatchNamedRequest(
                context=request_context(view.map_digest),
                namespace=view.namespace,
                prefix=prefix,
                after_revision=revision,
            )
            member = replicas[at % len(replicas)]
            call = self._stub(member).WatchNamed(request, metadata=self._caller.metadata)
            try:
                async for step in call:
                    revision = step.revision
                    if step.missed:
                        await queue.put(NamedChange("", 0, 0))
                    for one in step.changes:
                        await queue.put(NamedChange(one.name, one.version, one.size_bytes))
            except grpc.aio.AioRpcError as rpc_error:
                error = from_rpc_error(rpc_error, member.name)
                if not error.retryable:
                    await queue.put(error)
                    return
            except asyncio.CancelledError:
                raise_if_cancelled()  # else the channel was closed, and nobody would notice the end
            finally:
                call.cancel()
            at += 1
            await asyncio.sleep(_AGAIN_S)

    def _stub(self, member: Member) -> named_pb2_grpc.NamedServiceAsyncStub:
        return self._caller.link(member).named

    async def _first(
        self, view: View, name: str, attempt: Attempt[T], end: float, *, writes: bool
    ) -> T:
        return await self._of(_replicas(view, name), attempt, end, writes=writes)

    async def _of(
        self, replicas: Sequence[Member], attempt: Attempt[T], end: float, *, writes: bool
    ) -> T:
        """Ask one replica after the other, nearest first, while that is sure to do no harm."""
        last: KvorumError = UnavailableError("no replica of the name's slot can be reached")
        pause_s = _AGAIN_S
        while True:
            for position, member in enumerate(replicas):
                left_s = end - time.monotonic()
                if left_s <= 0:
                    raise DeadlineError(f"the deadline passed: {last}") from last
                share_s = left_s / (len(replicas) - position)
                try:
                    return await attempt(member, max(share_s, 0.001))
                except grpc.aio.AioRpcError as error:
                    last = from_rpc_error(error, member.name)
                    if writes and not _did_nothing(error, last):
                        raise OutcomeUnknownError(
                            f"what became of the write is not known: {last}"
                        ) from error
                except asyncio.CancelledError as error:
                    raise_if_cancelled()
                    last = UnavailableError(f"the channel to {member.name} was closed")
                    if writes:
                        raise OutcomeUnknownError(str(last)) from error
                except KvorumError as error:  # what came of a read is not what was announced
                    last = error
                if last.code not in _ELSEWHERE and (writes or not isinstance(last, _UNREAD)):
                    raise last
            # A cluster that refuses everybody is not helped by more of them.
            wait_s = max(pause_s * random.uniform(0.5, 1.0), last.retry_after_s or 0.0)  # noqa: S311
            await asyncio.sleep(min(wait_s, max(end - time.monotonic(), 0.0)))
            pause_s = min(2 * pause_s, _AGAIN_S_MAX)


def _did_nothing(error: grpc.aio.AioRpcError, found: KvorumError) -> bool:
    """Whether a failed write is sure to have taken no effect: the node says so itself."""
    if isinstance(found, (OutcomeUnknownError, DeadlineError)):
        return False
    if any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ()):
        return True
    details = error.details() or ""
    return error.code() is grpc.StatusCode.UNAVAILABLE and "Connection refused" in details


def _replicas(view: View, name: str) -> tuple[Member, ...]:
    """Return who serves a value, nearest first: all members of its shard, or those who hold it."""
    slot = named_slot(view.namespace, name)
    if view.strong:
        return view.map.nearest(view.map.replicas(slot, limits.ZONES_MAX), view.zone)
    return view.replicas_of(slot)


def _shards(view: View) -> list[tuple[Member, ...]]:
    """Return the members of every shard, nearest first."""
    shards = sorted({member.shard for member in view.map.members})
    return [
        view.map.nearest([one for one in view.map.members if one.shard == shard], view.zone)
        for shard in shards
    ]
