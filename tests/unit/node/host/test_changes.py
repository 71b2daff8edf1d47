"""A host's lease, from the polls of `ChangeFollower` through a member's stream to its `HostLog`.

Method: the real components run in virtual time, around a control machine without Raft.
"""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control import commands, host_logs
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import (
    ErrorCode,
    InvalidArgumentError,
    MapMismatchError,
    OverloadedError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.status.compression import SAVING_COUNTS
from kvorum.core.status.host_status import absent_hosts
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.host import changes
from kvorum.node.ipc.change_messages import BeginRestore
from kvorum.node.ipc.host_messages import ApplyHostChanges, DiscardMissed, SavedProgress
from kvorum.node.ipc.mirror_messages import SetLease
from kvorum.node.member.cluster import hosts
from kvorum.node.member.groups import host_log
from kvorum.node.member.service.hosts import stream
from kvorum.node.member.service.hosts.directory import HostDirectory
from kvorum.node.nonvoting.follower import ControlFollower
from kvorum.node.runtime.clock import Clock
from kvorum.placement.hosts.changes import Action, Position, lease_s
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import common_pb2, host_pb2
from tests.unit.client.virtual import timed
from tests.unit.consensus.machines.controlling import CANONICAL, POLICY, Control

MEMBERS = (Member("a0", "a", 0, "127.0.0.1:1"), Member("a1", "a", 1, "127.0.0.1:2"))
SLOTS = SlotMap.even(1)
MAP = ClusterMap("test", 1, MEMBERS, SlotMap.even(2))
GROUP = (MEMBERS[0], Member("b0", "b", 0, "127.0.0.1:3"), Member("c0", "c", 0, "127.0.0.1:4"))


def now_s():
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def _virtual_clocks(monkeypatch):
    for module in (changes, host_log, hosts, stream):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s))


class FakeMember:
    def __init__(self):
        self.has_quorum = True
        self.barrier_delay_s = 0.0
        self.barriers_s = []  # when each began
        self.clock = Clock(lambda: round((now_s() + 1e6) * 1e9))
        self._control = Control(ControlMachine())
        for name in "nm":
            body = commands.create_namespace("t", name, CANONICAL, POLICY)
            self._control.run(Kind.CREATE_NAMESPACE, body)
        self.machine = self._control.machine
        self.node = node = mock.Mock()
        node.map_store.map = node.groups.map_store.map = MAP
        node.groups.read_control = self._read_control
        node.groups.view.caught_up.wait = mock.AsyncMock()
        node.groups.control = mock.Mock(machine=self.machine, submit=self._submit)
        node.control.hosts = registry = hosts.HostRegistry(1 << 16, self.clock)
        node.authorizer.authenticator.tenants = ()
        node.lifecycle.answerer = lambda: common_pb2.Answerer(node="a0")
        self.policy = SimpleNamespace(host_lease_ms=0, on_hosts=True)
        driver = mock.Mock(clock=self.clock, records=lambda: [SimpleNamespace(policy=self.policy)])
        self.log = node.host_log = host_log.HostLog(
            node.groups, registry, mock.Mock(), None, driver,
            map_digest=b"", cluster_ms=self.clock.now_ms,
        )  # fmt: skip

    def _require_quorum(self):
        if not self.has_quorum:
            raise UnavailableError("no leader")

    async def _read_control(self, _deadline_s):
        self._require_quorum()
        self.barriers_s.append(now_s())
        await asyncio.sleep(self.barrier_delay_s)
        return self.machine

    async def _submit(self, kind, body, _deadline_s):
        self._require_quorum()
        return self._control.run(kind, body)

    def open_stream(self, name="gpu"):
        host = host_pb2.Host(name=name, zone="a", address="127.0.0.1:9", incarnation=1)
        holder = mock.Mock(slots=SimpleNamespace(bitmap=b""))
        context = mock.Mock(invocation_metadata=tuple)
        directory = HostDirectory(self.node, holder, tls=False)
        return stream.HostStream(self.node, directory, None, host, context)

    async def delete(self, number, namespace="n"):
        blocks = [common_pb2.BlockRef(key=bytes([number]) * 64)]
        return await self.log.append_blocks(NamespaceId("t", namespace), Action.DELETE, blocks, 10)


