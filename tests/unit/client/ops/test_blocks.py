"""Calls that change blocks of the strong tier: what a failure says, whoever is asked."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import pytest

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.cluster.metadata import ClusterMetadata
from kvorum.client.ops.blocks import BlockId, BlockOps
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import (
    IncarnationError,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.placement import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.status import DETAILS_KEY

BLOCK = BlockId(0, bytes(64), 5)
MEMBERS = tuple(Member(f"n-{zone}", zone, 0, "127.0.0.1:1") for zone in "ab")


class HealthTracker:
    """Lets nodes be asked or not, and says what an answer comes to."""

    def __init__(self, refused: frozenset[str], strange: frozenset[str]) -> None:
        self._refused = refused
        self._strange = strange

    def allows(self, name: str) -> bool:
        return name not in self._refused

    def of(self, _name: str) -> SimpleNamespace:
        return SimpleNamespace(hung=False)

    def record_response(self, name: str, _answerer: object) -> None:
        if name in self._strange:
            raise IncarnationError("an earlier life")

    def record_failure(self, *_: object) -> None: ...


class Nodes:
    """Answers calls: with an error where there is one, or with one block deleted."""

    def __init__(
        self, errors: dict[str, BaseException], strange: frozenset[str] = frozenset()
    ) -> None:
        self.asked: list[str] = []
        self._errors = errors
        self._strange = strange

    def keeping(self, refused: frozenset[str] = frozenset()) -> BlockOps:
        health = cast("Any", HealthTracker(refused, self._strange))
        pool = cast("Any", SimpleNamespace(link=lambda _: None))
        rpc = RpcClient(pool, health, (), lambda _: None)
        rpc.link = self._link  # type: ignore[method-assign]
        return BlockOps(rpc, HangDetector(rpc, 0.25, lambda _: None))

    def _link(self, member: Member) -> Any:
        async def delete(_request: object, **_: object) -> cache_pb2.DeleteResponse:
            self.asked.append(member.name)
            if member.name in self._errors:
                raise self._errors[member.name]
            return cache_pb2.DeleteResponse(answerer={"node": member.name}, deleted_blocks=[1])

        return SimpleNamespace(cache=SimpleNamespace(Delete=delete))


def rpc_error(code: grpc.StatusCode, details: str, *, typed: bool = False) -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((DETAILS_KEY, b"")) if typed else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=details)


async def delete(keeping: BlockOps) -> int:
    meta = cast(
        "ClusterMetadata",
        SimpleNamespace(
            strong=True, map_digest=bytes(32), namespace="n", fingerprint_digest=bytes(64),
            replicas_of=lambda _: MEMBERS, local=False,
        ),
    )  # fmt: skip
    return await keeping.delete(meta, [BLOCK], time.monotonic() + 5.0)


async def test_a_node_that_was_not_reached_is_no_harm_and_the_next_one_is_asked() -> None:
    away = rpc_error(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")
    nodes = Nodes({"n-a": away})
    assert await delete(nodes.keeping()) == 1
    assert nodes.asked == ["n-a", "n-b"]


async def test_a_node_that_does_not_answer_is_not_asked() -> None:
    nodes = Nodes({})
    assert await delete(nodes.keeping(refused=frozenset({"n-a"}))) == 1
    assert nodes.asked == ["n-b"]
    with pytest.raises(UnavailableError):
        await delete(nodes.keeping(refused=frozenset({"n-a", "n-b"})))


@pytest.mark.parametrize(
    "error",
    [
        rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed"),
        rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"),
        rpc_error(grpc.StatusCode.INTERNAL, "a defect", typed=True),
    ],
)
async def test_a_write_that_got_no_definite_answer_is_not_repeated(error: BaseException) -> None:
    """Goal: it ends, as one whose outcome is unknown, and no other node is asked."""
    nodes = Nodes({"n-a": error})
    with pytest.raises(OutcomeUnknownError) as caught:
        await delete(nodes.keeping())
    assert nodes.asked == ["n-a"]
    seen: list[BaseException] = []
    at: BaseException | None = caught.value
    while at is not None:
        assert at not in seen, "an error that is its own cause"
        seen.append(at)
        at = at.__cause__
    assert seen[-1] is error


async def test_an_answer_from_an_earlier_life_leaves_the_outcome_open() -> None:
    nodes = Nodes({}, strange=frozenset({"n-a"}))
    with pytest.raises(OutcomeUnknownError) as caught:
        await delete(nodes.keeping())
    assert isinstance(caught.value.__cause__, IncarnationError)


async def test_a_refusal_says_what_the_node_said() -> None:
    full = rpc_error(grpc.StatusCode.RESOURCE_EXHAUSTED, "full", typed=True)
    nodes = Nodes({name.name: full for name in MEMBERS})
    with pytest.raises(KvorumError) as caught:
        await delete(nodes.keeping())
    assert not isinstance(caught.value, OutcomeUnknownError)
    assert caught.value.__cause__ is full
    assert nodes.asked == ["n-a", "n-b"]
