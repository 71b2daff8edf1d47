"""Deletes and unpins work on a full disk, and no lack of space or failed write costs a pin.

Method: a member's data process has more pinned than its arena holds, and is restarted at the end.
"""

import asyncio
import contextlib
import errno
import inspect

import pytest

from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.data import pin_log
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete, Pin, Stat, Tick
from kvorum.node.ipc.change_messages import BeginCatchUp, BeginRestore
from kvorum.node.tiers.cold import health
from kvorum.node.tiers.cold.segments import erasure, removals
from kvorum.system import ballast
from tests.integration.support.settling import eventually_async
from tests.unit.full_disk import FullDisk
from tests.unit.node.data.test_process import FakeIpcServer, process_of
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE, Time
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.cold.faulty_drive import FaultyDrive
from tests.unit.node.tiers.tiered_driver import SIZE, TieredDriver, key

DIGEST = OPAQUE.digest()
PINNED = list(range(50))
CACHED = list(range(100, 150))


class Member:
    def __init__(self, directory, *, has_drive):
        self.state = directory / "state"
        self.drive = directory / "cold" if has_drive else self.state / "pinned_blocks"
        self.fields = {} if has_drive else {"cold_dirs": ()}
        self.policy = Policy(1)
        self.time = Time()

    @property
    def store(self):
        return self.process._tiers._drives.all[0].store

    async def send(self, event):
        reply = self.handlers[type(event)](event)
        reply = await reply if inspect.isawaitable(reply) else reply
        if isinstance(reply, KvorumError):
            raise reply
        return reply

    async def start(self):
        self.state.mkdir(exist_ok=True)
        self.process = process_of(
            self.drive, self.state, time=self.time, pinned_bytes_max=MIB, **self.fields
        )
        await self.process._start()
        self.process._ipc = FakeIpcServer(self.process)
        self.handlers = self.process._handlers()
        self.blocks = TieredDriver(self.process._driver, self.process._tiers, self.time)
        await asyncio.sleep(0.01)  # in which a full drive would evict
        await self.send(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, self.policy, 1)))
        await self.send(BeginCatchUp())
        await self.send(BeginRestore())
        while not self.process._tiers.demoter.knows_use:
            self.blocks.driver.apply(Tick())
            await asyncio.sleep(0)

    async def restart(self):
        await self.process._close()
        await self.start()

    async def pin(self, *numbers, pinned=True):
        keys = tuple(map(key, numbers))
        misses = await self.send(Pin(SPACE, DIGEST, keys, pinned, slots=tuple(map(slot_of, keys))))
        assert not pinned or misses == (None,) * len(keys)

    async def delete(self, *numbers):
        keys = tuple(map(key, numbers))
        await self.send(Delete(SPACE, DIGEST, keys, tuple(map(slot_of, keys))))

    async def load(self):
        """Store blocks so that each file of a drive has pinned ones among others."""
        for start in range(0, len(PINNED), 5):
            pins = []
            for number in range(start, start + 5):
                self.blocks.put(PINNED[number])
                pins.append(self.handlers[Pin](Pin(SPACE, DIGEST, (key(PINNED[number]),), True)))
                self.blocks.put(CACHED[number])
            assert await asyncio.gather(*pins) == [(None,)] * 5
            await self.blocks.copied()

    def stat(self, numbers):
        found = self.blocks.driver.apply(Stat(SPACE, DIGEST, tuple(map(key, numbers))))
        return dict(zip(numbers, found, strict=True))

    def present(self, numbers):
        return [number for number, info in self.stat(numbers).items() if info.miss is None]

    async def assert_pinned(self, numbers):
        assert [number for number, info in self.stat(PINNED).items() if info.pinned] == numbers
        for number in numbers:
            assert await self.blocks.get(number) == payload(number, SIZE)

    def remove_ballasts(self):
        for directory in (self.state, self.drive):
            (directory / ballast.NAME).unlink()


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    monkeypatch.setattr(erasure, "PERIOD_S", 0.01)
    monkeypatch.setattr(removals, "_RETRY_S", 0.01)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return FullDisk(tmp_path, monkeypatch)


@pytest.fixture(params=[False, True], ids=["pin directory", "drive"])
async def member(request, tmp_path):
    made = Member(tmp_path, has_drive=request.param)
    await made.start()
    await made.load()
    yield made
    await made.process._close()


with_drive = pytest.mark.parametrize("member", [True], indirect=True)


async def test_unpins_and_deletes_need_no_space_and_cost_no_other_pin(member, disk):
    disk.is_greedy = True
    disk.fill()
    await member.restart()
    await member.pin(*PINNED[::2], *range(200, 250), pinned=False)  # more than a page of marks
    await member.delete(PINNED[1], *range(200, 250))
    await member.restart()
    await member.assert_pinned(PINNED[3::2])
    assert not member.present([PINNED[1]])


