"""A hung, slow or failing drive delays nothing else, and never brings a deleted block back."""

import asyncio
import errno
import threading

import pytest

from kvorum.node.engine.events.base import Condition, Miss
from kvorum.node.engine.events.tiers import Cold, Purpose
from kvorum.node.tiers.cold import health
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.node.tiers.cold.segments.threads import IoThreads, transfer
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.fake_node import MIB, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.cold.faulty_drive import OPERATIONS, FaultyDrive
from tests.unit.node.tiers.cold.test_drives import on_drive, served
from tests.unit.node.tiers.tiered_driver import SIZE, key, open_tiered

ONLY_AT_START = {"lstat", "mkdir", "list", "flock", "ftruncate"}


@pytest.fixture
def faulty(tmp_path, monkeypatch):
    drive = FaultyDrive(tmp_path / "b", monkeypatch)
    yield drive
    drive.repair()


async def start(folder, names="ab"):
    directories = [folder / name for name in names]
    tiered = await open_tiered(
        *directories, memory=2 * MIB, cold_bytes_max=32 * MIB, state_dir=folder / "state"
    )
    await eventually_async(lambda: tiered.tiers.demoter.knows_use)
    return tiered


async def suspend(tiered, faulty):
    """Let a stall last for long enough to suspend the drive, and no longer."""
    await eventually_async(lambda: faulty._stalled)
    tiered.tiers._drives.all[1].threads.advance(health.SUSPEND_S)
    await eventually_async(lambda: tiered.conditions() == [("b", "hung")])


def cases():
    for operation in OPERATIONS:
        for when in ("start",) if operation in ONLY_AT_START else ("start", "running"):
            marks = () if (operation, when) == ("fsync", "running") else pytest.mark.slow
            yield pytest.param(operation, when, marks=marks)


@pytest.mark.parametrize("fault", ["stall", "fail"])
@pytest.mark.parametrize(("operation", "when"), list(cases()))
async def test_fault_in_any_operation_costs_only_that_drives_blocks(
    tmp_path, faulty, operation, when, fault
):
    """Method: recover, read, delete, overwrite, erase, write and stop, with the fault."""
    tiered = await start(tmp_path)
    await tiered.fill(range(50))
    healthy, own = on_drive(tiered, 0, range(50)), on_drive(tiered, 1, range(50))
    tiered.crash()
    faulty.on_loop.clear()
    if when == "start":
        getattr(faulty, fault)(operation)
    tiered = await start(tmp_path)
    if when == "running":
        getattr(faulty, fault)(operation)

    found = await tiered.get(own[-1])
    assert isinstance(found, Miss | Cold) or found == payload(own[-1], SIZE)
    deleted = [healthy.pop(), *own[:15]]
    tiered.delete(*deleted)
    tiered.put(own[-2], Condition.OVERWRITE, salt=1_000)
    await tiered.tiers.sync()
    await tiered.fill(range(100, 130))
    await eventually_async(lambda: not tiered.count("erase_lag_s"))
    assert await served(tiered, healthy) == healthy
    if operation == "statvfs":
        await eventually_async(lambda: faulty.faults)
    await tiered.tiers.close()
    assert faulty.faults
    assert not faulty.on_loop

    faulty.repair()
    await eventually_async(lambda: all(one.name != "cold" for one in threading.enumerate()))
    await asyncio.sleep(0)  # for the results of the calls that returned
    again = await start(tmp_path)
    assert await served(again, [*deleted, own[-2], *healthy]) == healthy
    assert again.conditions() == []
    await again.tiers.close()


@pytest.mark.parametrize(
    ("code", "condition"), [(None, "hung"), (errno.EROFS, "read_only"), (errno.EIO, "errors")]
)
async def test_node_starts_without_its_only_drive(tmp_path, faulty, code, condition):
    faulty.stall() if code is None else faulty.fail("open", code=code)
    tiered = await start(tmp_path, "b")
    assert tiered.conditions() == [("b", condition)]
    for number in range(40):
        tiered.put(number)
    assert await tiered.get(39) == payload(39, SIZE)
    assert tiered.tiers.next_round() is None
    await tiered.tiers.close()


