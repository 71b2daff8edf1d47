"""ReplicationService: what other members say to this one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    InvalidArgumentError,
    PermissionDeniedError,
)
from kvorum.node.cluster.membership import Membership
from kvorum.node.cluster.prefix_pruner import handle_prune
from kvorum.node.compressor import WIRE_CODECS
from kvorum.node.engine.audit import CLAIMS_MAX, CheckClaims, Claim
from kvorum.node.engine.comparison import BUCKETS, slots_of
from kvorum.node.engine.events import AskDigest, AskOutline, NamespaceId
from kvorum.node.service.context import ServiceContext
from kvorum.node.service.interceptor import Context
from kvorum.node.service.replica_stream import ReplicaStream
from kvorum.node.service.validation import check_count
from kvorum.v1 import common_pb2, replication_pb2, replication_pb2_grpc
from kvorum.v1.frames import Frame

Resend: TypeAlias = "Callable[[str, NamespaceId, Mapping[bytes, int]], Awaitable[list[bytes]]]"
"""Puts blocks, named with their slots, into the pipe to a peer; returns those that are here."""

SILENCE_S_MAX: Final = 15.0
"""Seconds without a message, or without reading one, after which a pipe is broken.

A living peer sends one each second, and reads as fast as it can.
"""
INFORMED_S_MAX: Final = 2.0
"""Seconds that a pipe waits at its beginning for a node that has just started."""


class ReplicationService(replication_pb2_grpc.ReplicationServiceServicer):
    """The handlers of `ReplicationService`.

    Args:
        desk: what the handlers share.
        membership: remembers who called.
        resend: sends blocks again to whoever lost them.
    """

    def __init__(self, desk: ServiceContext, membership: Membership, resend: Resend) -> None:
        self._desk = desk
        self._resend = resend
        self._membership = membership
        self._streams: dict[str, object] = {}
        self._pipes: set[asyncio.Timeout] = set()
        self._ended = False

    def end(self) -> None:
        """End every pipe with a typed error, and refuse new ones: the node goes."""
        self._ended = True
        for pipe in self._pipes:
            pipe.reschedule(0)

    async def Hello(
        self, request: replication_pb2.HelloRequest, context: Context
    ) -> replication_pb2.HelloResponse:
        """Hear a member, and answer."""
        self._desk.gatekeeper.peer(request.context, context)
        name = self._peer(request.caller)
        self._membership.called(name, request.caller.incarnation, draining=request.draining)
        return replication_pb2.HelloResponse(
            answerer=self._desk.lifecycle.answerer(),
            draining=self._desk.lifecycle.draining,
            unix_ms=max(self._desk.driver.clock.unix_ms(), 0),
            hot_slots=self._membership.hot.own,
        )

    async def Digest(
        self, request: replication_pb2.DigestRequest, context: Context
    ) -> replication_pb2.DigestResponse:
        """Say what this node holds of a namespace."""
        self._desk.gatekeeper.peer(request.context, context)
        name = NamespaceId(request.tenant, request.namespace)
        held = await self._desk.driver.tell(AskDigest(name))
        return replication_pb2.DigestResponse(
            sums=held.sums, blocks=held.blocks, has_room=held.has_room
        )

    async def Outline(
        self, request: replication_pb2.OutlineRequest, context: Context
    ) -> replication_pb2.OutlineResponse:
        """Sketch the blocks of some slots."""
        self._desk.gatekeeper.peer(request.context, context)
        check_count(request.buckets, BUCKETS, "buckets", low=0)
        check_count(request.slots, limits.SLOTS, "slots", low=0)
        slots = [slot for bucket in request.buckets for slot in slots_of(bucket)]
        name = NamespaceId(request.tenant, request.namespace)
        event = AskOutline(name, (*slots, *request.slots), request.width)
        return replication_pb2.OutlineResponse(sketch=await self._desk.driver.tell(event))

    async def Audit(
        self, request: replication_pb2.AuditRequest, context: Context
    ) -> replication_pb2.AuditResponse:
        """Say what is the matter with blocks that a member holds."""
        self._desk.gatekeeper.peer(request.context, context)
        check_count(request.claims, CLAIMS_MAX, "claims", low=0)
        claims = tuple(
            Claim(one.key, one.slot, one.group, one.clock, one.overwrite) for one in request.claims
        )
        name = NamespaceId(request.tenant, request.namespace)
        found = await self._desk.driver.tell(CheckClaims(name, claims))
        return replication_pb2.AuditResponse(**found._asdict())

    async def Resend(
        self, request: replication_pb2.ResendRequest, context: Context
    ) -> replication_pb2.ResendResponse:
        """Send a member blocks that it lost."""
        self._desk.gatekeeper.peer(request.context, context)
        name = self._peer(request.caller)
        self._membership.require_current(name, request.caller.incarnation)
        check_count(request.blocks, limits.BATCH_ITEMS_MAX, "blocks", low=0)
        space = NamespaceId(request.tenant, request.namespace)
        slots = {block.key: block.slot for block in request.blocks}
        return replication_pb2.ResendResponse(
            answerer=self._desk.lifecycle.answerer(),
            held=await self._resend(name, space, slots),
        )

    async def Prune(
        self, request: replication_pb2.PruneRequest, context: Context
    ) -> replication_pb2.PruneResponse:
        """Report copies of evicted blocks, and evict segments whose prefix is gone."""
        self._desk.gatekeeper.peer(request.context, context)
        return await handle_prune(self._desk.driver, request)

    async def Replicate(  # type: ignore[override]  # frames, not messages
        self,
        requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]],
        context: Context,
    ) -> None:
        """Take a peer's history; see `ReplicaStream`."""
        # Nothing else would end a pipe, and a node that goes would wait for it in vain.
        async with asyncio.timeout(0 if self._ended else None) as pipe:
            self._pipes.add(pipe)
            try:
                await self._replicate(requests, context)
            except asyncio.CancelledError:
                if self._ended:
                    raise DrainingError("the node ends", field="node") from None
                raise
            finally:
                self._pipes.discard(pipe)

    async def _replicate(
        self, requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]], context: Context
    ) -> None:
        opening = _opening(await _next(requests))
        self._desk.gatekeeper.peer(opening.context, context)
        name = self._peer(opening.sender)
        self._membership.require_current(name, opening.sender.incarnation)
        await self._be_informed()
        stream = ReplicaStream(self._desk.driver)
        mine = self._streams[name] = object()
        try:
            while (frame := await _next(requests)) is not None:
                # The peer has opened another stream: this one is of a connection that died
                # without a word, and what it still brings would come out of order.
                if self._streams.get(name) is not mine:
                    raise DeadlineError(f"{name} has opened another pipe", field="open")
                await stream.take(frame)
                self._note(name, stream)
                answer = replication_pb2.ReplicateResponse(
                    acknowledged_sequence=stream.acknowledged,
                    refused_sequences=stream.take_refused(),
                    wire_codecs=WIRE_CODECS,
                )
                async with asyncio.timeout(SILENCE_S_MAX):
                    await context.write(answer)
        finally:
            stream.abort()
            if self._streams.get(name) is mine:
                del self._streams[name]
                self._desk.lifecycle.caught_up(name)

    async def _be_informed(self) -> None:
        """Let a pipe begin once this node knows which namespaces there are, or might not learn it.

        What it has not heard of it refuses for good, and that is then left to repair.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INFORMED_S_MAX):
                await self._desk.groups.view.reached(1)

    def _peer(self, caller: common_pb2.Answerer) -> str:
        if not self._membership.knows(caller.node):
            raise PermissionDeniedError(
                f"{caller.node!r:.140} is no other member",
                field="caller.node",
                limit="another member of the cluster file",
            )
        if not caller.incarnation:
            raise InvalidArgumentError(
                "the caller has no incarnation", field="caller.incarnation", limit="at least 1"
            )
        return caller.node

    def _note(self, name: str, stream: ReplicaStream) -> None:
        if stream.behind_since_ms is None:
            self._desk.lifecycle.caught_up(name)
        else:
            self._desk.lifecycle.announced(name, stream.behind_since_ms)


async def _next(
    requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]],
) -> Frame[replication_pb2.ReplicateRequest] | None:
    """Return the next message; None at the end of the stream.

    Raises:
        TimeoutError: the peer has been silent for too long.
    """
    async with asyncio.timeout(SILENCE_S_MAX):
        return await anext(requests, None)


def _opening(
    frame: Frame[replication_pb2.ReplicateRequest] | None,
) -> replication_pb2.ReplicateOpen:
    if frame is None or not frame.head.HasField("open"):
        raise InvalidArgumentError(
            "the first message does not open the pipe", field="open", limit="the first message"
        )
    return frame.head.open
