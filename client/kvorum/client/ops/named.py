"""Validation and RPCs for named values: small mutable entries of a namespace."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeVar

import grpc
import grpc.aio

from kvorum.client.cluster.attempts import all_results
from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.config.policy import Consistency
from kvorum.client.ops.outcomes import OutcomeResolver
from kvorum.client.transport.errors import had_no_effect
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import NamedChange, NamedEntry, NamedValue, NamedWrite
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    ErrorCode,
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
    NotOwnerError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.core.keys import named_slot
from kvorum.core.pacing.backoff import Backoff
from kvorum.placement.topology import Member
from kvorum.v1 import named_pb2, named_pb2_grpc
from kvorum.v1.batching import PAYLOAD_BYTES_MAX
from kvorum.v1.context import request_context
from kvorum.v1.status import from_rpc_error
from kvorum.v1.stream_status import prefer_server_status
from kvorum.wire.batch import BatchStream, only_response, parse_response
from kvorum.wire.exceptions import raise_if_cancelled

NAME_BYTES_MAX: Final = 512
VALUE_BYTES_MAX: Final = 64 << 20
_PIECE_BYTES: Final = limits.FRAME_BYTES
_PAGE: Final = 1_000
_ALL_SLOTS: Final = (1 << limits.SLOTS) - 1
_PUT: Final = "/kvorum.v1.NamedService/PutNamed"
_GET: Final = "/kvorum.v1.NamedService/GetNamed"
_FAILOVER_CODES: Final = frozenset(
    {
        ErrorCode.DRAINING,
        ErrorCode.NOT_LEADER,
        ErrorCode.OVERLOADED,
        ErrorCode.REPLICA_STOPPED,
        ErrorCode.UNAVAILABLE,
    }
)
"""Errors after which the request had no effect and another replica may succeed."""
_READ_FAILOVER_ERRORS: Final = (ChecksumError, DeadlineError)
"""Additional errors after which a read tries another replica."""
_RETRY_S: Final = 0.1
_SILENCE_S_MAX: Final = 5.0
"""A watch moves to another replica after this long; a live one sends an update every second."""
_RETRY_S_MAX: Final = 0.8
_LAG_ATTEMPTS: Final = 10
"""How often a watch accepts "namespace not found", because a node may not have applied it yet."""

T = TypeVar("T")
Attempt: TypeAlias = "Callable[[Member, float], Awaitable[T]]"
"""Calls one node with a timeout in seconds."""


@dataclass(frozen=True, slots=True)
class NamedPut:
    """A validated write. `ttl_ms` is 0 for no expiry."""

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
    """Validate the arguments of a write; raises `InvalidArgumentError`."""
    check_value_name(name)
    data = bytes(value)
    if len(data) > VALUE_BYTES_MAX:
        raise InvalidArgumentError(
            f"value has {len(data)} bytes", field="value", limit=f"{VALUE_BYTES_MAX} bytes"
        )
    if if_absent and if_version is not None:
        raise InvalidArgumentError(
            "if_absent and if_version are mutually exclusive",
            field="if_version",
            limit="one condition",
        )
    if if_version is not None and if_version < 1:
        raise InvalidArgumentError(
            f"if_version is {if_version}",
            field="if_version",
            limit="1 or more",
            hint="use if_absent for a value that must not exist",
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


def check_value_name(name: str, field: str = "name", size_min: int = 1) -> str:
    """Validate a name or prefix; raises `InvalidArgumentError`."""
    size = len(name.encode())
    if not size_min <= size <= NAME_BYTES_MAX or "\0" in name:
        raise InvalidArgumentError(
            f"invalid {field} of {size} bytes",
            field=field,
            limit=f"{size_min} to {NAME_BYTES_MAX} bytes of UTF-8 without zero bytes",
        )
    return name


class NamedValueOps:
    """Sends named-value requests, with failover between replicas."""

    def __init__(self, rpc: RpcClient, hangs: HangDetector) -> None:
        self._rpc = rpc
        self._hangs = hangs

    async def put(self, meta: ClusterMetadata, call: NamedPut, deadline: float) -> NamedWrite:
        """Write a value.

        Raises:
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        opening = named_pb2.PutNamedOpen(
            context=request_context(meta.map_digest),
            ref=named_pb2.NamedRef(namespace=meta.namespace, name=call.name),
            size_bytes=len(call.value),
            crc32c=crc32c(call.value),
            condition=call.condition,
            if_version=call.if_version,
            ttl_ms=call.ttl_ms,
        )

        is_small = len(call.value) <= PAYLOAD_BYTES_MAX

        async def pieces(
            first: named_pb2.PutNamedRequest,
        ) -> AsyncIterator[named_pb2.PutNamedRequest]:
            yield first
            for at in range(_PIECE_BYTES, len(call.value), _PIECE_BYTES):
                yield named_pb2.PutNamedRequest(data=call.value[at : at + _PIECE_BYTES])

        async def send(member: Member, timeout_s: float, write_id: str) -> NamedWrite:
            first = named_pb2.PutNamedRequest(open=opening, data=call.value[:_PIECE_BYTES])
            first.open.write_id = write_id
            if is_small and (batch := self._batch(meta, member, _PUT)):
                responses = await batch.call(_PUT, (first.SerializeToString(),), timeout_s)
                response = only_response(responses, named_pb2.PutNamedResponse.FromString)
            else:
                stream = self._stub(member).PutNamed(
                    pieces(first), timeout=timeout_s, metadata=self._rpc.metadata
                )
                with prefer_server_status(stream):
                    response = await stream
            self._rpc.record_answerer(response.answerer)
            return NamedWrite(response.applied, response.version)

        return await self._write(meta, call.name, send, deadline, is_put=True)

    async def delete(
        self, meta: ClusterMetadata, name: str, if_version: int, deadline: float
    ) -> NamedWrite:
        """Delete a value; see `put`."""
        request = named_pb2.DeleteNamedRequest(
            context=request_context(meta.map_digest),
            ref=named_pb2.NamedRef(namespace=meta.namespace, name=name),
            if_version=if_version,
        )

        async def send(member: Member, timeout_s: float, write_id: str) -> NamedWrite:
            request.write_id = write_id
            stub = self._rpc.link(member).strong_named if meta.strong else self._stub(member)
            response = await stub.DeleteNamed(
                request, timeout=timeout_s, metadata=self._rpc.metadata
            )
            return NamedWrite(response.applied, response.version)

        return await self._write(meta, name, send, deadline, is_put=False)

    async def _write(
        self,
        meta: ClusterMetadata,
        name: str,
        send: Callable[[Member, float, str], Awaitable[NamedWrite]],
        deadline: float,
        *,
        is_put: bool,
    ) -> NamedWrite:
        """Write with failover, which after an unknown outcome requires resolving it first."""
        ids, resolver = self._rpc.write_ids, OutcomeResolver(self._rpc, self._hangs)

        async def attempt(member: Member, timeout_s: float) -> NamedWrite:
            with closing(WriteAttempt(ids, member, deadline)) as write:
                try:
                    return await send(member, timeout_s, write.next_id() if meta.strong else "")
                except grpc.aio.AioRpcError as error:
                    cause = from_rpc_error(error, member.name)
                    if had_no_effect(cause, error):
                        ids.observe(cause)
                        raise
                except asyncio.CancelledError:
                    raise_if_cancelled()
                    cause = UnavailableError(f"the channel to {member.name} was closed")
                result = (await resolver.resolve(meta, write, (0,), named=True)).get(0)
            if result is None:
                raise OutcomeUnknownError(f"write outcome unknown: {cause}") from cause
            if result.error is not None:
                raise result.error
            return NamedWrite(applied=True, version=result.group if is_put else 0)

        return await self._with_failover(_replicas(meta, name), attempt, deadline, writes=True)

    async def get(
        self, meta: ClusterMetadata, name: str, consistency: Consistency, deadline: float
    ) -> NamedValue | None:
        """Return a value, or None if it does not exist."""
        request = named_pb2.GetNamedRequest(
            context=request_context(meta.map_digest),
            ref=named_pb2.NamedRef(namespace=meta.namespace, name=name),
            consistency=consistency.number,
        )

        attempt = partial(self._read, meta, request)
        if meta.strong:
            return await self._with_failover(_replicas(meta, name), attempt, deadline, writes=False)
        return await self._nearest(_replicas(meta, name), attempt, deadline)

    async def _read(
        self,
        meta: ClusterMetadata,
        request: named_pb2.GetNamedRequest,
        member: Member,
        timeout_s: float,
    ) -> NamedValue | None:
        pieces: AsyncIterable[named_pb2.GetNamedResponse]
        if batch := self._batch(meta, member, _GET):
            pieces = _pieces(await batch.call(_GET, (request.SerializeToString(),), timeout_s))
        else:
            stub = self._stub(member)
            pieces = stub.GetNamed(request, timeout=timeout_s, metadata=self._rpc.metadata)
        first: named_pb2.GetNamedResponse | None = None
        value = bytearray()
        async for piece in pieces:
            first = piece if first is None else first
            value += piece.data
            if len(value) > first.size_bytes:
                break
        if first is None:
            raise UnavailableError(f"empty response from {member.name}")
        if not first.version:
            return None
        if len(value) != first.size_bytes or crc32c(value) != first.crc32c:
            raise ChecksumError(
                f"corrupt value from {member.name}: expected {first.size_bytes} bytes with "
                f"CRC-32C {first.crc32c:#010x}, got {len(value)} with {crc32c(value):#010x}",
                field="data",
            )
        staleness_s = first.answerer.staleness_ms / 1000
        return NamedValue(request.ref.name, bytes(value), first.version, staleness_s)

    async def _nearest(
        self, replicas: Sequence[Member], attempt: Attempt[NamedValue | None], deadline: float
    ) -> NamedValue | None:
        """Return the value from the nearest replica that has one; replication may lag."""
        is_absent = False
        for member in self._hangs.hung_last(replicas):
            share_s = (deadline - time.monotonic()) / len(replicas)
            try:
                async with self._hangs.watch(member, replicas):
                    found = await attempt(member, max(share_s, 0.001))
                    self._rpc.health.record_result(member.name)
            except (grpc.aio.AioRpcError, KvorumError):
                continue  # if all fail, the retry below raises the error
            except asyncio.CancelledError:
                raise_if_cancelled()
                continue
            if found is not None:
                return found
            is_absent = True
        return (
            None
            if is_absent
            else await self._with_failover(replicas, attempt, deadline, writes=False)
        )

    async def list(
        self,
        meta: ClusterMetadata,
        prefix: str,
        consistency: Consistency,
        deadline: float,
        limit: int,
    ) -> list[NamedEntry]:
        """Return the first `limit` entries of all shards whose names start with `prefix`.

        Raises:
            NotOwnerError: a linearizable list lacks slots, which another shard has by now.
        """
        shards = [
            self._list_shard(
                replicas,
                named_pb2.ListNamedRequest(
                    context=request_context(meta.map_digest),
                    namespace=meta.namespace,
                    prefix=prefix,
                    consistency=consistency.number,
                ),
                deadline,
                limit,
            )
            for replicas in _shards(meta, meta.map.slots.counts())
        ]
        found: list[NamedEntry] = []
        missing = _ALL_SLOTS
        for entries, slots in await all_results(shards):
            found += entries
            missing &= ~slots
        if missing and consistency is Consistency.LINEARIZABLE:
            raise NotOwnerError(f"the list lacks {missing.bit_count()} slots that have moved")
        return sorted(found, key=lambda entry: entry.name)[:limit]

    async def _list_shard(
        self,
        replicas: Sequence[Member],
        request: named_pb2.ListNamedRequest,
        deadline: float,
        limit: int,
    ) -> tuple[Sequence[NamedEntry], int]:
        """Return a shard's entries, and the bit set of the slots that all their pages cover."""

        async def attempt(member: Member, timeout_s: float) -> named_pb2.ListNamedResponse:
            response: named_pb2.ListNamedResponse = await self._stub(member).ListNamed(
                request, timeout=timeout_s, metadata=self._rpc.metadata
            )
            return response

        found: list[NamedEntry] = []
        slots = _ALL_SLOTS
        while True:
            request.count = min(limit - len(found), _PAGE)
            page = await self._with_failover(replicas, attempt, deadline, writes=False)
            found += [NamedEntry(one.name, one.version, one.size_bytes) for one in page.entries]
            if page.slots:
                slots &= int.from_bytes(page.slots, "little")
            if len(page.entries) < _PAGE or len(found) >= limit:
                return found, slots
            request.after = page.entries[-1].name

    async def watch(
        self, meta: ClusterMetadata, prefix: str, latest: Callable[[], ClusterMetadata | None]
    ) -> AsyncIterator[NamedChange]:
        """Yield changes under `prefix` forever, following failures and the `latest` map."""
        queue: asyncio.Queue[NamedChange | KvorumError] = asyncio.Queue(_PAGE)
        task = asyncio.ensure_future(self._watch_shards(meta, prefix, latest, queue))
        try:
            while True:
                change = await queue.get()
                if isinstance(change, KvorumError):
                    raise change
                yield change
        finally:
            task.cancel()

    async def _watch_shards(
        self,
        meta: ClusterMetadata,
        prefix: str,
        latest: Callable[[], ClusterMetadata | None],
        queue: asyncio.Queue[NamedChange | KvorumError],
    ) -> None:
        """Watch every shard, and start over when the members change or the cluster is rebuilt."""
        is_restart = False
        while True:
            watched = meta
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self._watch_shard(meta, prefix, one, queue, gap=is_restart))
                    for one in _shards(meta, meta.map.shards)
                ]
                while meta.is_same_cluster(watched) and meta.map.members == watched.map.members:
                    await asyncio.sleep(_RETRY_S)
                    meta = latest() or meta
                for task in tasks:
                    task.cancel()
            is_restart = True

    async def _watch_shard(
        self,
        meta: ClusterMetadata,
        prefix: str,
        replicas: Sequence[Member],
        queue: asyncio.Queue[NamedChange | KvorumError],
        *,
        gap: bool,
    ) -> None:
        """Watch one shard. With `gap`, report missed changes once the stream is established."""
        revision, at, not_found, replicas = 0, 0, 0, self._hangs.hung_last(replicas)
        while True:
            request = named_pb2.WatchNamedRequest(
                context=request_context(meta.map_digest),
                namespace=meta.namespace,
                prefix=prefix,
                after_revision=revision,
            )
            member = replicas[at % len(replicas)]
            if member in self._rpc.lost_nodes:
                return  # `_watch_shards` starts over
            metadata = self._rpc.metadata
            call = self._stub(member).WatchNamed(request, metadata=metadata)
            try:
                steps = aiter(call)
                while True:
                    async with asyncio.timeout(_SILENCE_S_MAX):
                        step = await anext(steps, None)
                    if step is None:
                        break
                    revision, not_found = step.revision, 0
                    if step.missed or gap:
                        gap = False
                        await queue.put(NamedChange("", 0, 0))
                    for one in step.changes:
                        await queue.put(NamedChange(one.name, one.version, one.size_bytes))
            except grpc.aio.AioRpcError as rpc_error:
                error = from_rpc_error(rpc_error, member.name)
                is_not_found = isinstance(error, NamespaceNotFoundError)
                not_found += is_not_found
                is_lagging = is_not_found and not_found <= _LAG_ATTEMPTS
                is_same_token = metadata == self._rpc.metadata
                if is_same_token and not (error.retryable or is_lagging):
                    await queue.put(error)
                    return
            except (asyncio.CancelledError, TimeoutError):
                raise_if_cancelled()  # otherwise the channel closed or hung: resume elsewhere
            finally:
                call.cancel()
            at += 1
            await asyncio.sleep(_RETRY_S)

    def _stub(self, member: Member) -> named_pb2_grpc.NamedServiceAsyncStub:
        return self._rpc.link(member).named

    def _batch(self, meta: ClusterMetadata, member: Member, method: str) -> BatchStream | None:
        """Return the stream for a strong-tier call; None if the call must be an RPC.

        A call in a batch cannot be cancelled, and only on the strong tier is a late write fenced.
        """
        if not meta.strong:
            return None
        return self._rpc.link(member).batches.stream_for(method, self._rpc.metadata)

    async def _with_failover(
        self, replicas: Sequence[Member], attempt: Attempt[T], deadline: float, *, writes: bool
    ) -> T:
        """Try the replicas in order until the deadline, as long as a retry is safe."""
        last: KvorumError = UnavailableError("no replica of the name's slot is reachable")
        backoff = Backoff(_RETRY_S, _RETRY_S_MAX, random.uniform)
        while True:
            for position, member in enumerate(self._hangs.hung_last(replicas)):
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    raise DeadlineError(f"deadline exceeded; last error: {last}") from last
                share_s = left_s / (len(replicas) - position)
                try:
                    async with self._hangs.watch(member, replicas, abandon=not writes):
                        result = await attempt(member, max(share_s, 0.001))
                        self._rpc.health.record_result(member.name)
                        return result
                except grpc.aio.AioRpcError as error:
                    last = from_rpc_error(error, member.name)
                except asyncio.CancelledError:
                    raise_if_cancelled()
                    last = UnavailableError(f"the channel to {member.name} was closed")
                except KvorumError as error:
                    last = error
                if last.code not in _FAILOVER_CODES and (
                    writes or not isinstance(last, _READ_FAILOVER_ERRORS)
                ):
                    raise last
            if isinstance(last, UnavailableError | DeadlineError):
                self._rpc.health.on_unreachable()  # the shard may no longer exist
            # Every replica failed: back off, so as not to add to an overload.
            wait_s = max(backoff.next_s(), last.retry_after_s or 0.0)
            await asyncio.sleep(min(wait_s, max(deadline - time.monotonic(), 0.0)))


async def _pieces(responses: Iterable[bytes]) -> AsyncIterator[named_pb2.GetNamedResponse]:
    for data in responses:
        yield parse_response(data, named_pb2.GetNamedResponse.FromString)


def _replicas(meta: ClusterMetadata, name: str) -> tuple[Member, ...]:
    """Return the nodes that serve a name, nearest first; on the strong tier, its whole shard."""
    slot = named_slot(meta.namespace, name)
    if meta.strong:
        return meta.map.nearest(meta.map.replicas(slot, limits.ZONES_MAX), meta.zone)
    return meta.without_home().replicas_of(slot)


def _shards(meta: ClusterMetadata, shards: Iterable[int]) -> list[tuple[Member, ...]]:
    """Return the members of each of `shards`, nearest first."""
    return [meta.map.nearest(meta.map.shard_members(shard), meta.zone) for shard in shards]
