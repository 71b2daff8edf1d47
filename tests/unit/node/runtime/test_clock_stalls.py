"""What a node concludes about others, and answers for, after it has stalled. On virtual time."""

import asyncio
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.node.control.holders.peers import HostPeers
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.ipc.mirror_messages import LEASE_S
from kvorum.node.member.cluster.hosts import DOWN_AFTER_S, FORGET_AFTER_S, HostRegistry
from kvorum.node.member.cluster.membership import AbsenceTracker, Membership, MemberState
from kvorum.node.member.groups.edge_registry import EdgeRegistry
from kvorum.node.member.replication.refill import PEER_WAIT_S, STALL_S, Refill
from kvorum.node.member.replication.stall_barrier import StallBarrier
from kvorum.node.member.resp.eligibility import Eligibility
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.edges import EDGES_POLICY, Edge, encode_edges
from kvorum.v1.node_health_pb2 import ListChangesResponse, RefillResponse
from tests.unit.client.virtual import stall, timed
from tests.unit.node.member.cluster.test_hosts import report

MAP = ClusterFile.local(3, 1, [7000, 7001, 7002], bytes(32), "p" * 16, "a" * 16).map
OWN, *PEERS = MAP.replicas(0, 3)
B, C = (peer.name for peer in PEERS)
SHARED_WITH_B, NOT_HELD, SHARED_WITH_C = range(3)  # slots


class FakeShard:
    """The first member of three. Its tasks end with the test's event loop.

    Attributes:
        errors: of calls and heartbeats, by peer.
        delivered_ms: what peers with a backlog report.
        refilled_by: the peers that have sent all copies.
    """

    def __init__(self):
        self.errors, self.delivered_ms, self.refilled_by = {}, {}, {B, C}
        self.clock = Clock(lambda: round(time.monotonic() * 1e9))
        self.driver = SimpleNamespace(clock=self.clock, stalled_ms=0)
        self.lifecycle = Lifecycle(NodeIdentity(OWN, 1, bytes(32)), self.clock)
        self.map_store = SimpleNamespace(map=MAP)
        self.membership = Membership(MAP, OWN.name, self.clock, 3_000)
        self.absences = AbsenceTracker(PEERS, self.membership, 30)
        config = SimpleNamespace(cold_dir="", heartbeat_s=1)
        self.refill = Refill(
            config, self.map_store, self.driver, self, self.lifecycle, self.membership
        )
        self.lifecycle.restoring = False
        self.barrier = StallBarrier(PEERS, self.driver, self.membership, self._delivery_status)
        self.rules = Eligibility(self, self.membership, self.absences, self.refill, self.barrier)

    async def start(self, *workers):
        workers = (self.clock, self, self.refill, self.barrier, *workers)
        self._tasks = [asyncio.create_task(worker.run()) for worker in workers]
        await asyncio.sleep(1.5)
        return self

    async def run(self):
        while True:
            for name in {B, C} - self.errors.keys():
                self.membership.record_response(name, 1, draining=False)
            self.absences.refresh()
            await asyncio.sleep(1)

    def peer(self, member):
        async def call(*_):
            return RefillResponse(done=member.name in self.refilled_by)

        return mock.Mock(call=call)

    async def _delivery_status(self, member, _timeout_s):
        if member.name in self.errors:
            raise self.errors[member.name]("injected")
        now_ms = self.clock.now_ms()
        return ListChangesResponse(
            now_ms=now_ms, delivered_ms=self.delivered_ms.get(member.name, now_ms)
        )

    def answers(self, slot, *, last_resort=True):
        refusal = self.rules.refusal([slot], 2, last_resort=last_resort)
        return not refusal and self.rules.is_current([slot], 2)


@timed
async def test_a_stall_marks_no_member_as_down_or_absent():
    shard = await FakeShard().start()
    shard.errors[B] = DeadlineError
    stall(3_600)
    for pause_s in (0.5, 3):  # before and after the overdue tick
        assert shard.membership.state(B) is MemberState.UP
        assert not shard.absences.refresh()
        await asyncio.sleep(pause_s)
    assert shard.membership.state(B) is MemberState.DOWN


@timed
async def test_a_node_whose_every_tick_is_late_detects_a_dead_member():
    shard = await FakeShard().start()
    shard.errors[B] = UnavailableError
    for _ in range(10):
        stall(5)
        assert shard.membership.state(C) is MemberState.UP
        await asyncio.sleep(0.001)
    assert shard.membership.state(B) is MemberState.DOWN


@timed
async def test_a_stall_keeps_the_hosts_but_makes_the_directory_partial():
    shard = FakeShard()
    registry = HostRegistry(1 << 16, shard.clock)
    await shard.start(registry)
    for _ in range(2):
        for _ in range(round(DOWN_AFTER_S) + 3):
            registry.register(report("host")).is_listed = True
            await asyncio.sleep(1)
        assert not registry.is_partial
        stall(FORGET_AFTER_S + 1)
        assert registry.is_partial
        await asyncio.sleep(1)
        assert registry.is_partial
        assert registry.hosts["host"].is_up
    await asyncio.sleep(DOWN_AFTER_S)
    assert not registry.hosts["host"].is_up


