"""A member without drives has a host keep each of its pins. `shows` has P for a pinned block."""

import asyncio
import contextlib
from types import SimpleNamespace

from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.engine.events.cluster import ListChangedPins, ListPins, MergePins
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.service.hosts.pin_backup import PinBackup
from kvorum.v1 import common_pb2, host_pb2
from tests.unit.client.virtual import timed
from tests.unit.node.engine.prompts import PAGE, key_of, record
from tests.unit.node.host.pin_holders import MEMBER, ON_HOSTS, RECORD, SPACE, Holder, running
from tests.unit.node.member.replication.test_pins import SLOTS


class Site:
    """A member that has pinned "ab", and hosts by name."""

    def __init__(self, **hosts):
        self.member, self.hosts = Holder().store("ab").pin("a", "ab"), hosts
        clock = SimpleNamespace(stalled_ms=lambda: 0, running_ms=lambda: 0)
        self.registry = HostRegistry(1 << 20, clock)
        for name in hosts:
            self.registry.register(host_pb2.HostReport(host=self.named(name)))
        lifecycle = SimpleNamespace(identity=SimpleNamespace(member=MEMBER), draining=False)
        control = SimpleNamespace(hosts=self.registry)
        node = SimpleNamespace(driver=self.member, control=control, lifecycle=lifecycle)
        self.backup = PinBackup(node, SimpleNamespace(use=self.use, unreachable=set))

    def named(self, name):
        return host_pb2.Host(name=name, incarnation=1)

    @contextlib.contextmanager
    def use(self, host):
        yield SimpleNamespace(rpc=self.hosts[host.name].stub(), context=common_pb2.RequestContext())

    def offer(self, name):
        marks = [{"key": key_of(word)} for word in ("a", "ab")]
        request = host_pb2.HoldPinsRequest(host=self.named(name), marks=marks)
        self.backup.record_offer(SPACE, request)

    def shown(self):
        return sorted(host.shows("ab") for host in self.hosts.values())


@timed
async def test_a_pin_is_sent_to_one_host_once_its_own_has_stopped_serving():
    site = Site(first=Holder(), second=Holder(), third=Holder())
    async with running(site.backup):
        for _ in range(10):
            site.offer("first")
            await asyncio.sleep(30)
        assert site.shown() == ["..", "..", ".."]
        site.registry.mark_down(site.registry.hosts["first"])
        await asyncio.sleep(5)
        assert (site.hosts["first"].shows("ab"), site.shown()) == ("..", ["..", "..", "PP"])


@timed
async def test_a_pin_that_its_host_no_longer_offers_is_sent_again():
    site = Site(only=Holder())
    async with running(site.backup):
        site.offer("only")
        await asyncio.sleep(110)
        assert site.shown() == ["PP"]


@timed
async def test_the_next_host_takes_what_one_has_no_room_for():
    site = Site(first=Holder(pinned_bytes_max=PAGE), second=Holder(pinned_bytes_max=PAGE))
    site.hosts["third"] = Holder()
    for name, host in site.hosts.items():
        has_drives = name != "third"  # those come first
        site.registry.register(host_pb2.HostReport(host=site.named(name), has_drives=has_drives))
        if has_drives:
            host.store("x").pin("x")
    async with running(site.backup):
        await asyncio.sleep(30)
        assert (site.hosts["third"].shows("ab"), site.shown()) == ("PP", ["..", "..", "PP"])


@timed
async def test_a_host_takes_back_what_it_has_passed_on_in_0_6_but_not_what_was_unpinned():
    site = Site(only=Holder())
    first, second = site.member.handle(ListPins(SPACE, tuple(SLOTS), 0)).marks
    ends = first._replace(pinned=False), second._replace(pinned=False, clock=second.clock + 1)
    site.hosts["only"].store("ab").handle(MergePins(SPACE, RECORD.created, ends))
    async with running(site.backup):
        await asyncio.sleep(30)
        assert site.shown() == ["Pb"]


@timed
async def test_only_namespaces_with_a_change_or_an_unkept_pin_are_listed():
    site = Site(only=Holder())
    for number in range(4):
        site.member.handle(ApplyNamespace(record(f"empty-{number}", policy=ON_HOSTS)))
        site.member.pin_in(f"unpinned-{number}", pinned=False)
    async with running(site.backup):
        site.offer("only")
        await asyncio.sleep(5)
        site.member.requests.clear()
        await asyncio.sleep(30)
        assert site.member.requests.keys() == {ListChangedPins}
        site.member.pin_in("new")
        await asyncio.sleep(40)
        assert site.member.requests[ListPins] == 2  # found, and sent as no host offers it
        assert site.hosts["only"].copied == ["a"]


@timed
async def test_earlier_pins_are_sent_once_their_namespace_is_on_hosts():
    site = Site(only=Holder())
    site.member.handle(ApplyNamespace(record("chat", revision=3)))
    async with running(site.backup):
        await asyncio.sleep(30)
        assert site.shown() == [".."]
        site.member.handle(ApplyNamespace(record("chat", revision=4, policy=ON_HOSTS)))
        await asyncio.sleep(30)
        assert site.shown() == ["PP"]
