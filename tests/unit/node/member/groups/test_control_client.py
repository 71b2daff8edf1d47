"""A member's copy of the control state counts as current only after a quorum has confirmed it."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.group import AppliedIndex
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.resp.keyspace import Keyspace, namespace_of
from kvorum.node.member.resp.operations import Action, Operation
from kvorum.node.member.service.namespaces import NamespaceService
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import namespace_pb2
from tests.unit.client import virtual

MEMBERS = tuple(
    Member(f"n-{zone}-{shard}", zone, shard, f"127.0.0.{shard + 1}:{port}")
    for shard in range(2)
    for port, zone in enumerate("abc", 1)
)


class FakeGroups:
    """A member of shard 1 at revision 5. `reachable` are the members that have a quorum."""

    def __init__(self, reachable, committed=5):
        self.reachable, self.committed, self.barriers = set(reachable), committed, 0
        self.applied = AppliedIndex(5)
        self.control, self.client = None, self
        self.view = SimpleNamespace(
            wait_applied=self.applied.wait_applied, caught_up=asyncio.Event()
        )
        cluster_map = ClusterMap("c", 1, MEMBERS, SlotMap.even(2))
        self.map_store = SimpleNamespace(map=cluster_map, member=MEMBERS[-1])

    async def committed_revision(self, name, timeout_s):
        if name not in self.reachable:
            await asyncio.sleep(timeout_s)
            raise UnavailableError("no leader")
        self.barriers += 1
        return self.committed


def cut_off_node(record=None):
    return SimpleNamespace(
        control=ControlClient(FakeGroups(()), None),
        driver=SimpleNamespace(
            record=lambda _: record, records=list, clock=SimpleNamespace(running_ms=int)
        ),
        authorizer=SimpleNamespace(tenant=lambda *_: "default", admin=lambda *_: None),
        lifecycle=SimpleNamespace(identity=None),
    )


def test_concurrent_calls_share_a_barrier_at_a_member_with_a_quorum():
    async def run():
        groups = FakeGroups({"n-c-0"})
        client = ControlClient(groups, None)
        await asyncio.gather(*(client.require_current(10.0) for _ in range(8)))
        assert groups.barriers == 1

    virtual.run(run())


def test_a_copy_is_not_current_until_it_has_the_committed_revision():
    async def run():
        groups = FakeGroups({"n-a-0"}, committed=6)
        client = ControlClient(groups, None)
        assert not await client.is_current(10.0)
        groups.applied.advance(6)
        assert await client.is_current(10.0)

    virtual.run(run())


def test_an_outage_delays_only_the_first_call_that_needs_no_quorum():
    async def run():
        groups, loop = FakeGroups(()), asyncio.get_running_loop()
        client = ControlClient(groups, None)
        assert not await client.is_current(10.0)
        started_s = loop.time()  # virtual
        assert not await client.is_current(10.0)
        assert loop.time() - started_s < 0.5
        groups.reachable = {"n-b-0"}
        await asyncio.sleep(10.0)
        assert await client.is_current(10.0)

    virtual.run(run())


@pytest.mark.parametrize("method", ["ListNamespaces", "ListQuotas"])
def test_a_member_without_a_quorum_gives_no_list(method, monkeypatch):
    monkeypatch.setattr("kvorum.node.member.service.namespaces.remaining_s", lambda: 10.0)

    async def run():
        service = NamespaceService(cut_off_node(), 0)
        await getattr(service, method)(getattr(namespace_pb2, f"{method}Request")(), None)

    with pytest.raises(UnavailableError, match="quorum"):
        virtual.run(run())


def test_a_member_without_a_quorum_skips_no_flush_or_delete_of_a_redis_database():
    async def run():
        keyspace = Keyspace(cut_off_node(SimpleNamespace(deleted=True)), None, None, None)
        name = namespace_of("default", 0)
        with pytest.raises(UnavailableError, match="quorum"):
            await keyspace.flush(name)
        (deleted,) = await keyspace.execute(name, [Operation(Action.DELETE, b"key", 0)])
        assert isinstance(deleted.error, UnavailableError)
        (read,) = await keyspace.execute(name, [Operation(Action.GET, b"key", 0)])
        assert read.error is None

    virtual.run(run())
