"""Writes to strong-tier blocks: failover, and which failures have an unknown outcome."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import pytest

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.ops.blocks import BlockId, BlockOps
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import (
    IncarnationError,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.status import DETAILS_KEY

BLOCK = BlockId(0, bytes(64), 5)
MEMBERS = tuple(Member(f"n-{zone}", zone, 0, "127.0.0.1:1") for zone in "ab")


class FakeHealthTracker:
    """A fake that blocks some nodes and rejects the incarnation of others."""

    def __init__(self, refused: frozenset[str], stale: frozenset[str]) -> None:
        self._refused = refused
        self._stale = stale

    def allows(self, name: str) -> bool:
        return name not in self._refused

    def of(self, _name: str) -> SimpleNamespace:
        return SimpleNamespace(hung=False)

    def record_response(self, name: str, _answerer: object) -> None:
        if name in self._stale:
            raise IncarnationError("an earlier life")

    def record_failure(self, *_: object) -> None: ...


class FakeNodes:
    """Fake nodes that raise their configured error or report one deleted block."""

    def __init__(
        self, errors: dict[str, BaseException], stale: frozenset[str] = frozenset()
    ) -> None:
        self.called: list[str] = []
        self._errors = errors
        self._stale = stale

    def block_ops(self, refused: frozenset[str] = frozenset()) -> BlockOps:
        health = cast("Any", FakeHealthTracker(refused, self._stale))
        pool = cast("Any", SimpleNamespace(link=lambda _: None))
        rpc = RpcClient(pool, health, (), lambda _: None)
        rpc.link = self._link  # type: ignore[method-assign]
        return BlockOps(rpc, HangDetector(rpc, 0.25, lambda _: None))

    def _link(self, member: Member) -> Any:
        async def delete(_request: object, **_: object) -> cache_pb2.DeleteResponse:
            self.called.append(member.name)
            if member.name in self._errors:
                raise self._errors[member.name]
            return cache_pb2.DeleteResponse(answerer={"node": member.name}, deleted_blocks=[1])

        return SimpleNamespace(strong_cache=SimpleNamespace(Delete=delete))


def rpc_error(code: grpc.StatusCode, details: str, *, typed: bool = False) -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((DETAILS_KEY, b"")) if typed else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=details)


async def delete(block_ops: BlockOps) -> int:
    meta = cast(
        "ClusterMetadata",
        SimpleNamespace(
            strong=True, map_digest=bytes(32), namespace="n", fingerprint_digest=bytes(64),
            replicas_of=lambda _: MEMBERS, local=False, home=None, without_home=lambda: meta,
            reads_hosts=False,
        ),
    )  # fmt: skip
    return await block_ops.delete(meta, [BLOCK], time.monotonic() + 5.0)


async def test_delete_fails_over_from_an_unreachable_node() -> None:
    unreachable = rpc_error(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")
    nodes = FakeNodes({"n-a": unreachable})
    assert await delete(nodes.block_ops()) == 1
    assert nodes.called == ["n-a", "n-b"]


async def test_delete_skips_unhealthy_nodes() -> None:
    nodes = FakeNodes({})
    assert await delete(nodes.block_ops(refused=frozenset({"n-a"}))) == 1
    assert nodes.called == ["n-b"]
    with pytest.raises(UnavailableError):
        await delete(nodes.block_ops(refused=frozenset({"n-a", "n-b"})))


@pytest.mark.parametrize(
    "error",
    [
        rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed"),
        rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"),
        rpc_error(grpc.StatusCode.INTERNAL, "a defect", typed=True),
    ],
)
async def test_write_with_an_unknown_outcome_is_not_retried(error: BaseException) -> None:
    """Goal: it raises `OutcomeUnknownError` and is sent to no other node."""
    nodes = FakeNodes({"n-a": error})
    with pytest.raises(OutcomeUnknownError) as caught:
        await delete(nodes.block_ops())
    assert nodes.called == ["n-a"]
    seen: list[BaseException] = []
    at: BaseException | None = caught.value
    while at is not None:
        assert at not in seen, "an error that is its own cause"
        seen.append(at)
        at = at.__cause__
    assert seen[-1] is error


async def test_response_from_an_old_incarnation_is_an_unknown_outcome() -> None:
    nodes = FakeNodes({}, stale=frozenset({"n-a"}))
    with pytest.raises(OutcomeUnknownError) as caught:
        await delete(nodes.block_ops())
    assert isinstance(caught.value.__cause__, IncarnationError)


async def test_rejection_by_all_nodes_is_definite_and_keeps_its_cause() -> None:
    full = rpc_error(grpc.StatusCode.RESOURCE_EXHAUSTED, "full", typed=True)
    nodes = FakeNodes({name.name: full for name in MEMBERS})
    with pytest.raises(KvorumError) as caught:
        await delete(nodes.block_ops())
    assert not isinstance(caught.value, OutcomeUnknownError)
    assert caught.value.__cause__ is full
    assert nodes.called == ["n-a", "n-b"]
