"""Serves `CacheService` requests for strong-tier namespaces, from gRPC and the bulk plane.

A payload staged in shared memory is copied immediately, so the client cannot change it afterwards,
and is then verified like one received over gRPC.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from itertools import compress
from struct import iter_unpack
from typing import Any, Final, TypeAlias

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.core.errors import InternalError, KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.node.control.blocks.frame_packer import Send
from kvorum.node.control.blocks.put_stream import check_frame
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.control.rpc.proto_conversion import miss_value
from kvorum.node.engine.events.base import Miss, NamespaceId, NamespaceRecord
from kvorum.node.ipc.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.get import StrongGet
from kvorum.node.member.strong.manifest_ops import fingerprint_digest
from kvorum.node.member.strong.owned_blocks import blocks_with
from kvorum.node.member.strong.tier import StrongHost
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.request_counts import CallStats
from kvorum.placement.tenancy import STRONG
from kvorum.v1 import cache_pb2, common_pb2, status
from kvorum.v1.frames import Frame
from kvorum.v1.put_chunking import pack
from kvorum.wire.frames.writes import REFUSED, PutItem, PutResult

MARGIN_S: Final = 0.05
"""Time reserved for sending the response."""

_LOG: Final = logging.getLogger(__name__)

Frames: TypeAlias = "AsyncIterator[Frame[cache_pb2.PutRequest]] | ForwardedPut"
Store: TypeAlias = (
    "Callable[[NamespaceId, cache_pb2.PutOpen, Frames, float], "
    "Coroutine[Any, Any, cache_pb2.PutResponse]]"
)
"""Executes a store within a timeout in seconds."""


class StrongBlocks:
    """Adapts authorized, validated `CacheService` requests to the strong tier."""

    def __init__(self, host: StrongHost, lifecycle: Lifecycle, call_s_max: float) -> None:
        self._host = host
        self._lifecycle = lifecycle
        self._call_s_max = call_s_max

    def is_strong(self, record: NamespaceRecord) -> bool:
        """Whether a namespace is on the strong tier."""
        return record.policy.tier == STRONG

    def entry(self, record: NamespaceRecord) -> NamespaceEntry:
        """Return a namespace's control group entry."""
        found = self._host.tier.namespace(record.id)
        if found is None:
            raise UnavailableError(
                f"namespace {record.id.name} is not synced from the control group yet",
                field="namespace",
                retry_after_s=0.5,
            )
        return found

    def left_s(self, context: Context) -> float:
        """Return the time budget of the current call."""
        remaining: float | None = context.time_remaining()
        return self.budget_s(self._call_s_max if remaining is None else remaining)

    def budget_s(self, left_s: float) -> float:
        """Return the part of `left_s` that can be used while leaving time to respond."""
        left_s = min(left_s, self._call_s_max)
        return max(left_s - min(MARGIN_S, left_s / 4), 0.001)

    def answerer(self, staleness_ms: int | None = None) -> common_pb2.Answerer:
        """Return this node's identity and the staleness of the read."""
        return self._lifecycle.answerer(staleness_ms or 0)

    async def lookup(
        self,
        request: cache_pb2.LookupRequest,
        record: NamespaceRecord,
        keys: Sequence[bytes],
        shards: Sequence[int],
        context: Context,
        *,
        stats: CallStats,
    ) -> cache_pb2.LookupResponse:
        """Find the longest prefix that is present, and count this shard's blocks in `stats`."""
        entry, tier = self.entry(record), self._host.tier
        tokens = record.fingerprint.block_tokens
        size, own = blocks_per_segment(tokens), self._lifecycle.identity.member.shard
        heads = zip(keys[::size], shards[::size], strict=True)
        slots = [slot_of(key) for key, shard in heads if shard == own]
        staleness_ms = await tier.prepare_read(request.consistency, self.left_s(context), slots)
        if request.namespace.fingerprint_digest == fingerprint_digest(entry.fingerprint):
            states = manifest_ops.look_up(tier.context, entry, keys, shards, own, tokens)
        else:
            miss = miss_value(Miss.FINGERPRINT)
            states = [cache_pb2.BlockState(miss=miss, shard=shard) for shard in shards]
        if not request.tallied:
            own_states = list(compress(states, map(own.__eq__, shards)))
            misses = [Miss(state.miss) for state in own_states if state.miss]
            stats.count_blocks(record.id, tokens, len(own_states) - len(misses), len(misses))
            stats.miss_reasons.update(misses)
        return cache_pb2.LookupResponse(
            answerer=self.answerer(staleness_ms),
            present_blocks=manifest_ops.present_prefix(states),
            blocks=states if request.describe else (),
        )

    async def get(
        self,
        request: cache_pb2.GetRequest,
        record: NamespaceRecord,
        owned: Sequence[bool],
        context: Context,
        send: Send,
    ) -> None:
        """Send parts of blocks."""
        entry, tier = self.entry(record), self._host.tier
        left_s = self.left_s(context)
        end = time.monotonic() + left_s
        slots = {item.block.slot for item, ours in zip(request.items, owned, strict=True) if ours}
        staleness_ms = await tier.prepare_read(request.consistency, left_s, slots)
        is_other = request.namespace.fingerprint_digest != fingerprint_digest(entry.fingerprint)
        get = StrongGet(tier.context, tier.reader, entry, send, end, staleness_ms=staleness_ms)
        if is_other:
            await get.miss(len(request.items), Miss.FINGERPRINT)
        else:
            await get.run(request.items, owned)

    async def put(
        self,
        opening: cache_pb2.PutOpen,
        record: NamespaceRecord,
        owned: Sequence[bool],
        frames: Frames,
        left_s: float,
    ) -> cache_pb2.PutResponse:
        """Store parts of blocks."""
        entry, tier = self.entry(record), self._host.tier
        end = time.monotonic() + left_s
        if not isinstance(frames, ForwardedPut):
            frames = _checked(frames, len(opening.items))
        results = await tier.put(entry, opening, owned, frames, end)
        return cache_pb2.PutResponse(
            answerer=self.answerer(), results=[tier.put_result(result) for result in results]
        )

    async def delete(
        self, request: cache_pb2.DeleteRequest, record: NamespaceRecord, context: Context
    ) -> list[int]:
        """Delete blocks; return 1 for each that existed, else 0."""
        entry, left_s = self.entry(record), self.left_s(context)
        return await self._host.tier.delete(entry, request.blocks, left_s, request.write_id)

    async def owned(
        self, records: Sequence[NamespaceRecord], tag: int, context: Context
    ) -> AsyncIterator[tuple[bytes, int, str]]:
        """Yield the key, slot and namespace of each block that the erasure of a tag covers."""
        names = {self.entry(record).number: record.id.name for record in records}
        if not names:
            return
        tier = self._host.tier
        await tier.prepare_read(common_pb2.READ_CONSISTENCY_LINEARIZABLE, self.left_s(context))
        async for number, block in blocks_with(tier.context, names, tag):
            yield block.key, block.slot, names[number]

    async def resolve(
        self, request: cache_pb2.ResolveWriteRequest, record: NamespaceRecord, context: Context
    ) -> cache_pb2.ResolveWriteResponse:
        """Return the outcome of an earlier write."""
        entry, tier, left_s = self.entry(record), self._host.tier, self.left_s(context)
        results = await tier.resolve(entry, request.write_id, left_s, named=request.named)
        return cache_pb2.ResolveWriteResponse(
            answerer=self.answerer(), results=map(tier.put_result, results)
        )

    async def stats(
        self,
        refs: Sequence[common_pb2.BlockRef],
        record: NamespaceRecord,
        consistency: common_pb2.ReadConsistency.ValueType,
        digest: bytes,
        context: Context,
    ) -> tuple[list[cache_pb2.BlockStat], int | None]:
        """Return block statistics and their staleness, which is None if linearizable."""
        entry, tier = self.entry(record), self._host.tier
        staleness_ms = await tier.prepare_read(consistency, self.left_s(context))
        if digest != fingerprint_digest(entry.fingerprint):
            miss = miss_value(Miss.FINGERPRINT)
            return [cache_pb2.BlockStat(miss=miss) for _ in refs], staleness_ms
        return manifest_ops.describe(tier.context, entry, refs), staleness_ms


