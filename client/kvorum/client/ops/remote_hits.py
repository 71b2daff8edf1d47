"""Extends a lookup and a fetch at the client's home to the blocks of other hosts.

The home does the work, so the client has no connection to any other host. Its two methods travel as
bulk calls, which cost an engine's process far less than gRPC.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Final, TypeVar

import grpc.aio
from google.protobuf.message import DecodeError, Message

from kvorum.client.ops.calls import FetchCall
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.prefix import locate_blocks
from kvorum.client.transport.bulk.exchange import run_on_connection
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.client.transport.rpc import namespace_ref
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit, LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.keys import Chain
from kvorum.core.lookups.block_states import STATE_BYTES
from kvorum.core.lookups.loss import Loss
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.status.account import Cause
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2, host_pb2
from kvorum.v1.context import request_context
from kvorum.v1.losses import loss_of
from kvorum.wire.connections.call import AsyncCall, Call
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.calls import CALLS_FIELD, Method

RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)

REMOTE_WAIT_S: Final = 0.25
"""What the default budget gains for the directory, a holder, and a new connection to that."""
_COPY_BYTES: Final = 256 << 20
"""A larger hit is copied and read in turns, so that it need not fit in the home's arena."""
COPY_LEASE_S: Final = 2.0
_FINAL: Final = frozenset(
    {None, MissReason.NODE_DOWN, MissReason.TIMEOUT, MissReason.DENIED, MissReason.FINGERPRINT}
)


def may_extend(meta: ClusterMetadata | None, hit: Hit) -> bool:
    """Return whether other hosts may have what the home has reported as missing."""
    return meta is not None and meta.home is not None and hit.reason not in _FINAL


def copy_window(blocks: Sequence[LocatedBlock]) -> int:
    """Return how many of the leading blocks one `RemoteHits.copy` takes."""
    totals = list(accumulate(block.size_bytes for block in blocks[: limits.BATCH_ITEMS_MAX]))
    return max(bisect_right(totals, _COPY_BYTES), 1)