async def test_short_stall_delays_no_delete_and_costs_no_block(tmp_path, faulty):
    tiered = await start(tmp_path)
    await tiered.fill(range(50))
    first, second, *_ = on_drive(tiered, 1, range(50))
    listed = DriveList(tmp_path / "state").read
    faulty.speed = 0
    faulty.stall()
    tiered.delete(first)
    await tiered.tiers._drives.sync(0.0)
    assert listed() == [tiered.tiers._drives.all[0].id]  # so a crash now would empty the drive
    await suspend(tiered, faulty)
    assert isinstance(await tiered.get(second), Cold)
    await tiered.fill(range(50, 60))

    faulty.repair()
    await eventually_async(lambda: not tiered.conditions() and not tiered.tiers.needs_sync)
    tiered.crash()
    again = await start(tmp_path)
    assert await served(again, range(60)) == [one for one in range(60) if one != first]
    await again.tiers.close()


async def test_hung_read_releases_its_reader_but_keeps_its_memory(tmp_path, faulty):
    tiered = await start(tmp_path)
    await tiered.fill(range(50))
    number = on_drive(tiered, 1, range(50))[0]
    faulty.stall("preadv")
    assert isinstance(await tiered.get(number), Cold | Miss)
    await eventually_async(lambda: not tiered.is_present(number))
    await tiered.fill(range(100, 140))
    assert tiered.driver.engine.status().open_writes == 1
    faulty.repair()
    await eventually_async(lambda: not tiered.driver.engine.status().open_writes)
    assert len(await served(tiered, range(139, 99, -1))) == 40
    check_invariants(tiered.driver.engine)
    await tiered.tiers.close()


async def test_read_ahead_does_not_queue_behind_another_drive(tmp_path, faulty):
    tiered = await open_tiered(tmp_path / "a", tmp_path / "b", memory=6 * MIB)
    await tiered.fill(range(120))
    healthy, own = on_drive(tiered, 0, range(50)), on_drive(tiered, 1, range(50))
    faulty.speed = 0
    faulty.stall("preadv")
    for number in [*own, healthy[0]]:
        tiered.tiers.read_ahead(SPACE, [key(number)], Purpose.LOOKUP)
    await eventually_async(lambda: tiered.ask(healthy[0]) == payload(healthy[0], SIZE))
    assert all(isinstance(tiered.ask(number), Cold) for number in own)
    faulty.repair()
    await tiered.tiers.close()


async def test_idle_drive_that_turns_read_only_is_read_until_it_fails(tmp_path, faulty):
    tiered = await start(tmp_path, "b")
    await tiered.fill(range(30))
    faulty.fail("statvfs", code=errno.EROFS)
    await eventually_async(lambda: tiered.conditions() == [("b", "read_only")])
    assert await tiered.get(0) == payload(0, SIZE)
    tiered.tiers._drives.all[0].health._suspended_s += health.FAIL_S
    await eventually_async(lambda: tiered.count("failed_drives") and not tiered.is_present(1))
    await tiered.tiers.close()


@pytest.mark.parametrize(("bytes_s", "fault"), [(2 * MIB, "slow"), (20 * MIB, None)])
async def test_busy_drive_is_suspended_only_below_the_lowest_rate(tmp_path, bytes_s, fault):
    threads, step = IoThreads(1), threading.Barrier(2, timeout=30)
    state = health.DriveHealth(tmp_path, threads)

    def transfer_for_a_second():
        with transfer(bytes_s):
            step.wait()
            step.wait()

    for _ in range(20):
        call = asyncio.ensure_future(threads.run(transfer_for_a_second))
        await asyncio.sleep(0)
        step.wait()
        state.advance(1.0, health.FAIL_S)
        step.wait()
        await call
    threads.close()
    assert state.fault == fault