class FakeHost:
    """Records what its follower sends to the data process.

    `member` answers for all of `group`, except for those that have an error in `errors`.
    """

    def __init__(self, member, saved=None, name="gpu", *, has_drives=True, group=GROUP[:1]):
        self.errors = {}
        self.incarnations = {}
        self.events = []
        self.response_delay_s = 0.001
        self._saved = saved
        self.polls = []
        self._stream = member.open_stream(name)
        driver = mock.Mock(clock=member.clock, apply=self._apply, post=self.events.append)
        driver.records = lambda: [mock.Mock(deleted=False, policy=member.policy)]
        self._view = SimpleNamespace(revision=0)
        counters = dict.fromkeys(SAVING_COUNTS, 0)
        self.report = host_pb2.HostReport(has_drives=has_drives, counters=counters)
        report = mock.AsyncMock(return_value=self.report)
        node, links = mock.Mock(driver=driver), mock.Mock(call=self._call)
        node.lifecycle.identity.map_digest = b""
        self.on_rebuilt = mock.Mock()
        self.control = control = ControlFollower(
            node, ClusterMap("t", 1, group, SLOTS), None, self.on_rebuilt
        )
        control.view, control.catch_up = self._view, self._catch_up
        self.listener = mock.Mock(report=report)
        self.follower = changes.ChangeFollower(
            node, control, mock.Mock(tls=None), links, self.listener
        )

    async def _apply(self, event):
        self.events.append(event)
        return SavedProgress(self._saved, {})

    async def _catch_up(self, _member, _recent, revision):
        self._view.revision = revision

    async def _call(self, member, call, _timeout_s):
        self.polls.append(call.sync)
        if error := self.errors.get(member):
            raise error
        result = await self._stream._execute(call)
        result.sync.answerer.node = member.name
        result.sync.answerer.cluster_incarnation = self.incarnations.get(member, 0)
        await asyncio.sleep(self.response_delay_s)
        return result

    @contextlib.asynccontextmanager
    async def running(self):
        await self.follower.start()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.follower.follow(one)) for one in self.control.group]
            await asyncio.sleep(1)
            yield self
            for task in tasks:
                task.cancel()

    def sent(self, *kinds):
        return [event for event in self.events if isinstance(event, kinds)]

    @property
    def until_s(self):
        return self.sent(SetLease)[-1].until_s

    @property
    def applied(self):
        events = self.sent(ApplyHostChanges)
        return [(one.namespace, one.action) for event in events for one in event.changes]


async def sync(host_stream, **request):
    request["report"] = {"counters": dict.fromkeys(SAVING_COUNTS, 0)}
    return (await host_stream._execute(host_pb2.HostCall(sync=request))).sync


@timed
async def test_a_member_without_a_quorum_neither_renews_the_lease_nor_accepts_a_delete():
    member = FakeMember()
    async with FakeHost(member).running() as host:
        await asyncio.sleep(30)
        member.has_quorum, lost_s = False, now_s()
        await asyncio.sleep(30)
        assert lost_s + 7 < host.until_s < lost_s + 10
        assert host.follower.problem == "a0: no leader"
        with pytest.raises(UnavailableError):
            await member.delete(1)
        member.has_quorum = True
        await asyncio.sleep(1)
        assert host.until_s > now_s()


@timed
async def test_a_late_response_does_not_extend_the_lease():
    member = FakeMember()
    async with FakeHost(member).running() as host:
        host.response_delay_s = 6
        await asyncio.sleep(2)
        deleted_s = now_s()
        assert await member.delete(1) == ["gpu"]
        member.has_quorum = False
        await asyncio.sleep(30)
        assert host.applied == []
        assert deleted_s + 8 < host.until_s < deleted_s + 10


@timed
async def test_a_lease_runs_from_the_start_of_a_slow_barrier():
    member = FakeMember()
    async with FakeHost(member).running() as host:
        member.barrier_delay_s = 1.5
        await asyncio.sleep(10)
        member.has_quorum = False
        await asyncio.sleep(10)
        assert host.until_s == pytest.approx(member.barriers_s[-1] + lease_s())


@timed
async def test_a_recent_barrier_renews_a_lease_but_does_not_restore_a_lapsed_one():
    member = FakeMember()
    host_stream = member.open_stream()
    await sync(host_stream)
    member.has_quorum = False
    await asyncio.sleep(0.25)
    assert (await sync(host_stream)).page.barrier_s == pytest.approx(-0.25)
    response = await sync(host_stream, has_lapsed=True)
    assert (response.HasField("page"), response.problem) == (False, "no leader")


@timed
async def test_a_revision_that_the_member_lacks_gets_an_empty_page():
    member = FakeMember()
    response = await sync(member.open_stream(), revision=member.machine.revision + 1)
    assert (response.HasField("page"), response.page.HasField("position")) == (True, False)


@timed
async def test_a_serial_of_the_members_earlier_run_confirms_no_delete():
    member = FakeMember()
    await sync(member.open_stream(), serial=90, may_wait=True)
    assert await member.delete(1) == ["gpu"]


