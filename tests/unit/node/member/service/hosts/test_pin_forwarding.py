"""A full member gives a host's pins to one other host. `shows` has P for a pinned block."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.core.status.host_status import PIN_ROOM
from kvorum.node.control.holders import pins
from kvorum.node.engine.events.cluster import ListPins
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.service.hosts import pin_forwarding
from kvorum.v1 import common_pb2, host_pb2
from tests.unit.node.engine.prompts import PAGE
from tests.unit.node.host.pin_holders import RECORD, SPACE, Holder

NAMES = [f"gpu-{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def call_deadline():
    with (
        mock.patch.object(pins, "remaining_s", return_value=8.0),
        mock.patch.object(pin_forwarding, "remaining_s", return_value=8.0),
    ):
        yield


def named(name):
    return host_pb2.Host(name=name, incarnation=1)


class Site:
    """Eight hosts, of which those in `with_room` can pin "ab"."""

    def __init__(self, with_room=NAMES):
        clock = SimpleNamespace(stalled_ms=lambda: 0, running_ms=lambda: 0)
        self.registry, self.hosts, self.called = HostRegistry(1 << 20, clock), {}, []
        for name in NAMES:
            host = self.hosts[name] = Holder(pinned_bytes_max=2 * PAGE)
            if name not in with_room:
                host.store("xy").pin("x", "xy")
            counters = {PIN_ROOM: 2 * PAGE if name in with_room else 0}
            self.registry.register(host_pb2.HostReport(host=named(name), counters=counters))
        peers = SimpleNamespace(use=self.use, unreachable=set)
        self.forwarder = pin_forwarding.PinForwarder(self.registry, peers, self)

    @contextlib.contextmanager
    def use(self, host):
        self.called.append(host.name)
        yield SimpleNamespace(rpc=self.hosts[host.name].stub(), context=common_pb2.RequestContext())

    async def pin_holders(self, _record, keys, other_than):
        return [(named(name), keys) for name in self.holders() if name != other_than]

    def holders(self):
        return [name for name, host in self.hosts.items() if host.shows("ab") == "PP"]

    async def offer(self, name):
        """Refuse a host's pins, and return how many of them no other host has taken."""
        host = self.hosts[name]
        marks, *_ = await host.apply(ListPins(SPACE, None, 0))
        request = await pins.pins_request(host, named(name), RECORD, marks, 0)
        response = host_pb2.HoldPinsResponse(refused=range(len(marks)))
        await self.forwarder.forward(RECORD, request, response)
        return len(response.refused)


@pytest.mark.parametrize("other", NAMES[1:])
async def test_pins_go_to_any_host_that_has_room(other):
    site = Site(with_room=[NAMES[0], other])
    site.hosts[NAMES[0]].store("ab").pin("a", "ab")
    assert await site.offer(NAMES[0]) == 0
    assert site.holders() == [NAMES[0], other]
    assert len(site.called) <= 4, "most of the full hosts are not called"


@pytest.mark.parametrize("first", NAMES)
async def test_repeated_offers_of_both_hosts_make_no_third_copy(first):
    site = Site()
    site.hosts[first].store("ab").pin("a", "ab")
    for _ in range(3):
        for name in site.holders():
            assert await site.offer(name) == 0
    assert len(site.holders()) == 2


async def test_pins_stay_refused_if_all_other_hosts_are_full():
    site = Site(with_room=NAMES[:1])
    site.hosts[NAMES[0]].store("ab").pin("a", "ab")
    assert await site.offer(NAMES[0]) == 2
