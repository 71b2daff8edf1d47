"""The handlers of `CacheService` for the eventual tier, which all kinds of node share."""

from __future__ import annotations

import abc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from operator import or_
from struct import pack
from typing import Final, TypeAlias, TypeVar

from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.config.tuning import COMPACTED_POLICY
from kvorum.core.errors import (
    ErrorCode,
    FingerprintError,
    InvalidArgumentError,
    KvorumError,
    TooLargeError,
)
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import Chain, blocks_per_segment, chain_of, root_key
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.control.blocks.frame_packer import Send
from kvorum.node.control.blocks.get_stream import CopyAbsent, GetStream
from kvorum.node.control.blocks.put_stream import PutStream, messages
from kvorum.node.control.rpc import proto_conversion
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.control.rpc.proto_conversion import block_stat, miss_value, not_opened, put_result
from kvorum.node.engine.events.base import BlockInfo, Miss, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Lookup, Pin, Stat, Touch
from kvorum.placement.block_routing import block_shards
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.frames import Frame

ResultT = TypeVar("ResultT")

_OnBlocks: TypeAlias = (
    cache_pb2.DeleteRequest
    | cache_pb2.TouchRequest
    | cache_pb2.PinRequest
    | cache_pb2.UnpinRequest
    | cache_pb2.StatRequest
)
BlockRequest: TypeAlias = (
    cache_pb2.LookupRequest | cache_pb2.GetRequest | cache_pb2.PutOpen | _OnBlocks
)

COPY_SHARE: Final = 0.8
"""The part of a call's time that copies from other nodes may take."""
_ABSENT: Final[Miss | None] = Miss.STALE_EPOCH


class CacheReads:
    """Handlers of `Lookup` and `Get` for the eventual tier."""

    def __init__(self, node: ReadContext, policies: Mapping[str, bytes]) -> None:
        self._policies = policies
        self._node = node
        self._driver = node.driver
        self._served_slots = node.served_slots
        self._shard = node.lifecycle.identity.member.shard

    async def Lookup(
        self, request: cache_pb2.LookupRequest, context: Context
    ) -> cache_pb2.LookupResponse:
        """Find the longest prefix that is present."""
        namespace = self._namespace(request, context)
        proto_conversion.check_lookup(request)
        record = self._driver.namespace(namespace)
        if request.keys:
            return await self._lookup(request, record, tuple(request.keys), context)
        has_extras = request.HasField("extras")
        extras = proto_conversion.extras_of(request.extras) if has_extras else None
        chain = self._chain(record, request.token_ids, extras)
        response = await self._lookup(request, record, chain.keys, context)
        response.extras_applied = has_extras
        if request.describe:
            response.root_key = chain.root
            for state, key, slot in zip(response.blocks, chain.keys, chain.slots(), strict=True):
                block = state.block
                block.key, block.slot = key, slot
        return response

    async def _lookup(
        self,
        request: cache_pb2.LookupRequest,
        record: NamespaceRecord,
        keys: tuple[bytes, ...],
        context: Context,  # noqa: ARG002  # for the strong tier
    ) -> cache_pb2.LookupResponse:
        shards = self._shards(keys, record)
        owned = tuple(map(self._shard.__eq__, shards))
        digest = request.namespace.fingerprint_digest
        mode, successors = LookupMode(request.mode), tuple(request.successor_keys)
        reply = await self._driver.apply(
            Lookup(
                record.id,
                digest,
                keys,
                owned,
                request.lease_ms,
                describe=False,
                mode=mode,
                successors=successors,
                is_tallied=request.tallied,
                is_repeated=request.repeated,
            )
        )
        response = cache_pb2.LookupResponse(
            answerer=self._node.lifecycle.answerer(),
            present_blocks=reply.present,
            lease=self._lease(reply.lease_until_ms),
        )
        if request.describe:
            proto_conversion.add_block_states(response, reply.states, shards)
        return response

    async def Get(self, request: cache_pb2.GetRequest, context: Context) -> None:
        """Stream block parts as frames; see `GetStream`."""
        namespace = self._namespace(request, context)
        proto_conversion.check_get(request)
        owned = self._owned(item.block for item in request.items)
        await self._get(request, namespace, owned, context)

    async def _get(
        self,
        request: cache_pb2.GetRequest,
        namespace: NamespaceId,
        owned: list[bool],
        context: Context,
        copy_absent: CopyAbsent | None = None,
    ) -> None:
        lease_of = request.lease.incarnation
        lease_broken = lease_of not in (0, self._node.lifecycle.identity.incarnation)
        if not lease_broken:  # with a broken lease, a missing namespace means STALE_EPOCH
            self._driver.namespace(namespace)
        stream = GetStream(
            self._driver,
            namespace,
            request.namespace.fingerprint_digest,
            self._sender(request, context),
            lease_broken=lease_broken,
            is_compacted=COMPACTED_POLICY in self._policies,
        )
        mirrored = (self._served_slots.serves_mirror(item.block.slot) for item in request.items)
        await stream.run(request.items, list(map(or_, owned, mirrored)), copy_absent)

    def _sender(self, request: cache_pb2.GetRequest, context: Context) -> Send:
        """Return what sends a response frame, and counts its payload unless the caller does."""
        if request.tallied:
            return context.write

        async def send(frame: Frame[cache_pb2.GetResponse]) -> None:
            self._node.admission.stats.delivered_bytes += frame.payload_bytes
            await context.write(frame)

        return send

    def _namespace(self, request: BlockRequest, context: Context) -> NamespaceId:
        return self._node.authorizer.namespace(request.context, request.namespace, context)

    def _owned(self, blocks: Iterable[common_pb2.BlockRef]) -> list[bool]:
        shard_of = self._served_slots.slots.owner
        return [shard_of(block.slot) == self._shard for block in blocks]

    def _chain(
        self, record: NamespaceRecord, token_ids: Sequence[int], extras: KeyExtras | None
    ) -> Chain:
        blocks = len(token_ids) // record.fingerprint.block_tokens
        if blocks > limits.LOOKUP_BLOCKS_MAX:
            raise TooLargeError(
                f"token_ids span {blocks} blocks",
                field="token_ids",
                limit=f"{limits.LOOKUP_BLOCKS_MAX} blocks",
            )
        salt = self._node.salt(record.id.tenant)
        ids = pack(f"<{len(token_ids)}I", *token_ids)
        root = root_key(record.fingerprint, salt)
        return chain_of(root, record.fingerprint.block_tokens, ids, extras)

    def _shards(self, keys: Sequence[bytes], record: NamespaceRecord) -> list[int]:
        """Return each block's shard, which is that of the first block in its segment."""
        size = blocks_per_segment(record.fingerprint.block_tokens)
        return block_shards(keys, size, self._served_slots.slots.owner)

    def _lease(self, until_ms: int | None) -> common_pb2.Lease | None:
        if until_ms is None:
            return None
        return common_pb2.Lease(
            expires_unix_ms=until_ms,
            duration_ms=max(until_ms - self._driver.clock.now_ms(), 0),
            incarnation=self._node.lifecycle.identity.incarnation,
        )


