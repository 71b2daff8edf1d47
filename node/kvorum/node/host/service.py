"""A host node's handlers of `CacheService` and `HostService`."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from kvorum.core import limits
from kvorum.core.lookups.block_states import STATE
from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.blocks.eventual import COPY_SHARE, EventualBlocks, check_digest
from kvorum.node.control.holders.peers import requested_record
from kvorum.node.control.holders.remote_blocks import FoundRun
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.control.rpc.proto_conversion import check_lease, miss_value
from kvorum.node.engine.events.base import Miss, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.cluster import PINS_MAX, PinMark, StampPins
from kvorum.node.host.pins import PinHandoff
from kvorum.node.host.read_ahead import ReadAhead
from kvorum.node.host.remote_hits import RemoteHits
from kvorum.v1 import cache_pb2, common_pb2, host_pb2
from kvorum.v1.losses import loss_message

_TIMER_SLACK_S: Final = 0.005
"""An event loop rounds its timers, so one may fire this early."""
_PIN_SHARE: Final = 0.95
"""Of a pin's time, so that the caller gets the outcome before its deadline."""


class HostBlocks(EventualBlocks):
    """Serves this host's blocks, and those of other nodes through it."""

    def __init__(
        self,
        node: ReadContext,
        policies: Mapping[str, bytes],
        part_bytes_max: int,
        remote: RemoteHits,
        read_ahead: ReadAhead,
        pins: PinHandoff,
    ) -> None:
        super().__init__(node, policies, part_bytes_max)
        self._remote = remote
        self._read_ahead = read_ahead
        self._pins = pins

    async def LookupRemote(
        self, request: host_pb2.LookupRemoteRequest, context: Context
    ) -> host_pb2.LookupRemoteResponse:
        """Continue a lookup on other hosts and on the members."""
        name = self._node.authorizer.namespace(request.context, request.namespace, context)
        record, keys = self._driver.namespace(name), tuple(request.keys)
        check_digest(request.namespace.fingerprint_digest, record)
        check_lease(request.lease_ms)
        keys_max = limits.BATCH_ITEMS_MAX if request.independent else limits.LOOKUP_BLOCKS_MAX
        check_count(keys, keys_max, "keys")
        check_range(request.first, 0, len(keys) - 1, "first")
        for size in set(map(len, keys)):
            check_range(size, limits.KEY_BYTES, limits.KEY_BYTES, "keys", "bytes")
        search: AsyncIterator[FoundRun | Loss]
        if request.independent:
            search = self._remote.find_independent(record, keys, request.lease_ms)
        else:
            search = self._remote.find_prefix(record, keys, request.first, request.lease_ms)
        runs, loss = await _in_time(search, context)
        if runs and not request.independent:
            sizes = [stat.size_bytes for run in runs for stat in run.stats]
            self._read_ahead.remember(record, keys, request.first, sizes)
        response = host_pb2.LookupRemoteResponse()
        missing = len(keys) - request.first - sum(len(run.stats) for run in runs)
        if missing and not request.independent:
            response.loss.CopyFrom(loss_message(loss or Loss(Cause.TOO_SLOW, missing)))
        if runs and request.engine:
            response.prefetch_bytes = self._read_ahead.prefetch_share(request.engine)
        for host, first, stats in runs:
            states = [STATE.pack(0, 0, one.parts, one.size_bytes, one.group) for one in stats]
            response.runs.add(host=host, first=first, states=b"".join(states))
        return response

    async def Stat(
        self, request: cache_pb2.StatRequest, context: Context
    ) -> cache_pb2.StatResponse:
        """Describe blocks, also those that only other nodes have, with the members' pins."""
        response = await super().Stat(request, context)
        record = self._driver.namespace(self._namespace(request, context))
        if request.namespace.fingerprint_digest != record.fingerprint.digest():
            return response
        own = zip(request.blocks, response.stats, strict=True)
        pinned_here = {block.key for block, stat in own if stat.pinned}
        held: set[bytes] = set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(remaining_s() / 2):
                held = await self._remote.add_members(record, request.blocks, response.stats)
        absent = [at for at, stat in enumerate(response.stats) if stat.miss]
        search = self._remote.find_each(record, [request.blocks[at].key for at in absent], 0)
        runs, _ = await _in_time(search, context)
        for run in runs:
            response.stats[absent[run.first]].CopyFrom(run.stats[0])
        for block, stat in zip(request.blocks, response.stats, strict=True):
            stat.single_copy = block.key in pinned_here and block.key not in held
        return response

    async def Touch(
        self, request: cache_pb2.TouchRequest, context: Context
    ) -> cache_pb2.TouchResponse:
        """Report the blocks whose copy has run out of time as such."""
        reserve_s = (1 - COPY_SHARE) * remaining_s() + _TIMER_SLACK_S
        response = await super().Touch(request, context)
        if request.copy and remaining_s() <= reserve_s:
            late = common_pb2.MISS_REASON_TIMEOUT
            response.misses[:] = [late if miss else miss for miss in response.misses]
        return response

    async def Pin(self, request: cache_pb2.PinRequest, context: Context) -> cache_pb2.PinResponse:
        """Pin blocks on the members, and respond once those have them on disk."""
        record = self._driver.namespace(self._blocks_of(request, context))
        check_digest(request.namespace.fingerprint_digest, record)
        deadline_s = time.monotonic() + _PIN_SHARE * remaining_s()
        found = await self._marks(record, request)
        if not all(isinstance(one, PinMark) for one in found):  # other hosts may have the rest
            await self._copy_absent(record.id, request.blocks, to_pin=True)
            found = await self._marks(record, request)
        marks = [one for one in found if isinstance(one, PinMark)]
        for start in range(0, len(marks), PINS_MAX):
            await self._pins.write(record, marks[start : start + PINS_MAX], deadline_s)
        misses = [miss_value(None if isinstance(one, PinMark) else one) for one in found]
        return cache_pb2.PinResponse(answerer=self._node.lifecycle.answerer(), misses=misses)

    async def _marks(
        self, record: NamespaceRecord, request: cache_pb2.PinRequest
    ) -> list[PinMark | Miss]:
        """Return a mark for each block that this host or a member has, and the others' misses."""
        keys = tuple(block.key for block in request.blocks)
        clock, found = await self._driver.apply(StampPins(record.id, keys, request.ttl_ms))
        absent = [at for at, one in enumerate(found) if isinstance(one, Miss)]
        # A renewal must not bring a long prefix back from the members' disks.
        stats = [cache_pb2.BlockStat(miss=common_pb2.MISS_REASON_NEVER_STORED) for _ in absent]
        blocks = [request.blocks[at] for at in absent]
        await self._remote.add_members(record, blocks, stats)
        for at, block, stat in zip(absent, blocks, stats, strict=True):
            if not stat.miss:
                size_bytes = stat.size_bytes
                found[at] = PinMark(block.key, block.slot, clock, True, size_bytes, request.ttl_ms)
        return found

    async def Describe(
        self, request: host_pb2.DescribeRequest, context: Context
    ) -> host_pb2.DescribeResponse:
        """Describe and lease blocks for another node."""
        self._node.authorizer.host(request.context, context)
        record = requested_record(self._driver, request)
        check_lease(request.lease_ms)
        if not await self._remote.may_send(request.blocks):
            return host_pb2.DescribeResponse()
        keys = [block.key for block in request.blocks.blocks]
        stats = await self._remote.describe_own(record, keys, request.lease_ms)
        return host_pb2.DescribeResponse(stats=stats)

    async def _copy_absent(
        self,
        namespace: NamespaceId,
        blocks: Sequence[common_pb2.BlockRef],
        *,
        to_pin: bool,
    ) -> None:
        record = self._driver.namespace(namespace)
        copy = self._remote.copy if to_pin else self._read_ahead.fetch
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                await copy(record, {block.key: block.slot for block in blocks})


async def _in_time(
    search: AsyncIterator[FoundRun | Loss], context: Context
) -> tuple[list[FoundRun], Loss | None]:
    """Return what a search finds early enough for the response to reach the caller."""
    runs: list[FoundRun] = []
    loss = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(COPY_SHARE * (context.time_remaining() or remaining_s())):
            async for found in search:
                if isinstance(found, Loss):
                    loss = found
                else:
                    runs.append(found)
    return sorted(runs, key=attrgetter("first")), loss
