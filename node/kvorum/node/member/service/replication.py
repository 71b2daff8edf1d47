"""`ReplicationService`: heartbeats, comparison RPCs and the streams that replicas receive."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
)
from kvorum.core.validation import check_count
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.compression import WIRE_CODECS
from kvorum.node.control.cluster.peer_calls import PeerBulk
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.control.rpc.proto_conversion import not_opened
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.cluster import (
    BUCKETS,
    CLAIMS_MAX,
    HOT_MAX,
    PINS_MAX,
    CheckClaims,
    Claim,
    GetDigest,
    GetSketch,
    ListVersions,
    MergePins,
    PinMark,
    slots_of,
)
from kvorum.node.member.cluster.membership import Membership, require_level
from kvorum.node.member.cluster.prefix_pruner import handle_prune
from kvorum.node.member.context import ServiceContext
from kvorum.placement.mirrors import ReadLoad, SlotLoad
from kvorum.v1 import node_health_pb2, replication_pb2, replication_pb2_grpc
from kvorum.v1.frames import Frame

Resend: TypeAlias = "Callable[[str, NamespaceId, Mapping[bytes, int]], Awaitable[list[bytes]]]"
"""Queues blocks (key to slot) for a peer and returns the keys that this node has."""

SILENCE_S_MAX: Final = 15.0
"""Read and write timeout of a stream. A live peer sends a message every few seconds."""
SYNC_TIMEOUT_S: Final = 2.0
"""How long a new stream waits for this node's first sync with the control group."""