class RemoteHits:
    """Calls the home. After any failure of a lookup, the hit keeps its blocks.

    Attributes:
        engine: set to a random number by a caller that copies hits before it fetches them.
        prefetch_bytes: how much of the home's arena that caller may use; 0 until the home has said.
    """

    def __init__(self, transports: Transports) -> None:
        self.engine = 0
        self.prefetch_bytes = 0
        self._rpc, self._bulk = transports

    async def extend(self, query: LookupQuery, chain: Chain, hit: Hit, budget: LookupBudget) -> Hit:
        """Add the blocks of other hosts to a hit."""
        home, lookup = query.meta.home, _RemoteLookup(query, chain, hit, budget)
        if home is None or lookup.deadline <= lookup.sent_at:
            return lookup.failed(Cause.TOO_SLOW)
        request, response = lookup.request(self.engine), host_pb2.LookupRemoteResponse()
        try:
            stub = self._rpc.link(home).host.LookupRemote
            await self._call(home, Method.LOOKUP_REMOTE, stub, request, response, lookup.deadline)
        except KvorumError as error:
            return lookup.failed(_cause_of(error))
        return self._accept(lookup, response)

    def extend_blocking(
        self, query: LookupQuery, chain: Chain, hit: Hit, budget: LookupBudget
    ) -> Hit | None:
        """`extend` in the caller's thread; None if that needs gRPC."""
        home, lookup = query.meta.home, _RemoteLookup(query, chain, hit, budget)
        if home is None or lookup.deadline <= lookup.sent_at:
            return lookup.failed(Cause.TOO_SLOW)
        pool = self._bulk.pool(home)
        if pool is None or not pool.takes_calls:
            return None
        if (conn := self._bulk.acquire(home, lookup.deadline)) is None:
            return None
        try:
            response = run_on_connection(self._bulk, home, conn, partial(self._look_up_on, lookup))
        except KvorumError as error:
            return None if error.field == CALLS_FIELD else lookup.failed(_cause_of(error))
        return None if response is None else self._accept(lookup, response)

    def _look_up_on(self, lookup: _RemoteLookup, conn: Connection) -> host_pb2.LookupRemoteResponse:
        timeouts = Timeouts(lookup.deadline, lookup.deadline - lookup.sent_at)
        call = Call(conn, Method.LOOKUP_REMOTE, self._bulk.metadata, timeouts)
        response = host_pb2.LookupRemoteResponse()
        _exchange(lookup.request(self.engine), response, call)
        return response

    def _accept(self, lookup: _RemoteLookup, response: host_pb2.LookupRemoteResponse) -> Hit:
        if response.runs:
            self.prefetch_bytes = response.prefetch_bytes
        return lookup.extended(response)

    async def copy(
        self, meta: ClusterMetadata, blocks: Sequence[LocatedBlock], lease_s: float, deadline: float
    ) -> Sequence[int]:
        """Have the home copy and lease a `copy_window`; return each block's miss reason, or 0.

        Nothing is returned if the home cannot be called.

        Raises:
            KvorumError: the call failed.
        """
        home = meta.home
        if home is None or deadline <= time.monotonic() or not self._rpc.health.allows(home.name):
            return ()
        request = cache_pb2.TouchRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            blocks=[common_pb2.BlockRef(key=block.key, slot=block.slot) for block in blocks],
            lease_ms=round(lease_s * 1000),
            copy=True,
        )
        response, stub = cache_pb2.TouchResponse(), self._rpc.link(home).cache.Touch
        await self._call(home, Method.TOUCH, stub, request, response, deadline)
        return response.misses

    async def _call(  # both forms of the method, and both messages
        self,
        home: Member,
        method: Method,
        stub: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT],
        request: RequestT,
        response: ResponseT,
        deadline: float,
    ) -> None:
        """Fill `response`. A slow holder is no reason to avoid the home: no health is tracked."""
        pool = self._bulk.pool(home)
        if pool is not None and pool.takes_calls:
            call = AsyncCall(self._bulk.executor, pool, method, self._bulk.metadata, deadline)
            with closing(call):
                try:
                    await call.run(partial(_exchange, request, response))
                except KvorumError as error:
                    if call.is_served or isinstance(error, DeadlineError):
                        raise
                else:
                    return
        timeout_s = deadline - time.monotonic()
        response.CopyFrom(await self._rpc.unary_untracked(home.name, stub, request, timeout_s))


def _cause_of(error: KvorumError) -> Cause:
    return Cause.TOO_SLOW if isinstance(error, DeadlineError) else Cause.UNREACHABLE


def _exchange(request: Message, response: Message, call: Call) -> None:
    """Make a unary call, and fill `response`."""
    call.send([memoryview(request.SerializeToString())], last=True)
    while not call.is_over:
        call.wait()
        try:
            if call.responses:
                response.ParseFromString(bytes(call.responses.popleft()))
        except DecodeError as error:
            message = f"unparsable response from {call.conn.node}"
            raise ChecksumError(message, field="response") from error


