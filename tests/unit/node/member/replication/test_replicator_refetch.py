"""Refetcher: which peers are queried for lost blocks, when a block counts as back, and limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc.aio
import pytest

from kvorum.core.keys import slot_of
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.engine.events.base import Condition, Refetch, WriteItem
from kvorum.node.engine.events.blocks import BeginWriteBatch
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication import replicator as module
from kvorum.node.member.replication.replicator import Refetcher
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import replication_pb2
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.steps import WriteGrant, write_answers
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE, FakeNode, fake_node

FILE = ClusterFile.local(3, 1, [7000, 7001, 7002], bytes(32), "p" * 16, "a" * 16)
Answer = Callable[[list[bytes]], list[bytes]]


def lost(number: int) -> Refetch:
    return Refetch(SPACE, bytes([number + 10]) * 64, 0, 3, 10)


def deliver(made: FakeNode, key: bytes) -> None:
    """Store a block as if replication had delivered it."""
    item = WriteItem(key, ROOT, 0, slot_of(key), 0, 1, (10,), (1,))
    event = BeginWriteBatch(SPACE, OPAQUE.digest(), "w", Condition.IF_ABSENT, (item,))
    (grant,) = write_answers(event, made.driver.apply(event))
    assert isinstance(grant, WriteGrant)
    made.driver.apply(grant.commit())


@asynccontextmanager
async def refetching(made: FakeNode, *answers: Answer) -> AsyncIterator[Refetcher]:
    """Run a `Refetcher` whose peers respond with `answers`, in order."""
    own, *peers = FILE.map.members
    channels = PeerChannels(NodeConfig(name=own.name), FILE.peer_token)
    clock = made.driver.clock
    membership = Membership(FILE.map, own.name, clock, 3_000)
    lifecycle = Lifecycle(NodeIdentity(own, 1, FILE.digest()), clock)
    one = Refetcher(peers, channels, made.async_driver, lifecycle, membership)
    for peer, answer in zip(peers, answers, strict=True):
        membership.record_response(peer.name, 1, draining=False)

        async def resend(
            request: replication_pb2.ResendRequest, *, answer: Answer = answer, **_: object
        ) -> replication_pb2.ResendResponse:
            held = answer([block.key for block in request.blocks])
            return replication_pb2.ResendResponse(held=held)

        channels.peer(peer).replication = SimpleNamespace(Resend=resend)
    running = asyncio.create_task(one.run())
    try:
        yield one
    finally:
        running.cancel()
        await asyncio.wait((running,))
        await channels.close()


async def settled(one: Refetcher, count: int) -> tuple[int, int]:
    await eventually_async(lambda: one.refetched + one.unavailable >= count)
    return one.refetched, one.unavailable


async def test_blocks_that_one_peer_lacks_are_requested_from_the_next() -> None:
    made, requested = fake_node(), []

    def first(keys: list[bytes]) -> list[bytes]:
        deliver(made, keys[0])
        return keys[:1]

    def second(keys: list[bytes]) -> list[bytes]:
        requested.extend(keys)
        deliver(made, keys[0])
        return keys[:1]

    async with refetching(made, first, second) as one:
        for number in (1, 2, 3, 1):
            one.offer(lost(number))
        assert await settled(one, 3) == (2, 1)
    assert requested == [lost(2).key, lost(3).key]


async def test_block_that_does_not_arrive_in_time_is_requested_from_the_next_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "ARRIVAL_TIMEOUT_S", 0.01)
    made = fake_node()

    def second(keys: list[bytes]) -> list[bytes]:
        deliver(made, keys[0])
        return keys

    async with refetching(made, lambda keys: keys, second) as one:
        one.offer(lost(1))
        assert await settled(one, 1) == (1, 0)


async def test_unavailable_peer_is_skipped() -> None:
    def broken(_: list[bytes]) -> list[bytes]:
        raise grpc.aio.AioRpcError(
            grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
        )

    async with refetching(fake_node(), broken, lambda _: []) as one:
        one.offer(lost(1))
        assert await settled(one, 1) == (0, 1)


async def test_refetch_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUEUE_MAX", 2)
    async with refetching(fake_node(), lambda _: [], lambda _: []) as one:
        for number in range(5):
            one.offer(lost(number))
        assert one.unavailable == 3
        assert await settled(one, 5) == (0, 5)
