"""Block payload over gRPC: reassembles `Get` response streams and sends `Put` streams.

A read is checked against its request for order, offsets, sizes, the part group and each frame's
CRC-32C. An item counts as received only after its last frame is verified.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio

from kvorum.client.buffers.destinations import Destination
from kvorum.client.transport.block_outcome import RECEIVED, YIELDED, BlockOutcome
from kvorum.client.transport.errors import grpc_write_error, parse_miss_reason
from kvorum.client.transport.rpc import CALL_S_MIN, RpcClient
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    FingerprintError,
    InternalError,
    KvorumError,
    UnavailableError,
)
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.batching import CALL_BYTES_MAX, PAYLOAD_BYTES_MAX
from kvorum.v1.frames import Frame, encode
from kvorum.v1.status import from_detail, from_rpc_error
from kvorum.v1.stream_status import prefer_server_status
from kvorum.wire.batch import BatchStream, only_response
from kvorum.wire.exceptions import raise_if_cancelled
from kvorum.wire.frames.writes import REFUSED, PutResult

_RESPONSE_STALLS: Final = 2
_PUT: Final = "/kvorum.v1.CacheService/Put"


@dataclass(frozen=True, slots=True)
class ExpectedItem:
    """One requested item. `frame_sizes` is None if any sizes are acceptable."""

    position: int
    group: int
    frame_sizes: tuple[int, ...] | None


class _Item:
    def __init__(self, expected: ExpectedItem) -> None:
        self.expected = expected
        self.received = 0
        self.size = 0
        self.codec = 0
        self.outcome: BlockOutcome | None = None
        self.sizes: Sequence[int] = ()
        self._expected_sums: Sequence[int] = ()
        self.sums = FrameSums(())

    @property
    def begun(self) -> bool:
        return bool(self.sizes)

    def begin(self, header: cache_pb2.ItemHeader) -> None:
        """Validate the item's header against the request."""
        sizes = tuple(header.frame_sizes)
        wanted = self.expected.frame_sizes
        if self.expected.group not in (0, header.group):
            raise ChecksumError(
                f"part group mismatch: expected {self.expected.group}, got {header.group}",
                field="header.group",
            )
        self.codec = header.codec
        # Encoded frames have any size; the destination bounds them.
        other = wanted is not None and not self.codec and sizes != wanted
        if not sizes or 0 in sizes or other:
            raise ChecksumError(
                f"invalid frame sizes {sizes}: expected {wanted}", field="header.frame_sizes"
            )
        if len(header.frame_crc32c) != len(sizes):
            raise ChecksumError(
                f"expected {len(sizes)} checksums, got {len(header.frame_crc32c)}",
                field="header.frame_crc32c",
            )
        self.sizes, self._expected_sums = sizes, tuple(header.frame_crc32c)
        self.size = sum(sizes)
        self.sums = FrameSums(sizes)

    def check(self, data: memoryview) -> None:
        """Checksum the next bytes; raises `ChecksumError` if they complete a corrupt frame."""
        self.sums.update(data)
        self.sums.verify(self._expected_sums)
        self.received += data.nbytes


