"""The throttles hold their rates, share the node's, and fail when a peer accepts nothing."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.adaptive_rate import IDLE_BYTES_PER_S
from kvorum.core.status.histogram import Histogram
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events.base import NamespaceId, Replicate
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.replication import throttle
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle, NodeThrottle
from kvorum.placement.topology import Member
from kvorum.v1 import shard_pb2
from tests.unit.client import virtual
from tests.unit.node.fake_peer import fake_peer

MIB = 1 << 20
CONFIG = NodeConfig(name="a")


def block(number: int) -> Replicate:
    key = number.to_bytes(64, "big")
    return Replicate(NamespaceId("t", "n"), key, 0, 2, 1, 10, overwrite=False)


def test_offer_to_an_unresponsive_peer_times_out() -> None:
    """Otherwise the backfill to that peer would block the backfills to all others."""
    queue = ReplicationQueue(8, 1 << 20)
    stream = SimpleNamespace(
        queue=queue,
        peer=SimpleNamespace(name="gone"),
        offer=lambda effect: queue.push(effect, 0),
        flush=lambda: None,
    )
    config = SimpleNamespace(pipe_entries_max=8, pipe_bytes_max=1 << 20)

    async def offer_all() -> None:
        made = BackfillThrottle(cast("Any", config), 1 << 30)
        for number in range(4):
            await made.offer(cast("ReplicationStream", stream), block(number))

    with pytest.raises(UnavailableError, match="gone"):
        virtual.run(offer_all())
    assert len(queue) == 2


async def test_throttle_compensates_for_oversleeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: time is the sum of all sleeps, and each sleep is 10 ms longer than requested."""
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds + 0.01)

    loop = SimpleNamespace(time=lambda: sum(slept))
    late = SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop)
    monkeypatch.setattr(throttle, "asyncio", late)
    config: Any = SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 20)
    link: Any = SimpleNamespace(queue=ReplicationQueue(100, 1 << 20), offer=lambda _: None)
    made = BackfillThrottle(config, 1_000)
    for _ in range(250):
        await made.offer(link, Replicate(NamespaceId("t", "n"), b"k", 0, 2, 0, 4, overwrite=False))
    assert sum(slept) == pytest.approx(1.0, abs=0.03)


def node_throttle(pace, *, draining=False):
    """Return the throttle of an idle node whose peers respond with `pace(request)`."""

    async def get_pace(request, **_):
        return pace(request)

    stub = SimpleNamespace(GetPace=get_pace)
    identity = SimpleNamespace(member=Member("a", "a", 0, "a:1"), map_digest=bytes(32))
    channels = SimpleNamespace(peer=lambda _: fake_peer(stub))
    return NodeThrottle(CONFIG, channels, SimpleNamespace(identity=identity, draining=draining))


def rate_of(node, *limits):
    """Return the rate, in virtual time, of one transfer to its own peer for each limit."""
    large = block(0)._replace(size_bytes=16 * MIB)

    async def send(number, limit):
        peer = Member(f"peer{number}", "b", 0, "b:1")
        link = SimpleNamespace(queue=ReplicationQueue(100, MIB), offer=lambda _: None, peer=peer)
        made = BackfillThrottle(CONFIG, limit, node)
        for _ in range(256):
            await made.offer(link, large)

    async def send_all():
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        await asyncio.gather(*(send(*one) for one in enumerate(limits)))
        return len(limits) * 256 * large.size_bytes / (loop.time() - begun_s)

    return virtual.run(send_all())


def test_transfers_share_the_rate_of_the_node():
    node = node_throttle(lambda _: shard_pb2.GetPaceResponse(bytes_per_s=1 << 40))
    rate = rate_of(node, CONFIG.repair_max, CONFIG.repair_max, CONFIG.repair_max)
    assert rate == pytest.approx(IDLE_BYTES_PER_S, rel=0.02)


@pytest.mark.parametrize(
    ("limit", "pace", "rate"),
    [
        (MIB, {"bytes_per_s": 100 * MIB}, MIB),
        (1 << 40, {"bytes_per_s": 100 * MIB}, 100 * MIB),
    ],
    ids=["explicit limit", "busy target"],
)
def test_the_lowest_of_the_rates_applies(limit, pace, rate):
    node = node_throttle(lambda _: shard_pb2.GetPaceResponse(**pace))
    assert rate_of(node, limit) == pytest.approx(rate, rel=0.02)


def test_only_an_explicit_limit_slows_a_draining_node():
    slow = shard_pb2.GetPaceResponse(bytes_per_s=MIB)
    node = node_throttle(lambda _: slow, draining=True)
    assert rate_of(node, 64 * MIB) == pytest.approx(64 * MIB, rel=0.02)


async def test_a_receiver_divides_its_rate_among_the_senders():
    node = node_throttle(None)
    paces = [node.pace(shard_pb2.GetPaceRequest(sender=name)) for name in "bbc"]
    assert [IDLE_BYTES_PER_S // one.bytes_per_s for one in paces] == [1, 1, 2]


def test_a_receiver_slows_its_senders_to_the_rate_of_its_disk():
    """Method: a model of a 64 GiB arena whose disk writes 2 GiB/s, behind a link of 10 GiB/s."""
    node, delays, arena, backlogs = node_throttle(None), Histogram(), 64 << 30, [0]

    async def client_load():
        delays.observe(0.001)
        return 0, backlogs[-1] > arena / 2

    async def receive():
        adapting, size = asyncio.create_task(node.run(delays, client_load)), 0
        for _ in range(3_000):
            size = min(node.accept("b", size), 10 << 30) // 10
            backlogs.append(max(backlogs[-1] + size - (2 << 30) // 10, 0))
            await asyncio.sleep(0.1)
        adapting.cancel()

    virtual.run(receive())
    assert max(backlogs) < arena, "unwritten blocks were evicted"
    assert min(backlogs[100:]) > 0, "the disk was idle"


@virtual.timed
async def test_a_node_is_active_only_after_requests_or_transfers():
    node, delays, requests = node_throttle(None), Histogram(), 0

    async def client_load():
        delays.observe(0.001)
        return requests, False

    adapting = asyncio.create_task(node.run(delays, client_load))
    await asyncio.sleep(5)
    assert not node.is_active
    requests += 1
    await asyncio.sleep(1.5)
    assert node.is_active
    await asyncio.sleep(10)
    assert not node.is_active
    node.accept("b")
    assert node.is_active
    adapting.cancel()
