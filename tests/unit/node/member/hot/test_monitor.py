"""`HotSlotMonitor` on one engine, with a fake planner."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.hot import monitor
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.mirrors import ReadLoad, SlotLoad
from kvorum.v1 import replication_pb2
from kvorum.v1.mirrors import mirror_messages
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import fake_node
from tests.unit.node.fake_peer import fake_peer

FILE = ClusterFile.local(3, 2, range(7000, 7006), bytes(32), "p" * 16, "a" * 16)
FIRST, SECOND = (FILE.map.slots.owners.index(shard) for shard in (0, 1))
PLAN = {("a", FIRST): (0, 1), ("b", SECOND): (1, 0)}


class Node:
    """A monitor, which is its own fake mirror and its own stub of the planner."""

    def __init__(self, name, hot):
        self.fake_node, self.hot, self.assigned, self.plan = fake_node(), hot, set(), PLAN
        member, clock = FILE.map.member(name), self.fake_node.driver.clock
        self.membership = Membership(FILE.map, name, clock, 3_000, hot)
        self.monitor = monitor.HotSlotMonitor(
            self.membership,
            ServedSlots(member.shard, FILE.map, None),
            self.fake_node.async_driver,
            SimpleNamespace(peer=lambda _: fake_peer(self)),
            Lifecycle(NodeIdentity(member, 1, FILE.digest()), clock),
            self,
        )

    def record_heartbeat(self, name):
        self.membership.record_response(name, 1, draining=False)

    async def run(self):
        pass

    async def assign(self, slots):
        self.assigned = set(slots)

    async def ReportReads(self, *_, **__):  # noqa: N802  # gRPC's name
        if self.plan is None:
            raise UnavailableError("cut off")
        return replication_pb2.ReportReadsResponse(mirrors=mirror_messages(self.plan))


@pytest.fixture
async def start(monkeypatch):
    monkeypatch.setattr(monitor, "MEASURE_S", 0.001)
    tasks = []

    def started(name):
        node = Node(name, HotSlots())
        tasks.append(asyncio.create_task(node.monitor.run()))
        return node

    yield started
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_reported_slots_are_hot_until_their_reporter_is_down(start):
    node = start("kvorum-a-0")
    node.record_heartbeat("kvorum-b-0")
    node.hot.record_report("kvorum-b-0", (FIRST, SECOND))
    await eventually_async(lambda: node.hot.served == (FIRST,))
    assert node.fake_node.driver.engine._state.hot_misses.slots == {FIRST}
    node.fake_node.time.pass_ms(3_001)
    await eventually_async(lambda: node.hot.served == ())
    assert node.hot.slots == node.fake_node.driver.engine._state.hot_misses.slots == set()


async def test_a_plan_is_applied_until_the_planner_has_failed_for_long(start, monkeypatch):
    node = start("kvorum-a-1")
    node.record_heartbeat("kvorum-a-0")
    await eventually_async(lambda: node.assigned == {FIRST})
    assert node.hot.slots == set(node.hot.published.hot_slots) == {FIRST, SECOND}
    node.plan = None
    monkeypatch.setattr(monitor, "_FRESH_S", 0.0)
    await eventually_async(lambda: not node.assigned and not node.hot.published.mirrors)


async def test_the_next_member_plans_if_the_first_is_not_up(start):
    node = start("kvorum-a-1")
    load = ReadLoad(1_000, (SlotLoad(FIRST, 1_000, 4),))
    node.hot.loads["kvorum-a-0"] = float("inf"), load
    node.membership.record_response("kvorum-a-0", 1, draining=True)
    await eventually_async(lambda: node.hot.mirrors)


async def test_a_disabled_monitor_returns():
    async with asyncio.timeout(10):
        await Node("kvorum-a-0", HotSlots(enabled=False)).monitor.run()
