"""Extends a lookup and a fetch at the client's home to the blocks of other hosts.

The home does the work, so the client has no connection to any other host.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from dataclasses import replace
from itertools import accumulate
from typing import Final

from kvorum.client.metadata import ClusterMetadata
from kvorum.client.ops.calls import FetchCall
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.prefix import locate_blocks
from kvorum.client.results import FetchOutcome, Hit, LocatedBlock
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.client.transport.rpc import RpcClient, namespace_ref, request_context
from kvorum.core import limits
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.keys import Chain
from kvorum.core.lookups.block_states import STATE_BYTES
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.v1 import cache_pb2, common_pb2, host_pb2

REMOTE_WAIT_S: Final = 0.25
"""What the default budget gains for the directory, a holder, and a new connection to that."""
_COPY_BYTES: Final = 256 << 20
"""A larger hit is copied and read in turns, so that it need not fit in the home's arena."""
_COPY_LEASE_MS: Final = 2_000
_FINAL: Final = frozenset(
    {None, MissReason.NODE_DOWN, MissReason.TIMEOUT, MissReason.DENIED, MissReason.FINGERPRINT}
)


def may_extend(meta: ClusterMetadata | None, hit: Hit) -> bool:
    """Return whether other hosts may have what the home has reported as missing."""
    return meta is not None and meta.home is not None and hit.reason not in _FINAL


async def extend_hit(
    rpc: RpcClient, query: LookupQuery, chain: Chain, hit: Hit, budget: LookupBudget
) -> Hit:
    """Add the blocks of other hosts. After any failure, the hit stays as it is."""
    meta, sent_at = query.meta, time.monotonic()
    timeout_s = min(budget.deadline - sent_at, budget.wait_s + REMOTE_WAIT_S)
    if meta.home is None or timeout_s <= 0:
        return hit
    known = {block.index for block in hit.blocks} if chain.independent else ()
    indexes = [at for at in range(len(query.keys)) if at not in known]
    request = host_pb2.LookupRemoteRequest(
        context=request_context(meta.map_digest),
        namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
        keys=[query.keys[at] for at in indexes],
        first=0 if chain.independent else len(hit.blocks),
        independent=chain.independent,
        lease_ms=query.lease_ms,
    )
    try:
        method = rpc.link(meta.home).host.LookupRemote
        response = await rpc.unary_untracked(meta.home.name, method, request, timeout_s)
    except KvorumError:
        return hit
    blocks = list(hit.blocks)
    for block in _parse(meta, chain, indexes, response):
        if chain.independent or block.index == len(blocks):
            blocks.append(block)
    if len(blocks) == len(hit.blocks):
        return hit
    return replace(
        hit,
        tokens=len(blocks) * chain.block_tokens,
        blocks=tuple(sorted(blocks)),
        reason=None if len(blocks) == len(query.keys) else hit.reason,
        lease_until=hit.lease_until
        or (sent_at + query.lease_ms / 1000 if query.lease_ms else None),
        located=None,
    )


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
    """

    def __init__(self, rpc: RpcClient, meta: ClusterMetadata, call: FetchCall) -> None:
        self.is_late = False
        self._rpc = rpc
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
            totals = list(accumulate(blocks[at].size_bytes for at in missing))
            window = missing[
                : min(max(bisect_right(totals, _COPY_BYTES), 1), limits.BATCH_ITEMS_MAX)
            ]
            self._requested = window[-1] + 1
            if await self._copy([blocks[at] for at in window]):
                return True
        return False

    async def _copy(self, blocks: list[LocatedBlock]) -> bool:
        meta, timeout_s = self._meta, self._call.deadline - time.monotonic()
        if meta.home is None or timeout_s <= 0 or not self._rpc.health.allows(meta.home.name):
            return False
        request = cache_pb2.TouchRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            blocks=[common_pb2.BlockRef(key=block.key, slot=block.slot) for block in blocks],
            lease_ms=_COPY_LEASE_MS,
            copy=True,
        )
        try:
            method = self._rpc.link(meta.home).cache.Touch
            # A slow holder is no reason to avoid the home.
            response = await self._rpc.unary_untracked(meta.home.name, method, request, timeout_s)
        except KvorumError as error:
            self.is_late = isinstance(error, DeadlineError)
            return False
        self.is_late = common_pb2.MISS_REASON_TIMEOUT in response.misses
        return not all(response.misses)