class ReplicationService(replication_pb2_grpc.ReplicationServiceServicer):
    """Handlers of `ReplicationService`. Without `channels`, no block is pulled.

    `health` returns this node's health, for the heartbeats that request it.
    """

    def __init__(
        self,
        node: ServiceContext,
        membership: Membership,
        resend: Resend,
        channels: PeerChannels | None = None,
        health: Callable[[], node_health_pb2.GetHealthResponse] | None = None,
    ) -> None:
        self._health = health
        self._channels = channels
        self._node = node
        self._resend = resend
        self._membership = membership
        self._streams: dict[str, object] = {}
        self._calls: set[asyncio.Timeout] = set()
        self._ended = False

    def end(self) -> None:
        """Close all streams with `DrainingError`, including any that open later."""
        self._ended = True
        for call in self._calls:
            call.reschedule(0)

    async def Hello(
        self, request: replication_pb2.HelloRequest, context: Context
    ) -> replication_pb2.HelloResponse:
        """Answer a heartbeat."""
        self._node.authorizer.peer(request.context, context)
        name = self._membership.current_peer(request.caller)
        require_level(name, request.protocol_level, self._node.map_store.protocol_level)
        self._membership.record_request(name, request.caller.incarnation, draining=request.draining)
        self._membership.record_level(name, request.protocol_level)
        self._membership.record_address(name, request.address)
        return replication_pb2.HelloResponse(
            answerer=self._node.lifecycle.answerer(),
            draining=self._node.lifecycle.draining,
            unix_ms=max(self._node.driver.clock.unix_ms(), 0),
            hot_slots=self._membership.hot.own,
            moved_members=self._membership.moved_members(),
            health=self._health() if self._health and request.wants_health else None,
            protocol_level=limits.PROTOCOL_LEVEL,
        )

    async def ReportReads(
        self, request: replication_pb2.ReportReadsRequest, context: Context
    ) -> replication_pb2.ReportReadsResponse:
        """Keep a member's load for the next plan of mirrors, and return the latest one."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.slots, HOT_MAX, "slots", low=0)
        slots = (
            SlotLoad(s.slot, s.reads, s.blocks) for s in request.slots if s.slot < limits.SLOTS
        )
        hot = self._membership.hot
        hot.loads[self._membership.current_peer(request.caller)] = (
            time.monotonic(),
            ReadLoad(request.reads, (*slots,)),
        )
        return replication_pb2.ReportReadsResponse(mirrors=hot.published.mirrors)

    async def ListVersions(
        self, request: replication_pb2.ListVersionsRequest, context: Context
    ) -> replication_pb2.ListVersionsResponse:
        """Return the version of each namespace."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.namespaces, limits.NAMESPACES_MAX, "namespaces", low=0)
        names = (name.partition("/") for name in request.namespaces)
        wanted = tuple(NamespaceId(tenant, name) for tenant, _, name in names) or None
        lifecycle = self._node.lifecycle
        response = replication_pb2.ListVersionsResponse(incarnation=lifecycle.identity.incarnation)
        if not lifecycle.restoring:  # `Digest` reports no room meanwhile
            for name, version, _ in await self._node.driver.apply(ListVersions(wanted=wanted)):
                response.versions.add(tenant=name.tenant, namespace=name.name, version=version)
        return response

    async def Digest(
        self, request: replication_pb2.DigestRequest, context: Context
    ) -> replication_pb2.DigestResponse:
        """Return the bucket checksums of a namespace."""
        self._node.authorizer.peer(request.context, context)
        name = NamespaceId(request.tenant, request.namespace)
        held = await self._node.driver.apply(GetDigest(name))
        if self._node.lifecycle.restoring:  # repair would send what the disk has
            return replication_pb2.DigestResponse(sums=held.sums, blocks=held.blocks)
        return replication_pb2.DigestResponse(
            sums=held.sums, blocks=held.blocks, has_room=held.has_room, room_bytes=held.room_bytes
        )

    async def Outline(
        self, request: replication_pb2.OutlineRequest, context: Context
    ) -> replication_pb2.OutlineResponse:
        """Return a sketch of the blocks in the requested slots."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.buckets, BUCKETS, "buckets", low=0)
        check_count(request.slots, limits.SLOTS, "slots", low=0)
        slots = [slot for bucket in request.buckets for slot in slots_of(bucket)]
        name = NamespaceId(request.tenant, request.namespace)
        event = GetSketch(name, (*slots, *request.slots), request.width)
        return replication_pb2.OutlineResponse(sketch=await self._node.driver.apply(event))

    async def Audit(
        self, request: replication_pb2.AuditRequest, context: Context
    ) -> replication_pb2.AuditResponse:
        """Check a peer's blocks against local tombstones and part groups."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.claims, CLAIMS_MAX, "claims", low=0)
        claims = tuple(
            Claim(one.key, one.slot, one.group, one.clock, one.overwrite) for one in request.claims
        )
        name = NamespaceId(request.tenant, request.namespace)
        found = await self._node.driver.apply(CheckClaims(name, claims))
        return replication_pb2.AuditResponse(**found._asdict())

    async def MergePins(
        self, request: replication_pb2.MergePinsRequest, context: Context
    ) -> replication_pb2.MergePinsResponse:
        """Apply a peer's pins and unpins."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.marks, PINS_MAX, "marks", low=0)
        marks = tuple(
            PinMark(one.key, one.slot, one.clock, one.pinned, one.size_bytes, one.ttl_ms)
            for one in request.marks
        )
        name = NamespaceId(request.tenant, request.namespace)
        found = await self._node.driver.apply(MergePins(name, request.created, marks))
        return replication_pb2.MergePinsResponse(**found._asdict())

    async def Resend(
        self, request: replication_pb2.ResendRequest, context: Context
    ) -> replication_pb2.ResendResponse:
        """Queue blocks for a peer that lost them."""
        self._node.authorizer.peer(request.context, context)
        name = self._membership.current_peer(request.caller)
        check_count(request.blocks, limits.BATCH_ITEMS_MAX, "blocks", low=0)
        namespace_id = NamespaceId(request.tenant, request.namespace)
        slots = {block.key: block.slot for block in request.blocks}
        return replication_pb2.ResendResponse(
            answerer=self._node.lifecycle.answerer(),
            held=await self._resend(name, namespace_id, slots),
        )

    async def Prune(
        self, request: replication_pb2.PruneRequest, context: Context
    ) -> replication_pb2.PruneResponse:
        """Report copies of evicted blocks, and evict segments whose prefix is gone."""
        self._node.authorizer.peer(request.context, context)
        return await handle_prune(self._node.driver, request)

    async def Replicate(  # type: ignore[override]  # frames, not messages
        self, requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]], context: Context
    ) -> None:
        """Receive a peer's replication stream; see `ReplicaStream`."""
        # Registered so that shutdown can end the stream instead of waiting for it.
        async with asyncio.timeout(0 if self._ended else None) as call:
            self._calls.add(call)
            try:
                await self._replicate(requests, context)
            except asyncio.CancelledError:
                if self._ended:
                    raise DrainingError("the node is shutting down", field="node") from None
                raise
            finally:
                self._calls.discard(call)

    async def _replicate(
        self, requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]], context: Context
    ) -> None:
        first = await _next(requests)
        if first is None or not first.head.HasField("open"):
            raise not_opened("a replication stream")
        opening = first.head.open
        self._node.authorizer.peer(opening.context, context)
        name = self._membership.current_peer(opening.sender)
        await self._wait_synced()
        peer = await self._bulk_of(name)
        stream = ReplicaStream(self._node.driver, peer=peer)
        stream_id = self._streams[name] = object()
        try:
            while (frame := await _next(requests)) is not None:
                # The peer has reconnected, so anything left on this stream would be applied out of
                # order.
                if self._streams.get(name) is not stream_id:
                    raise DeadlineError(f"{name} opened a newer replication stream", field="open")
                if ages := [one.age_ms for one in frame.head.entries if one.pulled]:
                    now_ms = self._node.driver.clock.now_ms()
                    self._node.lifecycle.record_lag(name, max(now_ms - max(ages), 0))
                await stream.receive(frame)
                self._update_lag(name, stream)
                reply = replication_pb2.ReplicateResponse(
                    acknowledged_sequence=stream.acknowledged,
                    refused_sequences=stream.pop_rejected(),
                    wire_codecs=WIRE_CODECS,
                    pulls=peer is not None and peer.pull_source() is not None,
                    invalidates=True,
                )
                async with asyncio.timeout(SILENCE_S_MAX):
                    await context.write(reply)
        finally:
            stream.abort()
            if self._streams.get(name) is stream_id:
                del self._streams[name]
                self._node.lifecycle.clear_lag(name)

    async def _bulk_of(self, name: str) -> PeerBulk | None:
        """Return a sender's bulk plane, after a first attempt to get a session."""
        if self._channels is None or not self._node.map_store.map.has_member(name):
            return None
        peer = self._channels.bulk(self._node.map_store.map.member(name))
        if peer is not None:
            await peer.open()
        return peer

    async def _wait_synced(self) -> None:
        """Wait briefly for the namespaces to be loaded from the control group.

        Blocks of an unknown namespace are rejected, and only repair would send them again.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await self._node.groups.view.wait_applied(1)

    def _update_lag(self, name: str, stream: ReplicaStream) -> None:
        if stream.behind_since_ms is None:
            self._node.lifecycle.clear_lag(name)
        else:
            self._node.lifecycle.record_lag(name, stream.behind_since_ms)


async def _next(
    requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]],
) -> Frame[replication_pb2.ReplicateRequest] | None:
    """Return the next message, or None at the end; raise `TimeoutError` if the peer stalls."""
    async with asyncio.timeout(SILENCE_S_MAX):
        return await anext(requests, None)