async def _checked(
    frames: AsyncIterator[Frame[cache_pb2.PutRequest]], items: int
) -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
    async for frame in frames:
        check_frame(frame, items)
        yield frame
        del frame  # release it before the next one is read


class ForwardedPuts:
    """Executes strong-tier stores that the data process forwards.

    Args:
        driver: returns results to the data process.
        find: maps a staging area by its number.
        store: executes the store.
    """

    def __init__(
        self, driver: EngineClient, find: Callable[[int], memoryview], store: Store
    ) -> None:
        self._driver = driver
        self._find = find
        self._store = store
        self._stores: set[asyncio.Task[None]] = set()

    def start(self, put: ForwardedPut) -> None:
        """Start a forwarded store. Its result is posted to the data process."""
        try:
            frames = put if put.area is None else _copied(self._find(put.area), put.items)
        except (InternalError, OSError) as error:  # out of file descriptors or memory
            _LOG.warning("cannot map staging area: %s", error)
            self._reject(put, UnavailableError("the node cannot read the staging area"))
            return
        task = asyncio.ensure_future(self._execute(put, frames))
        self._stores.add(task)
        task.add_done_callback(self._stores.discard)

    async def _execute(self, put: ForwardedPut, frames: Frames) -> None:
        left_s = put.left_ms / 1000
        error: KvorumError
        try:
            async with asyncio.timeout(left_s):
                answer = await self._store(put.namespace, _opening(put), frames, left_s)
        except KvorumError as rejection:
            error = rejection
        except TimeoutError:
            error = OutcomeUnknownError("deadline exceeded while storing the blocks")
        except Exception:  # noqa: BLE001  # a bug fails the store, not the node
            _LOG.exception("forwarded store failed")
            error = OutcomeUnknownError("internal error; see the node's log")
        else:
            self._driver.post(ForwardedPutResult(put.number, tuple(map(_result, answer.results))))
            return
        self._reject(put, error)

    def _reject(self, put: ForwardedPut, error: KvorumError) -> None:
        refused = PutResult(REFUSED, error)
        self._driver.post(ForwardedPutResult(put.number, (refused,) * len(put.items)))


