"""A move keeps every pin: the check of a plan, and the confirmation by the target.

Method: real engines for the members of two shards, whose calls and streams are direct.
"""

# ruff: noqa: N802  # gRPC names the methods of its services

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.limits import SLOTS
from kvorum.node.engine.events.base import NamespaceId, Policy, ReplicaBlock
from kvorum.node.engine.events.blocks import BeginReplica, CommitReplica, Pin, ReplicaGrant, Stat
from kvorum.node.engine.events.cluster import MergePins, PinMark
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.cluster.membership import MemberState
from kvorum.node.member.migration.executor import BackfillRequest, MigrationStreams, ShardCopier
from kvorum.node.member.migration.pins import LeftPins, PinRoomCheck, find_pins, pin_usage
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import replication_pb2
from tests.unit.client import virtual
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, slot
from tests.unit.node.engine.steps import define, put, restore_one
from tests.unit.node.fake_node import fake_node
from tests.unit.node.fake_peer import fake_peer

SPACE, DIGEST = NamespaceId("t", "chat"), fingerprint().digest()
MOVING = "abcd"
"""One block each. Shard 1 owns all slots but that of block "z"."""
OWNERS = SlotMap(tuple(int(at != slot("z")) for at in range(SLOTS)))
REMOVAL = [Move(at, 1, 0) for at in range(SLOTS) if OWNERS.owners[at]]


def replica(key, slot, clock, now_ms):
    return ReplicaBlock(
        SPACE, DIGEST, key, item("a").parent, 0, slot, group=1, clock=clock, stored_ms=now_ms,
        overwrite=False, frame_sizes=((PAGE,),), frame_crc32c=((1,),), codecs=(0,),
    )  # fmt: skip


class Node:
    """A member's engine, its services, and the stream to it."""

    def __init__(self, pages_max, policy):
        self.fake = fake_node(spaces=False, pinned_bytes_max=pages_max * PAGE)
        self.driver, self.tenant_quotas = self.fake.async_driver, {}
        self.queue, self.rejects = ReplicationQueue(1, 1), 0
        self.peer, self.before_offer = None, lambda: None
        define(self.fake.driver.engine, "chat", policy)

    def pin(self, words, *, on_drive=False):
        engine, now_ms = self.fake.driver.engine, self.driver.clock.now_ms()
        for word in words:
            if on_drive:
                assert restore_one(engine, replica(key_of(word), slot(word), 1, now_ms), 1, now_ms)
            else:
                put(engine, "chat", word, now_ms=now_ms)
            assert self.fake.driver.apply(Pin(SPACE, DIGEST, (key_of(word),), True)) == (None,)

    def pinned(self, words):
        infos = self.fake.driver.apply(Stat(SPACE, DIGEST, tuple(map(key_of, words))))
        return "".join(word for word, info in zip(words, infos, strict=True) if info.pinned)

    def offer(self, block):
        self.before_offer()
        if self.rejects:
            self.rejects -= 1
            return
        copy = replica(block.key, block.slot, block.clock, self.driver.clock.now_ms())
        if isinstance(grant := self.fake.driver.apply(BeginReplica(copy)), ReplicaGrant):
            self.fake.driver.apply(CommitReplica(grant.id))

    async def GetPinUsage(self, _request, **_):
        return await pin_usage(self.driver, self.tenant_quotas)

    async def FindPins(self, request, **_):
        return await find_pins(self.driver, request)

    async def MergePins(self, request, **_):
        marks = tuple(
            PinMark(x.key, x.slot, x.clock, x.pinned, x.size_bytes) for x in request.marks
        )
        found = await self.driver.apply(MergePins(SPACE, request.created, marks))
        return replication_pb2.MergePinsResponse(**found._asdict())


