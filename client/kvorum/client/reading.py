"""Reading: one answer of one node to a fetch, from the request to the last byte."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import grpc.aio

from kvorum.client.assembly import Assembly, Expected
from kvorum.client.bulk import asking
from kvorum.client.bulk.alike import Blocks, Whole
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.getting import Getting
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.plane import BulkPlane
from kvorum.client.bulk.reads import Request
from kvorum.client.bulk.threads import Grip
from kvorum.client.caller import (
    CALL_S_MIN,
    Caller,
    clear_tracebacks,
    namespace_ref,
    raise_if_cancelled,
    request_context,
)
from kvorum.client.coded import noting
from kvorum.client.consistency import Consistency
from kvorum.client.destinations import Destination
from kvorum.client.reasons import reason_of
from kvorum.client.results import Hit, LocatedBlock
from kvorum.client.settings import Transport
from kvorum.client.view import View
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError, UnavailableError
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.status import from_rpc_error

_END_S: Final = 0.01
_SLACK: Final = 2.0
"""Stalls that a transfer thread sits out: the fetch, which sees all nodes, gives up before it."""


class Lines(NamedTuple):
    """The ways to nodes: gRPC, and the bulk plane where a node has it."""

    caller: Caller
    plane: BulkPlane


class Sink(NamedTuple):
    """Where the bytes of an answer go.

    Attributes:
        destination: the memory.
        claim: says whether a position may be written now; called in any thread.
        done: is told what became of a position; see `Assembly`.
    """

    destination: Destination
    claim: Callable[[int], bool]
    done: Callable[[int, MissReason | bool], None]


class GetCall(NamedTuple):
    """What all calls of one fetch have in common.

    Attributes:
        view: what is known of the cluster.
        hit: whose blocks are fetched, with its leases.
        part: which part.
        layers: range of layers; None for all.
        frame_sizes: bytes of each frame of an item; None if only the answer knows.
    """

    view: View
    hit: Hit
    part: int
    layers: tuple[int, int] | None
    frame_sizes: tuple[int, ...] | None

    def bulk_request(
        self,
        channel: Channel,
        patience: Patience,
        positions: Sequence[int],
        blocks: Sequence[LocatedBlock],
        sink: Sink,
        all_done: Callable[[int, int], None] | None = None,
    ) -> Request:
        """Return the request for blocks at these positions on a channel of the bulk plane."""
        view, hit, part, layers, frame_sizes = self
        destination, claim, done = sink
        incarnation = 0
        for lease in hit.leases:
            if lease.node == channel.node:
                incarnation = lease.incarnation
        items = Blocks(blocks, part, layers or (0, 0))
        handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
        whole = None if all_done is None else Whole(items, all_done)
        largest = max([block.size_bytes for block in blocks]) // view.fingerprint.parts or 1
        return Request(
            items,
            positions,
            frame_sizes,
            handle,
            incarnation,
            destination,
            claim,
            done,
            whole,
            largest,
        )

    def request(self, blocks: Sequence[LocatedBlock], node: str) -> cache_pb2.GetRequest:
        """Return the request to a node for these blocks."""
        begin, end = self.layers or (0, 0)
        lease = next((lease for lease in self.hit.leases if lease.node == node), None)
        return cache_pb2.GetRequest(
            context=request_context(self.view.map_digest),
            namespace=namespace_ref(self.view.namespace, self.view.fingerprint_digest),
            items=[
                cache_pb2.GetItem(
                    block=common_pb2.BlockRef(key=block.key, slot=block.slot),
                    part=self.part,
                    frame_begin=begin,
                    frame_end=end,
                    group=block.group,
                )
                for block in blocks
            ],
            lease=None
            if lease is None
            else common_pb2.Lease(
                expires_unix_ms=lease.expires_unix_ms,
                duration_ms=lease.duration_ms,
                incarnation=lease.incarnation,
            ),
            consistency=Consistency(self.hit.consistency or Consistency.LINEARIZABLE).number,
        )


class Reading:
    """One node's answer: over the bulk plane, and what did not come that way over gRPC.

    Attributes:
        member: the node that was asked.
        positions: the blocks that it was asked for.
        hedged: whether another replica was asked because this one was slow.
        dropped: whether it was given up.
        silent: whether the node said nothing for long, which it may do because it is busy.
        bytes_by_transport: payload bytes that came each way.
        corrupt: blocks whose bytes or headers were not what was announced.
        reported: those of them that were reported to the node.

    Args:
        lines: the ways to nodes.
        member: the node to ask.
        call: what all requests of the fetch have in common.
        blocks: what to ask for, by position in the destination.
        sink: where the bytes go.
    """

    def __init__(
        self,
        lines: Lines,
        member: Member,
        call: GetCall,
        blocks: Mapping[int, LocatedBlock],
        sink: Sink,
    ) -> None:
        self.member = member
        self.positions = tuple(blocks)
        self.hedged = self.dropped = self.silent = False
        self.bytes_by_transport: Counter[str] = Counter()
        self.corrupt = self.reported = 0
        self._lines = lines
        self._call = call
        self._left = dict(blocks)
        self._sink = sink
        self._started_at = self._progress_at = time.monotonic()
        self._begun = False
        self._asked_at = float("inf")
        self._queued = False
        self._assembly: Assembly | None = None
        self._grip = Grip()
        self._getting: Getting | None = None

    @property
    def begun(self) -> bool:
        """Whether a frame came."""
        return self._begun or (self._getting is not None and self._getting.begun)

    @property
    def started_at(self) -> float:
        """When the node was asked, in seconds of the monotonic clock; now if it was not yet."""
        return time.monotonic() if self._queued else self._started_at

    @property
    def progress_at(self) -> float:
        """When the last bytes came, or the node was asked."""
        if self._queued:
            return time.monotonic()
        if self._getting is not None:
            return self._getting.progress_at
        return self._progress_at

    def drop(self) -> None:
        """Give the answer up: whatever it has not brought will be free for others."""
        self.dropped = True
        if self._assembly is not None:
            self._fail_rest(MissReason.TIMEOUT)

    async def run(self, end: float) -> KvorumError | None:
        """Read the answer to its end; return the error that ended it, if one did."""
        name = self.member.name
        try:
            if self._lines.plane.pool(self.member) is not None:
                await self._read_bulk(end)
            if self._left and not self.dropped:
                await self._read(end)
        except grpc.aio.AioRpcError as error:
            return self._fail(from_rpc_error(error, name))
        except KvorumError as error:
            return self._fail(error)
        except asyncio.CancelledError as error:
            clear_tracebacks(error)
            raise_if_cancelled()
            self.silent = True  # it did not answer a probe, and its connections were closed
            return self._fail(UnavailableError(f"the channel to {name} was closed"))
        finally:
            if self.dropped:
                self._fail_rest(MissReason.TIMEOUT)
            # A cancelled task's traceback still refers to this object.
            self._assembly = None
            del self._sink
        return None

    def _fail(self, error: KvorumError) -> KvorumError:
        if isinstance(error, DeadlineError | UnavailableError) and not self.begun:
            self.silent |= time.monotonic() - self._asked_at >= self._lines.plane.stall_s
        self._lines.caller.failed(self.member.name, error)
        self._fail_rest(reason_of(error))
        return error

    def _fail_rest(self, reason: MissReason) -> None:
        for position in list(self._left):
            self._done(position, reason)

    def _done(self, position: int, outcome: MissReason | bool) -> None:
        if self._left.pop(position, None) is not None:
            self._sink.done(position, outcome)

    # ------------------------------------------------------------ over the bulk plane

    async def _read_bulk(self, end: float) -> None:
        outcomes: list[tuple[int, MissReason | bool]] = []
        self._queued = True
        try:
            await self._lines.plane.threads.work(lambda: self._transfer(end, outcomes), self._grip)
        except asyncio.CancelledError:
            self.dropped = True
            raise
        finally:
            self._queued = False
            self._progress_at = self._started_at = time.monotonic()
            for position, outcome in outcomes:
                self._done(position, outcome)
            if self._getting is not None:
                self._take_counts(self._getting)
                self._getting = None

    def _transfer(self, end: float, outcomes: list[tuple[int, MissReason | bool]]) -> None:
        """Read what can be read over the bulk plane; runs in a transfer thread."""
        plane, member = self._lines.plane, self.member
        self._asked_at = self._started_at = self._progress_at = time.monotonic()
        self._queued = False  # to be slow to take a connection is to be slow
        channel = plane.acquire(member, end)
        if channel is None:
            return
        patience = Patience(end, plane.stall_s * _SLACK)

        def note(position: int, outcome: MissReason | bool) -> None:
            outcomes.append((position, outcome))

        def get(channel: Channel) -> None:
            request = self._call.bulk_request(
                channel,
                patience,
                list(self._left),
                list(self._left.values()),
                self._sink._replace(done=noting(self._sink.destination, note)),
            )
            self._getting = Getting(channel, request, patience, patience.stall_s)
            self._getting.run()

        asking.exchange(plane, member, channel, get, self._grip)

    def _take_counts(self, getting: Getting) -> None:
        health = self._lines.caller.health.of(self.member.name)
        self.bytes_by_transport[getting.transport] += getting.payload_bytes
        self.corrupt += getting.corrupt
        self.reported += len(getting.spoiled)
        if getting.begun:
            self._begun = True
            health.reads.add(getting.first_s)
        if getting.complete:
            health.breaker.record_success()

    # ------------------------------------------------------------ over gRPC

    async def _read(self, end: float) -> None:
        caller, blocks = self._lines.caller, dict(self._left)
        self._asked_at = min(self._asked_at, time.monotonic())
        sizes = self._call.frame_sizes
        assembly = self._assembly = Assembly(
            [Expected(position, block.group, sizes) for position, block in blocks.items()],
            self._sink.destination,
            claim=self._sink.claim,
            done=noting(self._sink.destination, self._done),
        )
        call = caller.link(self.member).get()(
            self._call.request(list(blocks.values()), self.member.name),
            timeout=max(end - time.monotonic(), CALL_S_MIN),
            metadata=caller.metadata,
        )
        try:
            while not assembly.over:
                frame: Any = await call.read()
                if frame is grpc.aio.EOF:
                    raise ChecksumError(f"{self.member.name} cut the answer short", field="chunks")
                self._note_progress()
                assembly.take(frame)
                del frame  # the next one finds its memory, which is in the processor's cache
            await _end_of(call)
        finally:
            call.cancel()
            self.bytes_by_transport[Transport.GRPC.value] += assembly.payload_bytes
            self.corrupt += assembly.corrupt
        caller.health.of(self.member.name).breaker.record_success()

    def _note_progress(self) -> None:
        self._progress_at = time.monotonic()
        if not self._begun:
            self._begun = True
            reads = self._lines.caller.health.of(self.member.name).reads
            reads.add(self._progress_at - self._started_at)


async def _end_of(call: grpc.aio.UnaryStreamCall[Any, Any]) -> None:
    """Let the call end by itself, which spares the node a cancellation; nothing depends on it."""
    with contextlib.suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(_END_S):
            await call.read()