def _opening(put: ForwardedPut) -> cache_pb2.PutOpen:
    return cache_pb2.PutOpen(
        namespace=common_pb2.NamespaceRef(
            name=put.namespace.name, fingerprint_digest=put.fingerprint_digest
        ),
        items=map(_item, put.items),
        condition=cache_pb2.PutCondition.ValueType(put.condition),
        writer=put.writer,
    )


def _item(item: PutItem) -> cache_pb2.PutItem:
    return cache_pb2.PutItem(
        block=common_pb2.BlockRef(key=item.key, slot=item.slot),
        parent=item.parent,
        index=item.index,
        part=item.part,
        parts=item.parts,
        frame_sizes=item.frame_sizes,
        frame_crc32c=[checksum for (checksum,) in iter_unpack("<I", item.frame_crc32c)],
        if_group=item.if_group,
        codec=item.codec,
    )


def _result(result: cache_pb2.PutResult) -> PutResult:
    error = status.from_detail(result.error) if result.HasField("error") else None
    return PutResult(
        result.outcome, error, result.tier, result.group, tuple(result.zones), result.replicas
    )


def _copied(area: memoryview, items: Sequence[PutItem]) -> Frames:
    messages = pack([area[item.offset : item.offset + item.size]] for item in items)
    frames = [Frame(one.head, memoryview(b"".join(one.pieces))) for one in messages]

    async def each() -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
        for frame in frames:
            yield frame

    return each()
