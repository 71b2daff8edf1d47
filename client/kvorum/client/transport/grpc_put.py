"""Writing: one store of blocks at one node, from the opening to the result of every item."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio

from kvorum.client.errors import write_error
from kvorum.client.transport.rpc import CALL_S_MIN, Caller, raise_if_cancelled
from kvorum.core.errors import DeadlineError, InternalError, KvorumError, UnavailableError
from kvorum.placement import Member
from kvorum.v1 import bulk, cache_pb2
from kvorum.v1.bulk import PutResult
from kvorum.v1.frames import Frame
from kvorum.v1.status import from_detail, from_rpc_error
from kvorum.v1.stream_status import verdict

_ANSWER_STALLS: Final = 2


async def put_grpc(  # noqa: PLR0913  # all but one are what a store is
    caller: Caller,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    end: float,
    stall_s: float,
    *,
    strong: bool = False,
) -> Sequence[PutResult]:
    """Send one batch over gRPC; return the result of every item.

    Args:
        caller: calls nodes.
        member: where to store.
        opening: the first message.
        payload: the other messages.
        end: when to stop, in seconds of the monotonic clock.
        stall_s: seconds without progress after which the node counts as hung.
        strong: whether the blocks are of the strong tier.

    Raises:
        OutcomeUnknownError: on the strong tier, where the node did not say what became of it.
        KvorumError: what the node answered, or what became of the call.
    """
    sending = _Sending(end, stall_s, strong)
    try:
        return await _put(caller, member, opening, payload, sending)
    except KvorumError as error:
        if not sending.may_take_effect:
            raise
        known = write_error(error, error.__cause__, member.name)
        if known is error:
            raise
        raise known from error


@dataclass(slots=True)
class _Sending:
    """How long a store may take, and how far it came.

    Attributes:
        end: when to stop, in seconds of the monotonic clock.
        stall_s: seconds without progress after which the node counts as hung.
        strong: whether it is of the strong tier, which takes its time to answer.
        may_take_effect: whether the node may have got all of it, on the strong tier.
    """

    end: float
    stall_s: float
    strong: bool
    may_take_effect: bool = False


async def _put(
    caller: Caller,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    sending: _Sending,
) -> Sequence[PutResult]:
    try:
        response = await _send(caller, member, opening, payload, sending)
        caller.health.answered(member.name, response.answerer)
        if len(response.results) != len(opening.head.open.items):
            raise InternalError(f"{member.name} answered another number of items", field="results")
    except grpc.aio.AioRpcError as error:
        raise caller.failed(member.name, from_rpc_error(error, member.name)) from error
    except asyncio.CancelledError as error:
        raise_if_cancelled()
        closed = UnavailableError(f"the channel to {member.name} was closed")
        raise caller.failed(member.name, closed) from error
    except TimeoutError as error:
        late = DeadlineError(f"{member.name} made no progress for {sending.stall_s:g} s")
        caller.health.stalled(member.name)
        raise caller.failed(member.name, late) from error
    except KvorumError as error:
        caller.failed(member.name, error)
        raise
    return [_result(result) for result in response.results]


def _result(result: cache_pb2.PutResult) -> PutResult:
    error = None
    if result.outcome == bulk.REFUSED or result.HasField("error"):
        error = from_detail(result.error)
    return PutResult(
        result.outcome, error, result.tier, result.group, tuple(result.zones), result.replicas
    )


async def _send(
    caller: Caller,
    member: Member,
    opening: Frame[cache_pb2.PutRequest],
    payload: Iterable[Frame[cache_pb2.PutRequest]],
    sending: _Sending,
) -> cache_pb2.PutResponse:
    frames = itertools.chain((opening,), payload)
    call = caller.link(member).put()(
        timeout=max(sending.end - time.monotonic(), CALL_S_MIN), metadata=caller.metadata
    )
    try:
        with verdict(call):
            try:
                await _write_all(call, frames, sending.stall_s)
            finally:  # a node that got the last message may act on it, whatever became of the call
                sending.may_take_effect = sending.strong and next(frames, None) is None
            left_s = max(sending.end - time.monotonic(), CALL_S_MIN)
            wait_s = left_s if sending.strong else sending.stall_s * _ANSWER_STALLS
            async with asyncio.timeout(wait_s):
                response: cache_pb2.PutResponse | None = await call
        if response is None:  # what gRPC makes of a message that cannot be parsed
            raise InternalError(f"{member.name} sent what is no message", field="response")
        return response
    finally:
        call.cancel()


async def _write_all(
    call: grpc.aio.StreamUnaryCall[Any, Any],
    frames: Iterable[Frame[cache_pb2.PutRequest]],
    stall_s: float,
) -> None:
    """Send every message, or as many as the node takes: it may answer before the last."""
    # If the call is over, only its result says why: gRPC calls a write, or an end of writing, that
    # failed because the node had answered already an internal error. See `verdict`, too.
    with contextlib.suppress(
        asyncio.InvalidStateError, grpc.aio.AioRpcError, grpc.aio.InternalError
    ):
        for frame in frames:
            async with asyncio.timeout(stall_s):
                await call.write(frame)
        await call.done_writing()