@timed
async def test_a_silent_edge_outlasts_one_stall_but_not_many():
    shard, groups = FakeShard(), mock.Mock()
    edge = Edge(name="edge", zone="a", address="127.0.0.1:1", incarnation=1)
    groups.view.policies = {EDGES_POLICY: encode_edges([edge])}
    registry = EdgeRegistry(groups, None, shard.clock)
    registry.renew = mock.AsyncMock()
    await shard.start(registry)
    removed = []
    for _ in range(50):
        stall(2 * LEASE_S)
        await asyncio.sleep(0.001)
        removed.append(registry.renew.called)
    assert (removed[0], removed[-1]) == (False, True)


@pytest.mark.parametrize(("stall_s", "avoided"), [(0, {"host"}), (5, set())])
@timed
async def test_a_host_avoids_a_peer_only_for_a_timeout_during_which_it_ran(stall_s, avoided):
    peers = HostPeers(FakeShard(), mock.Mock())  # as on a host node, its clock has no task
    await asyncio.sleep(5)

    def call():
        with peers.use(report("host").host):
            stall(stall_s)
            raise DeadlineError("injected")

    with mock.patch("kvorum.node.control.holders.peers.Filler"), pytest.raises(DeadlineError):
        call()
    assert peers.unreachable() == avoided


@timed
async def test_a_sleep_between_measurements_is_no_stall():
    clock = FakeShard().clock
    for measured in (1, 2):
        with clock.measuring_stalls():
            await asyncio.sleep(1)
            stall(5)
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        stall(60)
        assert clock.stalled_ms() == pytest.approx(measured * 5_000, abs=measured * 400)


@timed
async def test_a_member_without_a_copy_answers_only_when_all_holders_are_lost():
    shard = await FakeShard().start()
    shard.errors[B] = DeadlineError
    await asyncio.sleep(PEER_WAIT_S + 1)
    assert not shard.answers(NOT_HELD)
    shard.errors[C] = DeadlineError
    await asyncio.sleep(5)
    assert not shard.answers(NOT_HELD)
    await asyncio.sleep(PEER_WAIT_S)
    assert shard.answers(NOT_HELD)


@timed
async def test_the_substitute_of_an_absent_member_is_a_holder():
    shard = await FakeShard().start()
    shard.errors[B] = UnavailableError
    await asyncio.sleep(32)
    assert shard.answers(NOT_HELD)


@timed
async def test_a_restarted_member_leaves_keys_to_the_holder_that_has_not_refilled_it():
    shard = FakeShard()
    shard.refilled_by.remove(B)
    await shard.start()
    stall(2 * STALL_S)
    await asyncio.sleep(2)
    assert not shard.answers(SHARED_WITH_B)
    assert shard.answers(SHARED_WITH_C)
    shard.errors[B] = DeadlineError
    await asyncio.sleep(2 * STALL_S)
    assert shard.answers(SHARED_WITH_B, last_resort=False)
    del shard.errors[B]
    await asyncio.sleep(3)
    assert not shard.answers(SHARED_WITH_B, last_resort=False)
    shard.refilled_by.add(B)
    await asyncio.sleep(2)
    assert shard.answers(SHARED_WITH_B, last_resort=False)


@pytest.mark.parametrize("process", ["control", "data"])
@timed
async def test_a_resumed_holder_waits_for_the_writes_queued_until_the_stream_connects(process):
    shard = await FakeShard().start()
    if process == "control":
        stall(4)
    else:
        shard.driver.stalled_ms += 4_000
    assert not shard.answers(SHARED_WITH_B)
    shard.delivered_ms[B] = 0
    await asyncio.sleep(2)
    shard.delivered_ms[B] = shard.clock.now_ms() - 1
    with pytest.raises(UnavailableError, match="catching up"):
        await shard.rules.wait_current([SHARED_WITH_B], 2, shard.clock.running_ms())
    shard.delivered_ms[B] += 1_000  # later writes are still queued
    await shard.rules.wait_current([SHARED_WITH_B], 2, shard.clock.running_ms())


@pytest.mark.parametrize("error", [DeadlineError, UnavailableError])
@timed
async def test_a_resumed_holder_waits_longer_only_for_a_hung_holder(error):
    shard = await FakeShard().start()
    shard.errors[B] = error
    stall(4)
    await asyncio.sleep(4)
    assert shard.answers(SHARED_WITH_C)
    assert shard.answers(SHARED_WITH_B) == (error is not DeadlineError)
    await asyncio.sleep(PEER_WAIT_S)
    assert shard.answers(SHARED_WITH_B)