class EventualBlocks(CacheReads, abc.ABC):
    """Adds `Put`, `Touch`, `Pin` and `Stat`, which an edge node lacks."""

    def __init__(
        self, node: ReadContext, policies: Mapping[str, bytes], part_bytes_max: int
    ) -> None:
        super().__init__(node, policies)
        self._admission = node.admission
        self._part_bytes_max = part_bytes_max

    @abc.abstractmethod
    async def _copy_absent(
        self, namespace: NamespaceId, blocks: Sequence[common_pb2.BlockRef], *, to_pin: bool
    ) -> None:
        """Copy blocks from the nodes that have them, within `COPY_SHARE` of the call's time."""

    async def Put(
        self, _: AsyncIterator[Frame[cache_pb2.PutRequest]], context: Context
    ) -> cache_pb2.PutResponse:
        """Store block parts received as frames; see `PutStream`."""
        requests = messages(context)
        opening = _opening(await anext(requests, None))
        namespace = self._namespace(opening, context)
        record, owned = self._admit(namespace, opening)
        return self._counted(await self._put(opening, record, owned, requests, context))

    async def _put(
        self,
        opening: cache_pb2.PutOpen,
        record: NamespaceRecord,
        owned: list[bool],
        requests: AsyncIterator[Frame[cache_pb2.PutRequest]],
        context: Context,  # noqa: ARG002  # for the strong tier
    ) -> cache_pb2.PutResponse:
        stream = PutStream(self._driver, record.id, opening, owned)
        try:
            await stream.receive(requests)
        finally:
            stream.abort()
        zone = self._node.lifecycle.identity.member.zone
        return cache_pb2.PutResponse(
            answerer=self._node.lifecycle.answerer(),
            results=[put_result(result, zone) for result in stream.results()],
        )

    def _counted(self, response: cache_pb2.PutResponse) -> cache_pb2.PutResponse:
        """Count a store with refused items as one error, although its status is OK."""
        for result in response.results:
            if result.HasField("error"):
                self._admission.stats.errors[ErrorCode(result.error.code).name] += 1
                break
        return response

    def _admit(
        self, namespace: NamespaceId, opening: cache_pb2.PutOpen
    ) -> tuple[NamespaceRecord, list[bool]]:
        """Validate a store; return its namespace and whether this shard owns each item."""
        self._node.lifecycle.require_serving()
        proto_conversion.check_put(opening, self._part_bytes_max)
        record = self._driver.namespace(namespace)
        check_digest(opening.namespace.fingerprint_digest, record, "open.")
        return record, self._owned(item.block for item in opening.items)

    async def Touch(
        self, request: cache_pb2.TouchRequest, context: Context
    ) -> cache_pb2.TouchResponse:
        """Mark blocks as used and renew their lease."""
        namespace = self._blocks_of(request, context)
        proto_conversion.check_lease(request.lease_ms)
        if request.copy:
            await self._copy_absent(namespace, request.blocks, to_pin=False)
        leased_until_ms: int | None = None

        async def touch(keys: tuple[bytes, ...]) -> Sequence[Miss | None]:
            nonlocal leased_until_ms
            digest = request.namespace.fingerprint_digest
            event = Touch(namespace, digest, keys, request.lease_ms)
            misses, leased_until_ms = await self._driver.apply(event)
            return misses

        misses = await self._query_owned(request.blocks, touch, _ABSENT)
        return cache_pb2.TouchResponse(
            answerer=self._node.lifecycle.answerer(),
            misses=[miss_value(miss) for miss in misses],
            lease=self._lease(leased_until_ms),
        )

    async def Pin(self, request: cache_pb2.PinRequest, context: Context) -> cache_pb2.PinResponse:
        """Protect blocks from eviction."""
        misses = await self._pin(request, context, pinned=True, ttl_ms=request.ttl_ms)
        return cache_pb2.PinResponse(answerer=self._node.lifecycle.answerer(), misses=misses)

    async def Stat(
        self, request: cache_pb2.StatRequest, context: Context
    ) -> cache_pb2.StatResponse:
        """Describe blocks."""
        namespace = self._blocks_of(request, context)
        digest = request.namespace.fingerprint_digest

        async def stat(keys: tuple[bytes, ...]) -> Sequence[BlockInfo]:
            return await self._driver.apply(Stat(namespace, digest, keys))

        infos = await self._query_owned(request.blocks, stat, BlockInfo(Miss.STALE_EPOCH))
        stats = [block_stat(info) for info in infos]
        record = self._driver.record(namespace)
        if record is not None and record.policy.codec not in (0, CodecPolicy.RAW.number):
            # Here the size is that after compression, whether the writer or this node did that.
            for block, info in zip(stats, infos, strict=True):
                block.size_bytes -= info.saved_bytes
        return cache_pb2.StatResponse(answerer=self._node.lifecycle.answerer(), stats=stats)

    async def _pin(
        self,
        request: cache_pb2.PinRequest | cache_pb2.UnpinRequest,
        context: Context,
        *,
        pinned: bool,
        ttl_ms: int = 0,
    ) -> list[common_pb2.MissReason.ValueType]:
        namespace = self._blocks_of(request, context)
        absent = len(request.blocks)
        # A copy ends when the arena is full. Blocks can leave it once they are pinned and written.
        while True:
            if pinned:
                await self._copy_absent(namespace, request.blocks, to_pin=True)
            misses = await self._pin_present(namespace, request, pinned=pinned, ttl_ms=ttl_ms)
            before, absent = absent, sum(map(bool, misses))
            if not (pinned and 0 < absent < before):
                return misses

    async def _pin_present(
        self,
        namespace: NamespaceId,
        request: cache_pb2.PinRequest | cache_pb2.UnpinRequest,
        *,
        pinned: bool,
        ttl_ms: int,
    ) -> list[common_pb2.MissReason.ValueType]:
        digest = request.namespace.fingerprint_digest
        slot_of = {block.key: block.slot for block in request.blocks}

        async def pin(keys: tuple[bytes, ...]) -> Sequence[Miss | None]:
            slots = tuple(slot_of[key] for key in keys)
            misses = await self._driver.apply(Pin(namespace, digest, keys, pinned, slots, ttl_ms))
            if isinstance(misses, KvorumError):
                raise misses
            return misses

        return [miss_value(miss) for miss in await self._query_owned(request.blocks, pin, _ABSENT)]

    def _blocks_of(self, request: _OnBlocks, context: Context) -> NamespaceId:
        namespace = self._namespace(request, context)
        proto_conversion.check_blocks(request.blocks)
        return namespace

    async def _query_owned(
        self,
        blocks: Sequence[common_pb2.BlockRef],
        query: Callable[[tuple[bytes, ...]], Awaitable[Sequence[ResultT]]],
        elsewhere: ResultT,
    ) -> list[ResultT]:
        """Run `query` on the blocks that this shard owns; the others get `elsewhere`."""
        owned = self._owned(blocks)
        keys = tuple(block.key for block, ours in zip(blocks, owned, strict=True) if ours)
        results = iter(await query(keys))
        return [next(results) if ours else elsewhere for ours in owned]


def _opening(frame: Frame[cache_pb2.PutRequest] | None) -> cache_pb2.PutOpen:
    if frame is None or not frame.head.HasField("open"):
        raise not_opened("a store")
    if frame.payload.nbytes or frame.head.chunks:
        raise InvalidArgumentError(
            "the open message of a store must not carry payload",
            field="payload",
            hint="send payload in later messages",
        )
    return frame.head.open


def check_digest(digest: bytes, record: NamespaceRecord, field: str = "") -> None:
    """Raise `FingerprintError` unless a request has the namespace's fingerprint."""
    if digest != record.fingerprint.digest():
        raise FingerprintError(
            f"fingerprint mismatch in namespace {record.id.name}: expected digest "
            f"{record.fingerprint.digest().hex()[:16]}, got {digest.hex()[:16]}",
            field=f"{field}namespace.fingerprint_digest",
        )
