"""`CacheService`: block lookup, read, store, delete and retention over gRPC."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import compress

from kvorum.core.errors import InvalidArgumentError, NotOwnerError
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.control.blocks.eventual import (
    COPY_SHARE,
    BlockRequest,
    EventualBlocks,
    check_digest,
)
from kvorum.node.control.blocks.get_stream import CopyAbsent
from kvorum.node.control.rpc import proto_conversion
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Delete
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.replication.delete_gate import DeleteGate
from kvorum.node.member.replication.zone_copies import ZoneCopies
from kvorum.node.member.service.creations import CreationCheck
from kvorum.node.member.service.erasure import ErasureService
from kvorum.node.member.service.hosts.reads import HostReads
from kvorum.node.member.service.strong_blocks import Frames, StrongBlocks
from kvorum.placement.hosts.changes import Action
from kvorum.v1 import cache_pb2, cache_pb2_grpc, common_pb2
from kvorum.v1.frames import Frame


class CacheService(EventualBlocks, cache_pb2_grpc.CacheServiceServicer):  # type: ignore[misc]  # frames
    """Handlers of `CacheService`. Strong-tier namespaces are delegated to `strong`.

    In a host namespace it also serves the hosts' blocks, except to Kvorum's own clients, which
    tally their reads: those come here only if no host responds, and must not wait for one again.
    """

    def __init__(
        self,
        node: ServiceContext,
        part_bytes_max: int,
        strong: StrongBlocks,
        zone_copies: ZoneCopies,
        hosts: HostReads,
        delete_gate: DeleteGate,
    ) -> None:
        super().__init__(node, node.groups.view.policies, part_bytes_max)
        self._zone_copies = zone_copies
        self._hosts = hosts
        self._delete_gate = delete_gate
        self._strong = strong
        self._host_log = node.host_log
        self._member = node
        self._creations = CreationCheck(node)
        self._erasures = ErasureService(node, strong)

    async def _lookup(
        self,
        request: cache_pb2.LookupRequest,
        record: NamespaceRecord,
        keys: tuple[bytes, ...],
        context: Context,
    ) -> cache_pb2.LookupResponse:
        reports_states = LookupMode(request.mode) in (LookupMode.USE, LookupMode.PEEK)
        if reports_states and not request.tallied and self._host_record(record.id, request):
            return await self._lookup_with_hosts(request, record, keys, context)
        if not self._strong.is_strong(record):
            return await super()._lookup(request, record, keys, context)
        shards, stats = self._shards(keys, record), self._admission.stats
        return await self._strong.lookup(request, record, keys, shards, context, stats=stats)

    async def _lookup_with_hosts(
        self,
        request: cache_pb2.LookupRequest,
        record: NamespaceRecord,
        keys: tuple[bytes, ...],
        context: Context,
    ) -> cache_pb2.LookupResponse:
        described = cache_pb2.LookupRequest(describe=True)
        described.MergeFrom(request)
        response = await super()._lookup(described, record, keys, context)
        await self._hosts.extend_lookup(record, keys, request.lease_ms, response)
        if not request.describe:
            response.ClearField("blocks")
        return response

    async def _get(
        self,
        request: cache_pb2.GetRequest,
        namespace: NamespaceId,
        owned: list[bool],
        context: Context,
        copy_absent: CopyAbsent | None = None,
    ) -> None:
        if not request.tallied and (record := self._host_record(namespace, request)):
            copy_absent = partial(self._hosts.copy, record)
        if (record := self._strong_record(namespace)) is None:
            await super()._get(request, namespace, owned, context, copy_absent)
        else:
            await self._strong.get(request, record, owned, context, self._sender(request, context))

    async def _put(
        self,
        opening: cache_pb2.PutOpen,
        record: NamespaceRecord,
        owned: list[bool],
        requests: AsyncIterator[Frame[cache_pb2.PutRequest]],
        context: Context,
    ) -> cache_pb2.PutResponse:
        if not self._strong.is_strong(record):
            return await super()._put(opening, record, owned, requests, context)
        return await self._strong.put(
            opening, record, owned, requests, self._strong.left_s(context)
        )

    async def put_staged(
        self,
        namespace: NamespaceId,
        opening: cache_pb2.PutOpen,
        frames: Frames,
        left_s: float,
    ) -> cache_pb2.PutResponse:
        """Store strong-tier parts that the data process forwarded."""
        admission = self._admission
        with admission.calls.enter(), admission.puts.enter():
            record, owned = self._admit(namespace, opening)
            left_s = self._strong.budget_s(left_s)
            return self._counted(await self._strong.put(opening, record, owned, frames, left_s))

    async def Delete(
        self, request: cache_pb2.DeleteRequest, context: Context
    ) -> cache_pb2.DeleteResponse:
        """Delete blocks and their descendants."""
        namespace = self._blocks_of(request, context)
        self._node.lifecycle.require_serving()
        is_current = await self._sync_for_removal(namespace)
        for index, ours in enumerate(self._owned(request.blocks)):
            if not ours:
                raise NotOwnerError(
                    f"slot {request.blocks[index].slot} belongs to another shard",
                    field=f"blocks[{index}].slot",
                    hint="refresh the cluster map",
                )
        record = self._strong_record(namespace)
        if record is not None:
            check_digest(request.namespace.fingerprint_digest, record)
            entry = self._strong.entry(record)
            await self._creations.confirm(entry)
            counts = await self._strong.delete(request, record, context)
            if not any(counts):  # after an effect, the error would be wrong
                await self._creations.confirm(entry)
            return cache_pb2.DeleteResponse(answerer=self._strong.answerer(), deleted_blocks=counts)
        event = Delete(
            namespace,
            request.namespace.fingerprint_digest,
            tuple(block.key for block in request.blocks),
            tuple(block.slot for block in request.blocks),
        )
        async with self._delete_gate.admit(len(event.keys), remaining_s() / 2):
            deleted = await self._driver.apply(event)
        unconfirmed = await self._log_for_hosts(namespace, Action.DELETE, request)
        answerer = self._node.lifecycle.answerer()
        return cache_pb2.DeleteResponse(
            answerer=answerer,
            deleted_blocks=deleted,
            unconfirmed_hosts=unconfirmed if is_current else [*unconfirmed, answerer.node],
            may_be_stale=not is_current,
            zones=self._zones(namespace) if is_current else 0,
        )

    async def Erase(
        self, request: cache_pb2.EraseRequest, context: Context
    ) -> cache_pb2.EraseResponse:
        """Remove the blocks of an owner."""
        return await self._erasures.erase(request, context)

    async def ResolveWrite(
        self, request: cache_pb2.ResolveWriteRequest, context: Context
    ) -> cache_pb2.ResolveWriteResponse:
        """Return the outcome of a strong-tier write."""
        namespace = self._node.authorizer.namespace(request.context, request.namespace, context)
        record = self._driver.namespace(namespace)
        if not self._strong.is_strong(record):
            raise InvalidArgumentError(
                f"namespace {namespace.name!r} is on the eventual tier", field="namespace"
            )
        return await self._strong.resolve(request, record, context)

    async def Touch(
        self, request: cache_pb2.TouchRequest, context: Context
    ) -> cache_pb2.TouchResponse:
        """Mark blocks as used and renew their lease."""
        if (record := self._strong_record(self._blocks_of(request, context))) is None:
            return await super().Touch(request, context)
        proto_conversion.check_lease(request.lease_ms)
        misses = await self._strong_misses(request, record, context)
        return cache_pb2.TouchResponse(answerer=self._strong.answerer(), misses=misses)

    async def Unpin(
        self, request: cache_pb2.UnpinRequest, context: Context
    ) -> cache_pb2.UnpinResponse:
        """Make pinned blocks evictable again."""
        namespace = self._blocks_of(request, context)
        is_current = await self._sync_for_removal(namespace)
        misses = await self._pin(request, context, pinned=False)
        await self._log_for_hosts(namespace, Action.UNPIN, request)
        return cache_pb2.UnpinResponse(
            answerer=self._node.lifecycle.answerer(),
            misses=misses,
            may_be_stale=not is_current,
            zones=self._zones(namespace) if is_current else 0,
        )

    async def _sync_for_removal(self, namespace: NamespaceId) -> bool:
        """Return whether this member knows a namespace's current generation, policy and slots.

        They decide which nodes a delete or an unpin must reach. A member that may be behind still
        removes its own copies, because the eventual tier works without a quorum.
        """
        record = self._driver.record(namespace)
        if record is None or record.deleted:
            await self._member.confirm_if_absent(namespace)
            return True
        if self._strong.is_strong(record):  # the shard's quorum decides
            return True
        return await self._member.control.is_current(remaining_s())

    def _zones(self, namespace: NamespaceId) -> int:
        """Return how many zones may hold an eventual-tier block; 0 on the strong tier."""
        record, zones = self._driver.namespace(namespace), len(self._member.map_store.map.zones)
        if self._strong.is_strong(record):
            return 0
        return zones if record.policy.at_writer else min(record.policy.replicas, zones)

    async def Stat(
        self, request: cache_pb2.StatRequest, context: Context
    ) -> cache_pb2.StatResponse:
        """Describe blocks."""
        namespace = self._blocks_of(request, context)
        await self._member.confirm_if_absent(namespace)
        if (record := self._host_record(namespace, request)) is not None:
            return await self._stat_with_hosts(request, record, context)
        if (record := self._strong_record(namespace)) is None:
            return await super().Stat(request, context)
        digest = request.namespace.fingerprint_digest
        stats, staleness_ms = await self._strong.stats(
            request.blocks, record, request.consistency, digest, context
        )
        return cache_pb2.StatResponse(answerer=self._strong.answerer(staleness_ms), stats=stats)

    async def _stat_with_hosts(
        self, request: cache_pb2.StatRequest, record: NamespaceRecord, context: Context
    ) -> cache_pb2.StatResponse:
        response = await super().Stat(request, context)
        pairs = compress(
            zip(request.blocks, response.stats, strict=True), self._owned(request.blocks)
        )
        absent = [(block.key, stat) for block, stat in pairs if stat.miss]
        found = await self._hosts.find(record, [key for key, _ in absent], 0)
        for key, stat in absent:
            if key in found:
                stat.CopyFrom(found[key])
        return response

    async def _pin(
        self,
        request: cache_pb2.PinRequest | cache_pb2.UnpinRequest,
        context: Context,
        *,
        pinned: bool,
        ttl_ms: int = 0,
    ) -> list[common_pb2.MissReason.ValueType]:
        if (record := self._strong_record(self._blocks_of(request, context))) is None:
            return await super()._pin(request, context, pinned=pinned, ttl_ms=ttl_ms)
        return await self._strong_misses(request, record, context)

    async def _log_for_hosts(
        self,
        namespace: NamespaceId,
        action: Action,
        request: cache_pb2.DeleteRequest | cache_pb2.UnpinRequest,
    ) -> Sequence[str]:
        """Pass a change of a host namespace on; return the hosts that have not applied it."""
        if self._host_record(namespace, request) is None:
            return ()
        return await self._host_log.append_blocks(namespace, action, request.blocks, remaining_s())

    async def _copy_absent(
        self, namespace: NamespaceId, blocks: Sequence[common_pb2.BlockRef], *, to_pin: bool
    ) -> None:
        """Copy blocks from hosts, or with local placement from other zones."""
        record = self._driver.record(namespace)
        if record is None or record.deleted:
            return
        slots = {block.key: block.slot for block in compress(blocks, self._owned(blocks))}
        if record.policy.on_hosts:
            await self._hosts.copy(record, slots)
        elif record.policy.local:
            await self._zone_copies.fetch(record, slots, COPY_SHARE * remaining_s(), to_pin=to_pin)

    def _host_record(self, namespace: NamespaceId, request: BlockRequest) -> NamespaceRecord | None:
        """Return a host namespace's record if the request has its fingerprint."""
        record = self._driver.record(namespace)
        if record is None or record.deleted or not record.policy.on_hosts:
            return None
        is_match = request.namespace.fingerprint_digest == record.fingerprint.digest()
        return record if is_match else None

    def _strong_record(self, namespace: NamespaceId) -> NamespaceRecord | None:
        """Return a namespace's record if it is live and on the strong tier."""
        record = self._driver.record(namespace)
        if record is None or record.deleted or not self._strong.is_strong(record):
            return None
        return record

    async def _strong_misses(
        self,
        request: cache_pb2.TouchRequest | cache_pb2.PinRequest | cache_pb2.UnpinRequest,
        record: NamespaceRecord,
        context: Context,
    ) -> list[common_pb2.MissReason.ValueType]:
        """Return only the miss reasons: strong blocks are never evicted, so nothing is marked."""
        digest = request.namespace.fingerprint_digest
        stats, _ = await self._strong.stats(
            request.blocks, record, common_pb2.READ_CONSISTENCY_LINEARIZABLE, digest, context
        )
        return [stat.miss for stat in stats]
