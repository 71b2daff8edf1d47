"""A member's registry of host nodes."""

import asyncio
import time
from collections import Counter

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.member.cluster import hosts
from kvorum.node.member.cluster.hosts import DOWN_AFTER_S, FORGET_AFTER_S, HostRegistry
from kvorum.node.runtime.clock import Clock
from kvorum.v1 import host_pb2
from tests.unit.client.virtual import timed


def report(name, incarnation=1, zone="a", problem=""):
    host = host_pb2.Host(name=name, zone=zone, address="127.0.0.1:1", incarnation=incarnation)
    return host_pb2.HostReport(host=host, problem=problem)


@pytest.fixture
def registry():
    return HostRegistry(1 << 16, Clock(time.monotonic_ns))


async def test_a_change_waits_until_each_serving_host_has_it_or_is_down(registry, monkeypatch):
    monkeypatch.setattr(hosts, "SETTLE_S_MAX", 60.0)
    first, second = registry.register(report("first")), registry.register(report("second"))
    registry.register(report("starting", problem="no lease"))
    await registry.receive_poll(first, stream := object(), 0, may_wait=False)
    settling = asyncio.ensure_future(registry.settle(120.0))
    await asyncio.sleep(0)
    registry.mark_down(second)
    await registry.receive_poll(first, stream, registry.serial - 1, may_wait=False)
    await asyncio.wait([settling], timeout=0.01)
    assert not settling.done()
    await registry.receive_poll(first, stream, registry.serial, may_wait=False)
    assert await settling == ["second", "starting"]


async def test_a_change_reports_the_hosts_that_lack_it_at_the_deadline(registry):
    registry.register(report("slow"))
    registry.roster = lambda: ["slow", "stopped"]
    assert await registry.settle(0.01) == ["slow", "stopped"]


def test_a_restarted_host_replaces_its_earlier_run_and_its_listing(registry):
    registry.start_listing(registry.register(report("host")), 1)
    later = registry.register(report("host", incarnation=2))
    assert (registry.hosts, registry.listed) == ({"host": later}, {})
    with pytest.raises(InvalidArgumentError, match="is also named host"):
        registry.register(report("host"))


def test_a_silent_host_is_down_and_later_forgotten(registry):
    entry = registry.register(report("host"))
    registry.start_listing(entry, 1)
    registry.expire(time.monotonic() + DOWN_AFTER_S + 1)
    assert (registry.choose("seed", "a", 1), registry.counters()["hosts_down"]) == ([], 1)
    registry.expire(time.monotonic() + FORGET_AFTER_S + 1)
    assert registry.hosts == registry.listed == {}


def test_answers_are_partial_until_all_hosts_have_listed_their_blocks(registry):
    entry = registry.register(report("host"))
    entry.seen_s = later_s = time.monotonic() + DOWN_AFTER_S + 1
    registry.expire(later_s)
    assert registry.is_partial
    entry.is_listed = True
    registry.expire(later_s)
    assert not registry.is_partial


def test_clients_without_a_node_are_spread_over_the_hosts_of_their_zone(registry):
    for number in range(8):
        registry.register(report(f"host-{number}", zone="ab"[number % 2]))
    chosen = {registry.choose(f"client-{at}", "b", 1)[0].report.host.name for at in range(50)}
    assert chosen == {"host-1", "host-3", "host-5", "host-7"}


@timed
async def test_all_members_end_a_hosts_poll_together_and_spread_those_of_many_hosts():
    async def ends_s(delay_s):
        await asyncio.sleep(delay_s)
        registry = HostRegistry(1 << 16, Clock(lambda: round(time.monotonic() * 1e9)))
        entries = [registry.register(report(f"host-{number}")) for number in range(100)]

        async def poll(entry):
            for _ in range(2):
                await registry._wait_changed(entry, registry.serial)
            return round(time.monotonic(), 2) * 100 % (100 * hosts.HOST_POLL_S)

        return await asyncio.gather(*map(poll, entries))

    first, second = await asyncio.gather(ends_s(0.0), ends_s(0.7))
    assert first == pytest.approx(second, abs=1.5)
    assert max(Counter(map(round, first)).values()) < 30
