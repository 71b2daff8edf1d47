"""The payload of a dropped record leaves the files, and nothing else does."""

import pytest

from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Tick
from kvorum.node.tiers.cold.segments import erasure
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import OPAQUE, SPACE
from tests.unit.node.tiers.blocks import MIB, block, crash, open_cold_store, payload
from tests.unit.node.tiers.tiered_driver import SIZE, open_tiered


def on_disk(directory, numbers, size=65_536, step=1_000):
    """Return the blocks whose first or last bytes are in any file."""
    data = b"".join(path.read_bytes() for path in directory.iterdir())
    payloads = {number: payload(number * step, size) for number in numbers}
    return [number for number, one in payloads.items() if one[:32] in data or one[-32:] in data]


@pytest.mark.parametrize("has_holes", [True, False])
@pytest.mark.parametrize("size", [100, 4_000, 70_000])
async def test_erased_file_without_an_index_keeps_its_other_records(
    tmp_path, monkeypatch, size, has_holes
):
    if not has_holes:
        monkeypatch.setattr("kvorum.node.tiers.cold.segments.io.punch_hole", lambda *_: False)
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(6), size=size)
    for handle in handles[::2]:
        opened.store.drop(handle)
    await opened.store.eraser.erase()
    assert on_disk(tmp_path, range(6), size) == [1, 3, 5]
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert again.numbers() == {1, 3, 5}
    assert again.store.counters.corrupt_records == 0
    await again.store.close()


async def test_start_erases_what_the_last_process_left_and_only_once(tmp_path):
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(6))
    await opened.store.eraser.close()
    opened.store.drop(handles[0])
    await opened.store.close()
    assert on_disk(tmp_path, [0]) == [0]
    again = await open_cold_store(tmp_path, refuse=[1])
    assert again.store.eraser.lag_s > 0
    await again.store.eraser.erase()
    await again.store.close()
    assert on_disk(tmp_path, range(6)) == [2, 3, 4, 5]
    third = await open_cold_store(tmp_path)
    assert third.store.eraser.lag_s == 0
    assert third.store.catalog.file_bytes == pytest.approx(
        again.store.catalog.file_bytes, abs=8_192
    )
    await third.store.close()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("size", "count"), [(200_000, 3), (1_000, 100)])
async def test_full_drive_reuses_the_space_of_dead_records_before_it_evicts(tmp_path, size, count):
    opened = await open_cold_store(tmp_path, bytes_max=4 * MIB, segment_bytes=MIB // 2)
    for first in range(0, 10 * count, count):
        handles = await opened.write(*range(first, first + count), size=size)
        for handle in handles[1:]:
            opened.store.drop(handle)
        await opened.store.reclaim(lambda *_: [])
    assert opened.store.counters.device_bytes > 3.5 * MIB
    assert opened.lost == []
    await opened.store.close()


async def test_read_of_an_erased_record_is_no_disk_error(tmp_path):
    opened = await open_cold_store(tmp_path)
    [handle] = await opened.write(0)
    opened.store.drop(handle)
    await opened.store.eraser.erase()
    assert await opened.store.read([(handle, *block(0))]) != [None]
    assert (opened.store.counters.disk_errors, opened.store.counters.corrupt_records) == (0, 0)
    await opened.store.close()


async def test_status_shows_a_lag_until_a_deleted_namespace_is_erased(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "PERIOD_S", 0.01)
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(10))
    assert tiered.count("erase_lag_s") == 0
    assert len(on_disk(tmp_path, range(10), SIZE, step=1)) == 10
    tiered.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 2, deleted=True)))
    assert tiered.count("erase_lag_s") > 0
    tiered.driver.apply(Tick())
    await eventually_async(lambda: tiered.count("erase_lag_s") == 0)
    assert on_disk(tmp_path, range(10), SIZE, step=1) == []
    await tiered.tiers.close()


def test_lag_counts_from_the_start_of_a_purge_until_its_last_record_is_erased():
    lag = erasure.ErasureLag()
    lag.update(0.0, 100.0, is_purging=True)
    assert lag.update(2.0, 150.0, is_purging=False) == 50.0
    assert lag.update(2.0, 151.0, is_purging=False) == 51.0
    assert lag.update(2.0, 153.0, is_purging=False) == 2.0
