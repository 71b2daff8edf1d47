"""The client that stages payloads on, and fetches them from, another member."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final, TypeAlias

import grpc.aio

from kvorum.core.errors import ChecksumError, KvorumError, OverloadedError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.cluster.peer_calls import BULK, GRPC, PeerCall, PeerMethod
from kvorum.node.ipc.messages import PullSource
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.store.payload_store import PayloadStore
from kvorum.placement.topology import Member
from kvorum.v1 import strong_pb2, strong_pb2_grpc
from kvorum.v1.batching import CALL_BYTES_MAX, PAYLOAD_BYTES_MAX
from kvorum.v1.frames import Frame, decode_fetch_response, encode, stage_frames, strong_fetch_frames
from kvorum.wire.batch import only_response
from kvorum.wire.frames.calls import PATHS, Method

_LOG: Final = logging.getLogger(__name__)

IDLE_MAX: Final = 16
"""Idle gRPC stage streams kept per peer."""
IDLE_S: Final = 20.0
"""An idle stream is not reused after this long, because the peer may be about to close it."""
CHUNK_TIMEOUT_S: Final = 2.0
"""Timeout for each chunk of a fetch."""

StageStream: TypeAlias = "grpc.aio.StreamStreamCall[Any, Any]"
_Response: TypeAlias = "Frame[strong_pb2.FetchResponse]"


class PeerClient:
    """Client of one member's `StrongService`. `bit` is its index in a manifest's zones.

    Attributes:
        pulls: whether the member could pull from this node when it last responded.
    """

    def __init__(self, member: Member, bit: int, channels: PeerChannels, map_digest: bytes) -> None:
        self.member = member
        self.bit = bit
        self.request_context = request_context(map_digest)
        self._metadata = channels.metadata
        channel = channels.open(member)
        self._stage = stage_frames(channel)
        self._stub: strong_pb2_grpc.StrongServiceAsyncStub = strong_pb2_grpc.StrongServiceStub(
            channel
        )
        self._batches = channels.batches(member)
        self._idle: list[tuple[StageStream, float]] = []
        self._fetch = strong_fetch_frames(channels.open(member))
        bulk = self._bulk = channels.bulk(member)
        traffic = self.traffic = channels.traffic
        self.pulls = False
        self._stage_method = PeerMethod(Method.STAGE, bulk, _parse_stage_response, traffic)
        self._fetch_method = PeerMethod(Method.FETCH, bulk, decode_fetch_response, traffic)

    @contextmanager
    def call_errors(self) -> Iterator[None]:
        """Raise `KvorumError` for a call that failed, or that its closed channel cancelled."""
        name = self.member.name
        try:
            with rpc_errors(name):
                yield
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():  # the task itself was cancelled
                raise
            raise UnavailableError(f"the channel to {name} was closed", field="node") from error

    def stage(self) -> PeerCall:
        """Start a staging. The caller must release or cancel it."""
        return PeerCall(self._stage_method, self._grpc_stream)

    async def stage_in_batch(
        self, request: Frame[strong_pb2.StageRequest], timeout_s: float
    ) -> strong_pb2.StageResponse | None:
        """Send the only message of a small staging in a batch; None if it needs `stage`.

        Raises:
            KvorumError: the call failed.
        """
        path, size_bytes = PATHS[Method.STAGE], request.payload_bytes
        if size_bytes > PAYLOAD_BYTES_MAX:
            return None
        batch, data = self._batches.stream_for(path, self._metadata), encode(request)
        if batch is None or len(data) > CALL_BYTES_MAX:
            return None
        self.traffic[GRPC] += size_bytes
        with self.call_errors():
            responses = await batch.call(path, (data,), timeout_s)
            return only_response(responses, strong_pb2.StageResponse.FromString)

    def _grpc_stream(self) -> StageStream:
        while self._idle:
            call, since = self._idle.pop()
            if time.monotonic() - since < IDLE_S and not call.done():
                return call
            call.cancel()
        return self._stage(metadata=self._metadata)

    def release(self, call: PeerCall) -> None:
        """End a staging whose payloads are all durable, and keep its gRPC stream for reuse."""
        if call.grpc_call is not None and len(self._idle) < IDLE_MAX:
            self._idle.append((call.grpc_call, time.monotonic()))
        else:
            call.cancel()

    async def fetch(
        self, payload_id: PayloadId, deadline_s: float
    ) -> AsyncGenerator[Payload | memoryview, None]:
        """Yield a payload's header, then its unverified bytes in chunks of at most 1 MiB.

        Raises:
            ChecksumError: the peer has no intact copy.
            KvorumError: the RPC failed.
        """
        async with self._fetching(payload_id, deadline_s) as (call, payload, first):
            yield payload
            frame: _Response | None = first
            while frame is not None:
                if frame.payload.nbytes:
                    yield frame.payload
                frame = await self._next(call)

    async def discard(self, ids: Sequence[PayloadId]) -> None:
        """Make the member remove the payloads of refused writes, or raise `KvorumError`."""
        write_ids, parts = zip(*ids, strict=True)
        request = strong_pb2.DiscardRequest(
            context=self.request_context, write_ids=write_ids, parts=parts
        )
        with self.call_errors():
            await self._stub.Discard(request, timeout=CHUNK_TIMEOUT_S, metadata=self._metadata)

    def pull_source(self) -> PullSource | None:
        """See `PeerBulk.pull_source`."""
        return None if self._bulk is None else self._bulk.pull_source()

    async def locate(self, payload_id: PayloadId) -> tuple[Payload, strong_pb2.PayloadLocation]:
        """Return a payload's header and location. Raises like `fetch`."""
        fetching = self._fetching(payload_id, CHUNK_TIMEOUT_S, locate=True)
        async with fetching as (call, payload, first):
            if not first.head.HasField("location"):
                raise UnavailableError(f"{self.member.name} sent no location", field="location")
            await self._next(call)  # the end of the call, so that its connection is reused
            return payload, first.head.location

    async def pull(
        self,
        store: PayloadStore,
        payloads: Sequence[Payload],
        locations: Sequence[strong_pb2.PayloadLocation],
        *,
        hashed: bool,
    ) -> list[KvorumError | None]:
        """Copy payloads from the member to `store`; return each error, or None if it is durable."""
        source, starts = self.pull_source(), [(one.segment, one.offset) for one in locations]
        if self._bulk is None or source is None:
            return [UnavailableError(f"cannot pull from {self.member.name}")] * len(payloads)
        try:
            with self._bulk.pulling():
                copied = await store.copy_in(source, payloads, starts, hashed=hashed)
        except KvorumError as error:
            if store.failure is None and not isinstance(error, OverloadedError | ChecksumError):
                _LOG.warning("payload pull failed: peer=%s: %s", source.node, error)
                self._bulk.pause_pulls()
            return [error] * len(payloads)
        self.traffic[BULK] += sum([one.size for one in copied.ranges])
        return await copied.durable

    @asynccontextmanager
    async def _fetching(
        self, payload_id: PayloadId, deadline_s: float, *, locate: bool = False
    ) -> AsyncIterator[tuple[PeerCall, Payload, _Response]]:
        """Start a `Fetch`, and yield it with the header and the first response."""
        write_id, part = payload_id
        request = strong_pb2.FetchRequest(
            context=self.request_context, write_id=write_id, part=part, locate=locate
        )
        if self._bulk is not None:
            await self._bulk.open()
        open_grpc = partial(self._fetch, request, metadata=self._metadata, timeout=deadline_s)
        call = PeerCall(self._fetch_method, open_grpc, deadline_s)
        try:
            first = await self._next(call, request)
            if first is None or not first.head.HasField("head"):
                raise ChecksumError(f"{self.member.name} sent no payload header", field="head")
            payload = Payload.from_message(first.head.head, "head")
            if payload.id != payload_id:
                raise ChecksumError(f"{self.member.name} sent the wrong payload", field="head")
            yield call, payload, first
        finally:
            call.cancel()

    async def _next(
        self, call: PeerCall, request: strong_pb2.FetchRequest | None = None
    ) -> _Response | None:
        try:
            with self.call_errors():
                async with asyncio.timeout(CHUNK_TIMEOUT_S):
                    if request is not None:
                        await call.request(Frame(request))
                    frame: Any = await call.read()
        except TimeoutError as error:
            raise UnavailableError(
                f"{self.member.name} sent nothing for {CHUNK_TIMEOUT_S:g} s", field="payload"
            ) from error
        return None if frame is grpc.aio.EOF else frame


def _parse_stage_response(data: bytearray) -> strong_pb2.StageResponse:
    return strong_pb2.StageResponse.FromString(bytes(data))