class _RemoteLookup:
    """The request for the blocks that a hit lacks, and the hit that its response gives."""

    def __init__(self, query: LookupQuery, chain: Chain, hit: Hit, budget: LookupBudget) -> None:
        self.sent_at = time.monotonic()
        self.deadline = min(budget.deadline, self.sent_at + budget.wait_s + REMOTE_WAIT_S)
        self._query = query
        self._chain = chain
        self._hit = hit
        known = {block.index for block in hit.blocks} if chain.independent else ()
        self._indexes = [at for at in range(len(query.keys)) if at not in known]

    def request(self, engine: int) -> host_pb2.LookupRemoteRequest:
        query, meta, is_independent = self._query, self._query.meta, self._chain.independent
        return host_pb2.LookupRemoteRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            keys=[query.keys[at] for at in self._indexes],
            first=0 if is_independent else len(self._hit.blocks),
            independent=is_independent,
            lease_ms=query.lease_ms,
            engine=engine,
        )

    def failed(self, cause: Cause) -> Hit:
        """Return the hit of a lookup that has not reached the other hosts."""
        return replace(self._hit, loss=Loss(cause, len(self._query.keys) - len(self._hit.blocks)))

    def extended(self, response: host_pb2.LookupRemoteResponse) -> Hit:
        query, chain, hit = self._query, self._chain, self._hit
        blocks = list(hit.blocks)
        for block in _parse(query.meta, chain, self._indexes, response):
            if chain.independent or block.index == len(blocks):
                blocks.append(block)
        if len(blocks) == len(hit.blocks):
            return replace(hit, loss=_merged(hit.loss, loss_of(response.loss)))
        lease_until = self.sent_at + query.lease_ms / 1000 if query.lease_ms else None
        return replace(
            hit,
            tokens=len(blocks) * chain.block_tokens,
            blocks=tuple(sorted(blocks)),
            reason=None if len(blocks) == len(query.keys) else hit.reason,
            lease_until=hit.lease_until or lease_until,
            loss=loss_of(response.loss),
        )


def _merged(at_home: Loss | None, in_directory: Loss) -> Loss:
    """Combine two records of the same blocks. The home's is exact, but covers only its own."""
    if at_home is None or in_directory.cause in (Cause.TOO_SLOW, Cause.NOT_WORTH_LOADING):
        return in_directory
    blocks = max(at_home.blocks, in_directory.blocks)
    if Cause.REMOVED in (at_home.cause, in_directory.cause):
        return Loss(Cause.REMOVED, blocks)
    if in_directory.cause is Cause.EVICTED:
        return Loss(Cause.EVICTED, blocks, in_directory.recent_blocks)
    # The home has evicted them, and either has yet to publish that, or a lost host has a copy.
    return Loss(Cause.EVICTED, at_home.blocks, at_home.blocks if in_directory.blocks else 0)


def _parse(
    meta: ClusterMetadata, chain: Chain, indexes: list[int], response: host_pb2.LookupRemoteResponse
) -> list[LocatedBlock]:
    blocks: list[LocatedBlock] = []
    for run in response.runs:
        nodes, states = (run.host,), run.states
        for at, index in enumerate(indexes[run.first : run.first + len(states) // STATE_BYTES]):
            state = states[at * STATE_BYTES : (at + 1) * STATE_BYTES]
            blocks += locate_blocks(
                chain.keys, state, index, chain.slot(index), nodes, meta.block_shape
            )
    return blocks


class HomeCopies:
    """Has the home copy the blocks that one fetch did not find there, each at most once.

    Attributes:
        is_late: whether the last copy ran out of time.
        leased: the keys of the blocks that the last copy has leased.
    """

    def __init__(self, remote: RemoteHits, meta: ClusterMetadata, call: FetchCall) -> None:
        self.is_late = False
        self.leased: list[bytes] = []
        self._remote = remote
        self._meta = meta
        self._call = call
        self._requested = 0  # the position after the last block that was requested

    async def copy_next(self, outcome: FetchOutcome) -> bool:
        """Copy the next missing blocks; return whether another read can find any."""
        call, blocks = self._call, self._call.hit.blocks
        while call.independent or outcome.blocks >= self._requested:
            missing = [
                at for at in range(self._requested, len(blocks)) if at not in outcome.received
            ]
            if not missing:
                break
            window = missing[: copy_window([blocks[at] for at in missing])]
            self._requested = window[-1] + 1
            if await self._copy([blocks[at] for at in window]):
                return True
        return False

    async def _copy(self, blocks: list[LocatedBlock]) -> bool:
        try:
            misses = await self._remote.copy(self._meta, blocks, COPY_LEASE_S, self._call.deadline)
        except KvorumError as error:
            self.is_late = isinstance(error, DeadlineError)
            return False
        if misses:
            self.is_late = common_pb2.MISS_REASON_TIMEOUT in misses
        self.leased = [block.key for block, miss in zip(blocks, misses, strict=False) if not miss]
        return bool(self.leased)