class GetAssembler:
    """One response stream. `claim`, `done` and `checksums` are as in the bulk `GetRequest`."""

    def __init__(
        self,
        expected: Sequence[ExpectedItem],
        destination: Destination,
        claim: Callable[[int], bool],
        done: Callable[[int, BlockOutcome], None],
        checksums: dict[int, bytes] | None = None,
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self._items = [_Item(item) for item in expected]
        self._open = len(self._items)
        self._destination = destination
        self._claim = claim
        self._done = done
        self._checksums = checksums

    @property
    def finished(self) -> bool:
        """Whether every item has an outcome."""
        return not self._open

    def feed(self, frame: Frame[cache_pb2.GetResponse] | None) -> None:
        """Process one response message.

        Raises:
            ChecksumError: the message violates the protocol, so the stream must be abandoned.
        """
        if frame is None:  # gRPC yields None for an unparsable message
            raise ChecksumError("unparsable Get response", field="response")
        self.payload_bytes += frame.payload.nbytes
        if sum(chunk.length for chunk in frame.head.chunks) != frame.payload.nbytes:
            raise ChecksumError(
                f"chunk lengths do not add up to the payload of {frame.payload.nbytes} bytes",
                field="chunks.length",
            )
        at = 0
        for chunk in frame.head.chunks:
            if chunk.item >= len(self._items):
                raise ChecksumError(f"unrequested item {chunk.item}", field="chunks.item")
            item = self._items[chunk.item]
            data = frame.payload[at : at + chunk.length]
            at += chunk.length
            if item.outcome is None:
                self._take_chunk(item, chunk, data)
            elif item.outcome is RECEIVED:
                raise ChecksumError(f"duplicate item {chunk.item}", field="chunks.item")

    def _take_chunk(self, item: _Item, chunk: cache_pb2.GetChunk, data: memoryview) -> None:
        try:
            miss = parse_miss_reason(chunk.aborted or chunk.header.miss)
            if miss is not None:
                self._end(item, miss)
                return
            self._place(item, chunk, data)
        except FingerprintError:
            self._end(item, MissReason.FINGERPRINT)
        except KvorumError:
            self.corrupt += 1
            self._end(item, MissReason.CHECKSUM)

    def _place(self, item: _Item, chunk: cache_pb2.GetChunk, data: memoryview) -> None:
        position = item.expected.position
        if chunk.HasField("header"):
            if item.begun:
                raise ChecksumError(f"item {chunk.item} has two headers", field="chunks.header")
            item.begin(chunk.header)
            if not self._claim(position):
                self._end(item, YIELDED)
                return
            self._destination.begin(position, item.size, item.codec, item.sizes)
        if not item.begun:
            raise ChecksumError(f"item {chunk.item} has no header", field="chunks.header")
        end = item.received + data.nbytes
        if chunk.offset != item.received or end > item.size:
            raise ChecksumError(
                f"unexpected bytes {chunk.offset} to {end}: received {item.received} of "
                f"{item.size}",
                field="chunks.offset",
            )
        item.check(data)
        self._destination.write(position, chunk.offset, data)
        if item.received == item.size:
            if self._checksums is not None:
                self._checksums[position] = item.sums.packed
            self._end(item, RECEIVED)

    def _end(self, item: _Item, outcome: BlockOutcome) -> None:
        item.outcome = outcome
        self._open -= 1
        self._done(item.expected.position, outcome)


def batch_for_put(rpc: RpcClient, member: Member, size_bytes: int) -> BatchStream | None:
    """Return the stream on which `put_grpc` would send a strong-tier put of this size, if any."""
    if size_bytes > PAYLOAD_BYTES_MAX:
        return None
    return rpc.link(member).batches.stream_for(_PUT, rpc.metadata)


async def put_grpc(  # noqa: PLR0913  # `strong` is keyword-only
    rpc: RpcClient,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    deadline: float,
    stall_s: float,
    *,
    strong: bool = False,
) -> Sequence[PutResult]:
    """Send one batch and return the result of every item.

    Raises:
        OutcomeUnknownError: a strong-tier write may have taken effect.
    """
    state = _PutState(deadline, stall_s, strong)
    try:
        return await _put(rpc, member, opening, payload, state)
    except KvorumError as error:
        if not state.may_take_effect:
            raise
        classified = grpc_write_error(error, error.__cause__, member.name)
        if classified is error:
            raise
        raise classified from error


@dataclass(slots=True)
class _PutState:
    """Limits and progress of a put. `may_take_effect` is set once a strong put is fully sent."""

    deadline: float
    stall_s: float
    strong: bool
    may_take_effect: bool = False


async def _put(
    rpc: RpcClient,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    state: _PutState,
) -> Sequence[PutResult]:
    try:
        response = await _send(rpc, member, opening, payload, state)
        rpc.health.record_response(member.name, response.answerer)
        rpc.record_answerer(response.answerer)
        return put_results(response, len(opening.head.open.items), member.name)
    except grpc.aio.AioRpcError as error:
        raise rpc.record_failure(member.name, from_rpc_error(error, member.name)) from error
    except asyncio.CancelledError as error:
        raise_if_cancelled()
        closed = UnavailableError(f"the channel to {member.name} was closed")
        raise rpc.record_failure(member.name, closed) from error
    except TimeoutError as error:
        timed_out = DeadlineError(f"{member.name} made no progress for {state.stall_s:g} s")
        rpc.health.record_stall(member.name)
        raise rpc.record_failure(member.name, timed_out) from error
    except KvorumError as error:
        rpc.record_failure(member.name, error)
        raise


def put_results(
    response: cache_pb2.PutResponse | cache_pb2.ResolveWriteResponse, count: int, node: str
) -> list[PutResult]:
    """Convert the response to a put of `count` items; raises `InternalError` for another count."""
    if len(response.results) != count:
        raise InternalError(
            f"put response from {node}: expected {count} results, got {len(response.results)}",
            field="results",
        )
    return [_result(result) for result in response.results]


def _result(result: cache_pb2.PutResult) -> PutResult:
    error = None
    if result.outcome == REFUSED or result.HasField("error"):
        error = from_detail(result.error)
    return PutResult(
        result.outcome, error, result.tier, result.group, tuple(result.zones), result.replicas
    )


async def _send(
    rpc: RpcClient,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    state: _PutState,
) -> cache_pb2.PutResponse:
    size_bytes = sum([sum(item.frame_sizes) for item in opening.head.open.items])
    if state.strong and (batch := batch_for_put(rpc, member, size_bytes)):
        payload = list(payload)
        requests = [encode(frame) for frame in (opening, *payload)]
        if sum(map(len, requests)) <= CALL_BYTES_MAX:
            state.may_take_effect = True
            timeout_s = max(state.deadline - time.monotonic(), CALL_S_MIN)
            responses = await batch.call(_PUT, requests, timeout_s)
            return only_response(responses, cache_pb2.PutResponse.FromString)
    frames = itertools.chain((opening,), payload)
    call = rpc.link(member).put()(
        timeout=max(state.deadline - time.monotonic(), CALL_S_MIN), metadata=rpc.metadata
    )
    try:
        with prefer_server_status(call):
            try:
                await _write_all(call, frames, state.stall_s)
            finally:  # once the last message is sent, the node may commit even if the call fails
                state.may_take_effect = state.strong and next(frames, None) is None
            left_s = max(state.deadline - time.monotonic(), CALL_S_MIN)
            wait_s = left_s if state.strong else state.stall_s * _RESPONSE_STALLS
            async with asyncio.timeout(wait_s):
                response: cache_pb2.PutResponse | None = await call
        if response is None:  # gRPC yields None for an unparsable message
            raise InternalError(f"unparsable response from {member.name}", field="response")
        return response
    finally:
        call.cancel()


async def _write_all(
    call: grpc.aio.StreamUnaryCall[Any, Any],
    frames: Iterable[Frame[cache_pb2.PutRequest]],
    stall_s: float,
) -> None:
    """Send the messages until they end or the node responds early."""
    # gRPC reports a write after an early response as an internal error. The call's result has the
    # real cause.
    with contextlib.suppress(
        asyncio.InvalidStateError, grpc.aio.AioRpcError, grpc.aio.InternalError
    ):
        for frame in frames:
            async with asyncio.timeout(stall_s):
                await call.write(frame)
        await call.done_writing()
