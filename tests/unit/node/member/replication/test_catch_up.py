"""When a node restores its disk, reads a peer's logs again, and counts as behind."""

from __future__ import annotations

import asyncio
import copy
from types import SimpleNamespace

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.ipc.change_messages import ApplyChanges, BeginRestore, SetIsolated
from kvorum.node.member.replication import catch_up
from kvorum.node.runtime.clock import Clock
from kvorum.placement.topology import Member
from kvorum.v1.node_health_pb2 import ListChangesResponse
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import Time

SAVED_MS = 5_000


class FakePeer:
    """A member that is down until `error` is cleared."""

    health = SimpleNamespace(ListChanges=None)

    def __init__(self, name):
        self.name = name
        self.error = UnavailableError("down")
        self.status = ListChangesResponse(incarnation=1, now_ms=90_000, delivered_ms=80_000)
        self.calls = 0
        self.read_since_ms = set()

    async def call(self, _method, request, _timeout_s):
        self.calls += 1
        if self.error:
            raise self.error
        if request.kind:
            self.read_since_ms.add(request.since_ms)
        return copy.copy(self.status)

    async def polled(self):
        calls = self.calls
        await eventually_async(lambda: self.calls > calls + 5)


@pytest.fixture
def time():
    return Time()


@pytest.fixture
def lifecycle(time):
    return Lifecycle(NodeIdentity(Member("c", "c", 0, "127.0.0.1:1"), 1, bytes(32)), Clock(time))


@pytest.fixture
async def shard(monkeypatch, lifecycle):
    """Two peers, and the events that the node has sent to its data process."""
    for name in ("POLL_S", "_RETRY_S"):
        monkeypatch.setattr(catch_up, name, 0.001)
    peers, events, clock = [FakePeer("a"), FakePeer("b")], [], lifecycle.clock

    async def apply(event):
        events.append(event)
        return {peer.name: SAVED_MS for peer in peers}

    node = catch_up.CatchUp(
        peers,
        SimpleNamespace(apply=apply, clock=clock),
        SimpleNamespace(peer=lambda peer: peer, heartbeats=lambda peer: peer),
        lifecycle,
        SimpleNamespace(silent_ms=lambda _: 60_000),
    )
    lifecycle.current_ms = node.current_ms
    task = asyncio.create_task(node.run())
    yield (*peers, events)
    task.cancel()
    await asyncio.wait([task])


async def test_restore_waits_for_one_of_two_peers_and_the_other_is_read_later(shard):
    first, second, events = shard
    await first.polled()
    assert BeginRestore() not in events
    first.error = None
    await eventually_async(lambda: BeginRestore() in events)
    second.error = None
    await eventually_async(lambda: second.read_since_ms == {SAVED_MS})


@pytest.mark.parametrize("field", ["incarnation", "dropped_entries"])
async def test_logs_are_read_again_only_if_the_stream_has_lost_entries(shard, field):
    peer, _, _ = shard
    peer.error = None
    await peer.polled()
    assert peer.read_since_ms == {SAVED_MS}
    setattr(peer.status, field, 2)
    await peer.polled()
    assert SAVED_MS < max(peer.read_since_ms) <= peer.status.delivered_ms


async def following(shard):
    """Let both peers respond, with all their changes delivered."""
    first, second, events = shard
    for peer in (first, second):
        peer.error, peer.status.delivered_ms = None, peer.status.now_ms
    for peer in (first, second):
        await peer.polled()
    events.clear()
    return shard


def is_behind(events):
    return any(isinstance(one, ApplyChanges) and one.has_missed for one in events)


@pytest.mark.parametrize("is_reached_by_the_other", [False, True])
async def test_a_silent_peer_counts_only_while_the_other_reaches_it(
    shard, time, lifecycle, is_reached_by_the_other
):
    first, second, events = await following(shard)
    before_ms = lifecycle.current_ms()
    assert 0 < before_ms < lifecycle.clock.now_ms()
    second.error = UnavailableError("down")
    first.status.connected[:] = [second.name] * is_reached_by_the_other
    await second.polled()
    time.pass_ms(60_000)
    await first.polled()
    assert lifecycle.current_ms() - before_ms == (0 if is_reached_by_the_other else 60_000)
    second.error, second.status.incarnation = None, 2
    await second.polled()
    assert is_behind(events) == is_reached_by_the_other
    assert SetIsolated(is_isolated=True) not in events


@pytest.mark.parametrize("dropped_changes", [0, 1])
async def test_a_cut_off_node_is_behind_only_if_a_queue_has_dropped_changes(
    shard, time, lifecycle, dropped_changes
):
    first, second, events = await following(shard)
    before_ms = lifecycle.current_ms()
    first.error = second.error = UnavailableError("down")
    await eventually_async(lambda: SetIsolated(is_isolated=True) in events)
    time.pass_ms(60_000)
    await first.polled()
    assert lifecycle.current_ms() == before_ms
    first.status.dropped_entries, first.status.dropped_changes = 9, dropped_changes
    first.error = None
    await first.polled()
    assert is_behind(events) == bool(dropped_changes)
    assert lifecycle.current_ms() == before_ms + 60_000