@timed
async def test_a_serial_counts_no_delete_that_its_page_lacks(monkeypatch):
    member = FakeMember()
    host_stream, read = member.open_stream(), member.log.read

    async def read_and_delete(request):
        page = await read(request)
        await member.delete(1)
        return page

    monkeypatch.setattr(member.log, "read", read_and_delete)
    assert (await sync(host_stream)).serial < member.node.control.hosts.serial


@timed
async def test_a_poll_is_held_until_a_delete_which_the_next_one_confirms(monkeypatch):
    monkeypatch.setattr(hosts, "HOST_POLL_S", 3_600)
    monkeypatch.setattr(hosts, "SETTLE_S_MAX", 3_600)
    member = FakeMember()
    async with FakeHost(member).running() as host:
        assert [(one.serial, one.may_wait) for one in host.polls] == [(0, False), (1, True)]
        async with asyncio.timeout(1):
            assert await member.delete(1) == []
        assert host.applied == [("n", Action.DELETE)]


@timed
async def test_a_host_confirms_nothing_between_pages_or_after_a_failure(monkeypatch):
    monkeypatch.setattr(host_logs, "PAGE_BYTES", 1)
    member = FakeMember()
    async with FakeHost(member).running() as host:
        host.polls.clear()
        await asyncio.gather(member.delete(1), member.delete(2))
        assert [bool(one.serial) for one in host.polls] == [False, True]
        host.polls.clear()
        with mock.patch.object(host, "_stream", _execute=mock.Mock(side_effect=TimeoutError)):
            await asyncio.sleep(3)
        assert [bool(one.serial) for one in host.polls[:2]] == [True, False]


@timed
async def test_a_returning_host_discards_only_what_the_logs_lack_before_it_serves(monkeypatch):
    monkeypatch.setattr(host_logs, "LOG_BYTES_MAX", 1_000)
    monkeypatch.setattr(host_logs, "PAGE_BYTES", 1)
    member = FakeMember()
    async with FakeHost(member).running() as first:
        assert await member.delete(1) == []
    await member.delete(2)
    for number in range(5):
        await member.delete(number, "m")
    async with FakeHost(member, first.follower.state.position).running() as host:
        kept = [("m", Action.DELETE)] * 2
        assert host.applied == [("n", Action.DELETE), ("m", Action.DISCARD), *kept]
        order = map(type, host.sent(ApplyHostChanges, BeginRestore, SetLease, DiscardMissed))
        assert list(order)[:6] == [ApplyHostChanges] * 4 + [BeginRestore, SetLease]


@pytest.mark.parametrize("saved", [None, Position(epoch=5, number=0)])
@timed
async def test_a_host_without_a_position_of_this_history_restores_nothing(saved):
    async with FakeHost(FakeMember(), saved).running() as host:
        assert host.sent(DiscardMissed, BeginRestore) == [DiscardMissed(None), BeginRestore()]


@timed
async def test_a_host_that_is_too_old_gets_no_lease():
    member = FakeMember()
    host = FakeHost(member)
    host.report.ClearField("counters")
    host.report.version = "0.6.0"
    async with host.running():
        assert "the host gpu runs 0.6.0, which is too old" in host.follower.problem
        assert not host.sent(SetLease)
        assert not member.node.control.hosts.hosts


@pytest.mark.parametrize(("lease_ms", "kept_s"), [(0, 600), (3_600_000, 3_600)])
@timed
async def test_departed_hosts_are_unconfirmed_until_forgotten(monkeypatch, lease_ms, kept_s):
    monkeypatch.setattr(host_log, "_CHECK_S", 100)
    member = FakeMember()
    for name in ("drives", "stopped", "lost"):
        host = FakeHost(member, name=name, has_drives=name == "drives")
        async with host.running():
            pass
        if name != "lost":
            await host.follower.leave()
            assert host.until_s < now_s() - 3_600
    async with asyncio.TaskGroup() as group:
        task = group.create_task(member.log.run())
        member.policy.host_lease_ms = lease_ms
        await asyncio.sleep(101)
        member.policy.host_lease_ms = 0  # which a lost host does not learn
        for wait_s, names in ((kept_s - 100, ["drives", "lost"]), (300, ["drives"]), (86_000, [])):
            await asyncio.sleep(wait_s)
            member.node.control.hosts.expire(member.clock.running_ms() / 1000)
            assert await member.delete(1) == names
        task.cancel()


DOWN = UnavailableError("connection refused")
BUSY = OverloadedError("too many calls")
TOKEN = UnauthenticatedError("invalid bearer token")
DIGEST = MapMismatchError("cluster map digest mismatch")
NAME = InvalidArgumentError("another host is also named gpu", field="name")