class Cluster:
    """Acts as member a1, which has pinned `MOVING`. Member a0 has pinned "z"."""

    def __init__(self, pages_max, zones="a", replicas=1, quota_pages=0):
        members = tuple(Member(f"{z}{n}", z, n, f"{z}{n}:1") for z in zones for n in (0, 1))
        policy = Policy(replicas, quota_bytes=quota_pages * PAGE)
        self.map, self.down = ClusterMap("c", 1, members, OWNERS), set()
        self.nodes = {one.name: Node(100 if one.shard else pages_max, policy) for one in members}
        self.source, self.target = self.nodes["a1"], self.nodes["a0"]
        self.source.pin(MOVING)
        self.target.pin("z")
        self.context = SimpleNamespace(
            config=SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 30),
            standing=SimpleNamespace(map=self.map),
            driver=self.source.driver,
            channels=SimpleNamespace(peer=lambda member: fake_peer(self.nodes[member.name])),
            lifecycle=SimpleNamespace(identity=SimpleNamespace(member=members[1], map_digest=b"")),
            membership=SimpleNamespace(
                state=lambda name: MemberState.DOWN if name in self.down else MemberState.UP
            ),
        )

    async def check(self, moves=REMOVAL):
        await PinRoomCheck(self.context).check(self.map, moves, 10.0)

    async def send_pins(self):
        streams = MigrationStreams(self.context)
        streams.stream_to = lambda member: self.nodes[member.name]
        throttle = Mock(reserve=AsyncMock(return_value=0.0), achieved_bytes_per_s=0.0)
        request = BackfillRequest(range(SLOTS), 0, 1 << 40, lambda: None)
        return await ShardCopier(self.context, streams, throttle).send_pins(request)


async def test_a_plan_is_refused_with_the_sizes_unless_all_pins_fit():
    await Cluster(5).check()
    sizes = rf"a0 would hold {5 * PAGE} bytes \({PAGE} bytes of its own and {4 * PAGE} bytes"
    with pytest.raises(
        InvalidArgumentError, match=rf"{sizes} .* its room for pins is {4 * PAGE} bytes"
    ):
        await Cluster(4).check()


async def test_a_plan_is_refused_if_the_pins_exceed_a_quota():
    with pytest.raises(InvalidArgumentError, match="quota of namespace t/chat"):
        await Cluster(5, quota_pages=4).check()
    cluster = Cluster(5)
    cluster.source.tenant_quotas = cluster.target.tenant_quotas = {"t": 4 * PAGE}
    with pytest.raises(InvalidArgumentError, match="quota of tenant t"):
        await cluster.check()


@pytest.mark.parametrize("is_known_down", [False, True])
async def test_a_silent_member_stops_only_a_removal_that_could_lose_the_last_copy(is_known_down):
    def without_b1(replicas):
        cluster = Cluster(5, "abc", replicas)
        cluster.down = {"b1"} if is_known_down else set()
        cluster.nodes["b1"].GetPinUsage = AsyncMock(side_effect=UnavailableError("silent"))
        return cluster

    await without_b1(2).check()
    await without_b1(1).check(REMOVAL[1:])
    with pytest.raises(UnavailableError, match="shard 1 are unknown: no response from b1"):
        await without_b1(1).check()


@virtual.timed
async def test_pins_that_fit_reach_a_target_that_rejects_the_first_copies():
    cluster = Cluster(5)
    cluster.target.rejects = 2 * len(MOVING)
    assert not (await cluster.send_pins()).pins
    assert cluster.target.pinned(MOVING) == MOVING


@virtual.timed
async def test_pins_that_are_only_on_a_drive_are_counted_and_sent():
    small, large = Cluster(5), Cluster(6)
    for cluster in (small, large):
        cluster.source.pin("e", on_drive=True)
    with pytest.raises(InvalidArgumentError, match=f"{5 * PAGE} bytes that move"):
        await small.check()
    await large.check()
    assert not (await large.send_pins()).pins
    assert large.target.pinned("e") == "e"


@virtual.timed
async def test_pins_that_do_not_fit_are_reported():
    cluster = Cluster(3)
    left = await cluster.send_pins()
    refused = set(MOVING) - set(cluster.target.pinned(MOVING))
    assert left == LeftPins(2, frozenset(map(slot, refused)), 2 * PAGE, room_bytes=0)


@virtual.timed
async def test_pins_that_are_made_meanwhile_do_not_count_as_refused():
    cluster, later = Cluster(100), iter("efghijklmnop")
    cluster.target.before_offer = lambda: cluster.source.pin(next(later))
    assert not (await cluster.send_pins()).pins


@virtual.timed
async def test_a_pin_that_has_ended_at_the_target_does_not_count_as_refused():
    cluster = Cluster(1)
    cluster.target.fake.time.pass_ms(1_000)
    keys, slots = tuple(map(key_of, MOVING)), tuple(map(slot, MOVING))
    cluster.target.fake.driver.apply(Pin(SPACE, DIGEST, keys, False, slots))
    assert not (await cluster.send_pins()).pins
    assert cluster.source.pinned(MOVING) == ""