@with_drive
async def test_a_delete_on_a_full_drive_costs_no_cached_block(member, disk, monkeypatch):
    monkeypatch.setattr(health, "CHECK_S", 3_600.0)  # so that the cache does not shrink
    await member.pin(*PINNED, pinned=False)
    await member.restart()
    disk.fill()
    await member.delete(CACHED[0])
    assert member.present(CACHED) == CACHED[1:]


async def test_the_pin_log_is_compacted_on_a_full_disk(member, disk, monkeypatch):
    monkeypatch.setattr(pin_log, "SUPERSEDED_MIN", 0)
    size_bytes = (member.state / pin_log.FILE).stat().st_size
    disk.fill()
    for _ in range(6):
        await member.pin(*PINNED)
    assert (member.state / pin_log.FILE).stat().st_size <= 3 * size_bytes


async def test_the_pin_log_is_appended_to_if_its_compaction_has_no_room(member, disk, monkeypatch):
    def replace_log(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(pin_log, "SUPERSEDED_MIN", -len(PINNED) * 2)
    monkeypatch.setattr(pin_log, "replace_log", replace_log)
    disk.fill()
    await member.pin(PINNED[0], pinned=False)
    await member.restart()
    await member.assert_pinned(PINNED[1:])


async def test_a_pin_that_finds_no_room_is_refused(member, disk):
    disk.fill()
    member.blocks.put(500)
    with pytest.raises(KvorumError):
        await member.pin(500)
    await member.assert_pinned(PINNED)


@with_drive
async def test_a_full_drive_evicts_around_its_pins(member, disk):
    used_bytes = disk.used_bytes()
    disk.fill()
    await member.store.measure()
    member.process._tiers.demoter.wake()
    await eventually_async(lambda: len(member.store.catalog) == len(PINNED))
    await eventually_async(lambda: disk.used_bytes() < used_bytes - len(CACHED) * SIZE * 0.9)
    await member.restart()
    await member.assert_pinned(PINNED)


@with_drive
@pytest.mark.parametrize("limit", ["cold_max", "quota"])
async def test_a_start_with_a_lower_limit_evicts_no_pin(member, limit):
    if limit == "quota":
        member.policy = Policy(1, quota_bytes=MIB)
        member.fields = {"cold_bytes_max": 16 * MIB}
    else:
        member.fields = {"cold_bytes_max": 4 * MIB}
    await member.restart()
    member.policy = Policy(1)
    await member.restart()
    await member.assert_pinned(PINNED)


async def test_without_ballast_a_full_disk_still_loses_no_other_pin(member, disk):
    member.remove_ballasts()
    disk.fill()
    with contextlib.suppress(KvorumError):
        await member.delete(PINNED[0])
    await eventually_async(lambda: not member.store.retention.removals.pending)
    disk.free()
    await member.restart()
    await member.assert_pinned(PINNED[1:])


@pytest.mark.parametrize(
    "operations", [("write",), ("fsync",), ("fdatasync",), ("pwritev", "ftruncate"), ("open",)]
)
async def test_a_failed_write_costs_no_pin_and_undoes_no_delete(member, operations, monkeypatch):
    faulty = FaultyDrive(member.drive, monkeypatch)
    faulty.fail(*operations)
    member.blocks.put(500)
    with contextlib.suppress(KvorumError):
        await member.pin(500)
    await member.delete(PINNED[-1], 500)
    await eventually_async(lambda: member.store.counters.disk_errors)
    member.time.pass_ms(600_000)  # beyond the changes that every start applies again
    await member.process._close()
    faulty.repair()
    await member.start()
    await member.assert_pinned(PINNED[:-1])
    assert not member.present([PINNED[-1], 500])


async def test_a_slow_drive_is_not_emptied_after_a_crash(member, monkeypatch):
    faulty = FaultyDrive(member.drive, monkeypatch)
    faulty.speed = 0
    drives = member.process._tiers._drives
    listed = (member.state / "cold_drives").read_bytes()
    faulty.stall("write")
    try:
        member.blocks.delete(PINNED[0])
        assert not await drives.sync(0.0)
        assert (member.state / "cold_drives").read_bytes() == listed
    finally:
        faulty.repair()


async def test_a_read_without_a_file_descriptor_drops_no_pin(member, monkeypatch):
    faulty = FaultyDrive(member.drive, monkeypatch)
    faulty.fail("open", code=errno.EMFILE)
    for number in PINNED:
        await member.blocks.get(number)
    assert faulty.faults
    faulty.repair()
    await member.assert_pinned(PINNED)
