"""The pruner between the real engines of one shard, in virtual time."""

import asyncio
from types import SimpleNamespace

from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events import blocks
from kvorum.node.engine.events.base import SegmentEvicted
from kvorum.node.member.cluster.membership import MemberState
from kvorum.node.member.cluster.prefix_pruner import PrefixPruner, handle_prune
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.unit.client import virtual
from tests.unit.node.engine.eviction.test_segment_links import PROMPT, SPACE, Node, keys_of
from tests.unit.node.fake_peer import fake_peer

MEMBERS = tuple(Member(zone, zone, 0, f"{zone}:1") for zone in "abc")
EVICTED = SegmentEvicted(SPACE, keys_of(PROMPT, [1])[-1], keys_of(PROMPT, [2])[:1])
TAIL, EMPTY = "....####....", "............"


class Peer(Node):
    """An engine with the methods of its driver and of its gRPC stub."""

    is_reachable = True
    clock = SimpleNamespace(now_ms=lambda: 0)

    def namespace(self, name):
        return self.engine.namespace(name)

    async def apply(self, event):
        self.now_ms += 100
        return self.send(event)

    async def apply_all(self, many):
        return [self.send(event) for event in many]

    async def Prune(self, request, **_):  # noqa: N802  # gRPC's name
        if not self.is_reachable:
            raise UnavailableError("connection refused")
        return await handle_prune(self, request)


def after_eviction(scenario):
    """Node a has evicted segment 1, and node c holds segment 2."""

    async def main():
        a, b, c = peers = [Peer(8) for _ in MEMBERS]
        pruner = PrefixPruner(
            SimpleNamespace(map=ClusterMap("c", 1, MEMBERS, SlotMap.even(1))),
            a,
            SimpleNamespace(peer=lambda member: fake_peer(peers[MEMBERS.index(member)])),
            SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0], map_digest=b"")),
            SimpleNamespace(state=lambda _: MemberState.UP),
        )
        c.store(segments=[2])
        pruner.offer(EVICTED)
        task = asyncio.create_task(pruner.run())
        await scenario(b, c)
        assert task.cancel()

    virtual.run(main())


def test_another_copy_keeps_the_tail_and_inherits_the_successors():
    async def scenario(b, c):
        b.store(segments=[1])
        await asyncio.sleep(60)
        assert c.held() == TAIL
        b.send(blocks.Prune(SPACE, (EVICTED.key,), 0))
        assert b.evicted == [EVICTED]

    after_eviction(scenario)


def test_the_tail_stays_until_every_replica_has_been_checked():
    async def scenario(b, c):
        b.is_reachable = False
        await asyncio.sleep(1)
        assert c.held() == TAIL
        b.is_reachable = True
        await asyncio.sleep(60)
        assert c.held() == EMPTY

    after_eviction(scenario)


def test_a_replica_that_arrives_late_is_pruned_too():
    async def scenario(b, c):
        await asyncio.sleep(1)
        assert c.held() == EMPTY
        b.store(segments=[2])
        await asyncio.sleep(60)
        assert b.held() == EMPTY

    after_eviction(scenario)
