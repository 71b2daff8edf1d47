"""A host's data process applies the logs' changes, in memory and to the blocks on its drive."""

import contextlib
import errno
import inspect
import time
from dataclasses import replace
from unittest import mock

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.core.keys import slot_of
from kvorum.node.data.host import engine, outbox, progress
from kvorum.node.data.host.engine import ApplyHostChange
from kvorum.node.data.tombstone_log import TTL_SLOT, TombstoneLog
from kvorum.node.engine.events.base import Condition, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin, Stat, Touch
from kvorum.node.engine.events.cluster import StampPins
from kvorum.node.ipc.change_messages import BeginRestore
from kvorum.node.ipc.host_messages import ApplyHostChanges, LoadProgress, ReadUnlogged
from kvorum.node.ipc.mirror_messages import SetLease
from kvorum.node.tiers.cold import drive_list
from kvorum.placement.hosts.changes import Action, HostChange, Position
from tests.integration.support.settling import eventually_async
from tests.unit.node.data.test_process import FakeIpcServer, process_of
from tests.unit.node.fake_node import OPAQUE, SPACE, Time
from tests.unit.node.tiers.tiered_driver import TieredDriver, key

BLOCKS = list(range(4))
DIGEST = OPAQUE.digest()
RECORD = NamespaceRecord(SPACE, OPAQUE, Policy(1, on_hosts=True), 1)
POSITION = Position(2**62 + 1, 7, 9)
WRONG_CLOCKS = [1, 2**63]


class Host:
    def __init__(self, directory):
        self.directory = directory
        self.time = Time()

    async def send(self, event):
        reply = self.handlers[type(event)](event)
        return await reply if inspect.isawaitable(reply) else reply

    async def start(self, *missed):
        cold, state = self.directory / "cold", self.directory / "state"
        self.process = process = process_of(cold, state, is_host=True, time=self.time)
        await process._start()
        process._ipc = FakeIpcServer(process)
        self.handlers = process._handlers()
        self.blocks = TieredDriver(process._driver, process._tiers, self.time)
        self.saved = await self.send(LoadProgress())
        await self.send(ApplyNamespace(RECORD))
        await self.apply(*missed)
        await self.send(BeginRestore())
        await self.send(SetLease(time.monotonic() + 10))
        await eventually_async(lambda: process._tiers.demoter.knows_use)

    async def restart(self, *missed):
        await self.blocks.copied()
        await self.process._close()
        await self.start(*missed)

    async def apply(self, *changes):
        await self.send(ApplyHostChanges(list(changes), POSITION))

    async def set_policy(self, **fields):
        await self.send(ApplyNamespace(replace(RECORD, revision=2, policy=Policy(1, **fields))))

    async def unlogged(self, logged=0):
        return await self.send(ReadUnlogged(logged, may_wait=False))

    def present(self, numbers=BLOCKS):
        found = self.blocks.driver.apply(Stat(SPACE, DIGEST, tuple(map(key, numbers))))
        return [number for number, info in zip(numbers, found, strict=True) if info.miss is None]


@pytest.fixture
async def host(tmp_path):
    host = Host(tmp_path)
    await host.start()
    await host.blocks.fill(BLOCKS)
    yield host
    await host.process._close()


@pytest.fixture(params=["apply", "restart"])
def deliver(request, host):
    """Pass changes to a running host, or to one that has missed them."""
    return getattr(host, request.param)


def change(action, number, clock):
    return HostChange(*SPACE, action, slot_of(key(number)), clock, key(number))


async def test_a_delete_needs_no_correct_clock_and_spares_a_later_store(host, deliver):
    await deliver(*(change(Action.DELETE, at, clock) for at, clock in enumerate(WRONG_CLOCKS)))
    assert host.present() == [2, 3]
    host.blocks.put(1)
    await host.restart()
    assert (host.saved.position, host.present()) == (POSITION, [1, 2, 3])


async def test_a_delete_removes_descendants_that_it_does_not_name(host, deliver):
    for index in range(3):
        host.blocks.put(10 + index, index=index)
    await deliver(change(Action.DELETE, 10, 1))
    assert host.blocks.driver.engine.status().blocks == len(BLOCKS)


async def test_an_overwrite_spares_only_itself_and_later_overwrites(host, deliver):
    for number in (1, 2, 3):
        host.blocks.put(number, Condition.OVERWRITE, salt=9)
    _, second, _ = await host.unlogged()
    others = [change(Action.OVERWRITE, number, second.clock) for number in (1, 3)]
    await deliver(change(Action.OVERWRITE, 0, 1), second, *others)
    assert host.present() == [2, 3]


async def test_a_discard_empties_only_its_namespace_and_lasts(host, deliver, monkeypatch):
    for module in (engine, progress):
        monkeypatch.setattr(module, "DISCARD_BLOCKS", 3)
    await deliver(HostChange(SPACE.tenant, "other", Action.DISCARD))
    assert host.present() == BLOCKS
    await deliver(HostChange(*SPACE, Action.DISCARD))
    assert host.present() == []
    host.blocks.put(1)
    await host.restart()
    assert host.present() == [1]