@pytest.mark.parametrize(
    ("errors", "reason"),
    [
        ((TOKEN, TOKEN, TOKEN), "its token is not valid"),
        ((DIGEST, DIGEST, DOWN), "another cluster"),
        ((DOWN, NAME, NAME), "also named gpu"),
        ((DOWN, BUSY, BUSY), ""),
        ((DIGEST, DOWN, DOWN), ""),
        ((TOKEN, TOKEN, None), ""),
    ],
    ids=["token", "digest", "name", "outage", "stray member", "lagging members"],
)
@timed
async def test_only_a_refusal_by_the_group_ends_a_long_lease(errors, reason, caplog):
    member = FakeMember()
    member.policy.host_lease_ms = 3_600_000
    async with FakeHost(member, group=GROUP).running() as host:
        host.events.clear()
        host.errors = dict(zip(GROUP, errors, strict=True))
        await asyncio.sleep(5)
        assert bool(host.follower.lease_s) == (not reason)
        assert any(one.until_s < now_s() - 3_600 for one in host.sent(SetLease)) == bool(reason)
        assert caplog.text.count("stopped serving: the members refuse this host") == bool(reason)
        assert reason in host.follower.problem
        host.errors = dict.fromkeys(GROUP, DOWN)
        await asyncio.sleep(1)
        assert bool(host.follower.lease_s) == (not reason)
        host.errors = {}
        await asyncio.sleep(1)
        assert host.until_s > now_s()
        assert not host.sent(DiscardMissed)
        host.on_rebuilt.assert_not_called()


@pytest.mark.parametrize(
    ("incarnation", "has_quorum", "restarts"),
    [(4, False, False), (4, True, True), (6, False, True)],
)
@timed
async def test_a_survivor_of_an_earlier_cluster_restarts_no_host(incarnation, has_quorum, restarts):
    member = FakeMember()
    async with FakeHost(member, group=GROUP).running() as host:
        await host.control.adopt(1, SLOTS, GROUP, 5)
        member.has_quorum = has_quorum
        await asyncio.sleep(3)
        host.incarnations[GROUP[0]] = incarnation
        await asyncio.sleep(3)
        assert host.on_rebuilt.called == restarts
        assert not host.control.refusal


@pytest.mark.parametrize(
    ("former_s", "own_s", "kept_s"), [(10, 0, 600), (3_600, 3_600, 3_600), (3_600, 0, 86_400)]
)
@timed
async def test_a_lost_clusters_hosts_are_unconfirmed_until_they_join_or_their_leases_end(
    monkeypatch, former_s, own_s, kept_s
):
    monkeypatch.setattr(host_log, "_CHECK_S", 100)
    member = FakeMember()
    member.policy.host_lease_ms = own_s * 1000
    async with FakeHost(member, name="early").running():
        absent = await member.log.enroll_former(["early", "late", "lost"], former_s)
        assert absent == await member.delete(1) == ["late", "lost"]
        async with FakeHost(member, name="late").running():
            assert await member.delete(2) == ["lost"]
            assert absent_hosts(member.node.control.hosts.counters()) == ["lost"]
    async with asyncio.TaskGroup() as group:
        task = group.create_task(member.log.run())
        await asyncio.sleep(kept_s)
        assert "lost" in await member.delete(3)
        await asyncio.sleep(300)
        assert "lost" not in await member.delete(4)
        task.cancel()


@timed
async def test_a_stream_logs_no_delete_and_ends_with_its_token():
    node = FakeMember().node
    delete = {"tenant": "t", "namespace": "n", "action": Action.DELETE}
    request = host_pb2.AttachRequest(calls=[{"log": {"changes": [delete]}}])

    async def read():
        await asyncio.sleep(2)
        node.authorizer.authenticator.require_host.side_effect = UnauthenticatedError("revoked")
        return request

    context = mock.Mock(read=read, write=mock.AsyncMock(), invocation_metadata=tuple)
    with pytest.raises(UnauthenticatedError):
        await stream.HostStream(node, None, None, host_pb2.Host(), context).serve(request)
    (written,) = context.write.call_args_list
    assert written.args[0].results[0].error.code == ErrorCode.PERMISSION_DENIED


@timed
async def test_idle_hosts_poll_in_rounds_that_share_a_barrier():
    member = FakeMember()
    async with FakeHost(member).running() as first, FakeHost(member, name="other").running():
        await asyncio.sleep(hosts.HOST_POLL_S)
        first.polls.clear()
        member.barriers_s.clear()
        await asyncio.sleep(30 * hosts.HOST_POLL_S)
        assert len(first.polls) == len(member.barriers_s) == 30
