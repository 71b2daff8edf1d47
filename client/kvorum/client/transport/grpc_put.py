"""Stores one batch of blocks at one node through the gRPC `Put` stream."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio

from kvorum.client.errors import grpc_write_error
from kvorum.client.transport.rpc import CALL_S_MIN, RpcClient, raise_if_cancelled
from kvorum.core.errors import DeadlineError, InternalError, KvorumError, UnavailableError
from kvorum.placement import Member
from kvorum.v1 import bulk, cache_pb2
from kvorum.v1.bulk import PutResult
from kvorum.v1.frames import Frame
from kvorum.v1.status import from_detail, from_rpc_error
from kvorum.v1.stream_status import verdict

_ANSWER_STALLS: Final = 2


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
        if len(response.results) != len(opening.head.open.items):
            raise InternalError(
                f"put response from {member.name}: expected {len(opening.head.open.items)} "
                f"results, got {len(response.results)}",
                field="results",
            )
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
    return [_result(result) for result in response.results]


def _result(result: cache_pb2.PutResult) -> PutResult:
    error = None
    if result.outcome == bulk.REFUSED or result.HasField("error"):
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
    frames = itertools.chain((opening,), payload)
    call = rpc.link(member).put()(
        timeout=max(state.deadline - time.monotonic(), CALL_S_MIN), metadata=rpc.metadata
    )
    try:
        with verdict(call):
            try:
                await _write_all(call, frames, state.stall_s)
            finally:  # once the last message is sent, the node may commit even if the call fails
                state.may_take_effect = state.strong and next(frames, None) is None
            left_s = max(state.deadline - time.monotonic(), CALL_S_MIN)
            wait_s = left_s if state.strong else state.stall_s * _ANSWER_STALLS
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