async def test_unpins_that_are_not_on_record_end_older_pins_and_cost_no_block(host, deliver):
    await host.send(Pin(SPACE, DIGEST, (key(0),), True))
    clock = host.blocks.driver.engine.timestamp()
    await host.send(Pin(SPACE, DIGEST, (key(1),), True))
    await deliver(HostChange(*SPACE, Action.UNPIN, clock=clock))

    def pinned():
        stats = host.blocks.driver.apply(Stat(SPACE, DIGEST, (key(0), key(1))))
        return [stat.pinned for stat in stats]

    await eventually_async(lambda: pinned()[1])
    assert (pinned(), host.present()) == ([False, True], BLOCKS)


async def test_an_unpin_ends_a_pin_from_before_the_clock_was_set_back(host):
    driver = host.blocks.driver
    clock = driver.engine.timestamp()
    driver.engine._clock.advance_past(clock + (7_200_000 << 16))  # as a restored block does
    await host.send(Pin(SPACE, DIGEST, (key(0),), True))
    assert driver.engine._clock.adjust(0, is_sure=True)  # as the members' time does
    driver.apply(ApplyHostChange(HostChange(*SPACE, Action.UNPIN, clock=clock, keys=key(0))))
    assert not driver.apply(Stat(SPACE, DIGEST, (key(0),)))[0].pinned


async def test_blocks_that_expired_under_an_earlier_ttl_are_not_restored(host):
    host.time.pass_ms(10)
    expiry = HostChange(*SPACE, Action.EXPIRE, TTL_SLOT, host.blocks.driver.clock.now_ms() << 16)
    host.time.pass_ms(10)
    host.blocks.put(9)
    await host.restart(expiry)
    assert host.present([*BLOCKS, 9]) == [9]


@pytest.mark.parametrize("only_in", ["state", "drive", "both"])
async def test_overwrites_are_offered_again_after_a_restart_until_they_are_logged(host, only_in):
    assert await host.unlogged() == [], "ordinary stores are not logged"
    full = mock.patch.object(TombstoneLog, "_write", side_effect=OSError(errno.ENOSPC, "full"))
    with full if only_in == "drive" else contextlib.nullcontext():
        host.blocks.put(1, Condition.OVERWRITE, salt=9)
    if only_in == "state":
        await host.apply(change(Action.DELETE, 1, 1))
    host.time.pass_ms(10)
    (overwrite,) = await host.unlogged()
    for _ in range(2):
        await host.restart()
        assert await host.unlogged() == [overwrite]
    assert await host.unlogged(overwrite.number) == []
    await host.restart()
    assert await host.unlogged() == []


async def test_too_many_unlogged_overwrites_become_a_discard(host, monkeypatch):
    monkeypatch.setattr(outbox, "QUEUED_MAX", 3)
    for number in BLOCKS:
        host.blocks.put(number, Condition.OVERWRITE, salt=9)
    assert [one.action for one in await host.unlogged()] == [Action.OVERWRITE, Action.DISCARD]


def assert_serves_nothing(host):
    driver, keys = host.blocks.driver, (key(0),)
    requests = (
        lambda: host.blocks.is_present(0),
        lambda: host.blocks.ask(0),
        lambda: host.blocks.put(20),
        lambda: driver.apply(Touch(SPACE, DIGEST, keys, 0)),
        lambda: driver.apply(StampPins(SPACE, keys, 0)),
        host.present,
    )
    for request in requests:
        with pytest.raises(UnavailableError, match="no lease"):
            request()
    now_ms = driver.clock.now_ms()
    assert driver.engine.find(SPACE, DIGEST, key(0), 0, now_ms) is None
    assert driver.engine.read(SPACE, DIGEST, (key(0), 0, 0), now_ms) is None


@pytest.mark.parametrize(("policy_ms", "lease_ms"), [(0, 10_000), (3_600_000, 3_600_000)])
async def test_nothing_is_served_or_stored_after_the_namespaces_lease(host, policy_ms, lease_ms):
    await host.set_policy(on_hosts=True, host_lease_ms=policy_ms)
    await host.send(SetLease(time.monotonic() + 10))
    host.time.pass_ms(lease_ms // 2)
    host.blocks.put(9)
    assert host.present([0, 9]) == [0, 9]
    host.time.pass_ms(lease_ms // 2)
    assert_serves_nothing(host)


async def test_a_longer_lease_does_not_revive_one_that_has_ended(host):
    host.time.pass_ms(10_000)
    await host.set_policy(on_hosts=True, host_lease_ms=3_600_000)
    assert_serves_nothing(host)


async def test_a_host_restarts_although_it_cannot_write_its_list_of_drives(host):
    full = OSError(errno.ENOSPC, "full")
    with mock.patch.object(drive_list, "write_checksummed", side_effect=full):
        await host.restart()
    assert host.present() == BLOCKS


async def test_a_namespace_with_another_locality_is_not_served(host):
    await host.set_policy()
    assert_serves_nothing(host)
