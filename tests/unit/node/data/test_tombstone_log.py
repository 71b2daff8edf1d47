"""TombstoneLog: after a crash, each delete is restored or covered by its slot's watermark."""

from __future__ import annotations

import errno
import itertools
import os
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.data import tombstone_log
from kvorum.node.data.tombstone_log import TombstoneLog
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.index.tombstones import Tombstone
from tests.unit.node.fake_node import OPAQUE, SPACE

RECORD = NamespaceRecord(SPACE, OPAQUE, Policy(2), 1, created=7)
RECORD_BYTES = 102


def tombstone(number: int) -> Tombstone:
    return Tombstone(bytes([number]) * 64, number % 3, 1_000 + number, number)


def opened(directory: Path, records_max: int = 4) -> TombstoneLog:
    log = TombstoneLog(directory, records_max)
    log.open(now_ms=9)
    return log


def log_with(directory: Path, *numbers: int) -> TombstoneLog:
    log = opened(directory)
    for number in numbers:
        log.append(RECORD, tombstone(number))
    return log


def test_each_tombstone_is_restored_once_after_a_restart(tmp_path: Path) -> None:
    log_with(tmp_path, 1, 2)  # killed: neither synced nor closed
    log_with(tmp_path, 3).close()
    log = opened(tmp_path)
    assert log.take_restored(replace(RECORD, created=8)) == []  # another namespace of that name
    assert log.take_restored(replace(RECORD, revision=5)) == [tombstone(n) for n in (1, 2, 3)]
    assert log.take_restored(RECORD) == []
    assert log.forgotten == {}


async def test_rotation_keeps_the_latest_dropped_timestamp_per_slot(tmp_path: Path) -> None:
    log = log_with(tmp_path, *range(14))
    assert len(list(tmp_path.iterdir())) == 4
    await log.sync()
    assert len(list(tmp_path.iterdir())) == 2
    for again in (log, opened(tmp_path)):
        assert again.forgotten == {0: 1_006, 1: 1_007, 2: 1_005}
    assert again.take_restored(RECORD) == [tombstone(n) for n in range(8, 14)]


def test_a_quiet_namespace_keeps_its_records_for_a_week(tmp_path: Path) -> None:
    log, quiet = opened(tmp_path, 8), replace(RECORD, created=8)
    log.append(quiet, tombstone(1))
    for number in range(2, 60):
        log.append(RECORD, tombstone(number))
    log.close()
    log = opened(tmp_path, 8)
    assert set(log.take_restored(quiet)) == {tombstone(1)}
    assert (log.watermark(quiet), log.watermark(RECORD) > 0) == (0, True)
    for number in range(60, 90):
        log.append(RECORD, tombstone(number)._replace(noted_ms=tombstone_log.RETAINED_MS + 2))
    assert log.watermark(quiet) == tombstone(1).clock


@pytest.mark.parametrize("keeps_up", [False, True])
async def test_a_reader_gets_watermarks_only_for_what_it_misses(tmp_path: Path, keeps_up) -> None:
    log, numbers = log_with(tmp_path, 1), iter(range(2, 30))
    read, watermarks, position = set(), tombstone_log.LogWatermarks(), None
    while position != 0:
        records, position, _ = await log.read(0, position or 0)
        changes, found = tombstone_log.decode_page(records)
        read.update(one for _, one in changes)
        watermarks.merge(found)
        for number in itertools.islice(numbers, 1 if keeps_up else 14):
            log.append(RECORD, tombstone(number))
    assert log.forgotten
    assert bool(watermarks) != keeps_up
    for one in map(tombstone, range(1, 30)):
        assert one in read or one.clock <= watermarks.slots[one.slot]


def test_watermarks_of_a_release_without_those_of_namespaces_apply_to_all(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.forget(tombstone_log.LogWatermarks({1: 77}))
    log.close()
    assert opened(tmp_path).watermark(RECORD) == 77


@pytest.mark.parametrize("left", [1, 50, RECORD_BYTES - 1])
def test_torn_record_is_truncated_on_open(tmp_path: Path, left: int) -> None:
    log_with(tmp_path, 1, 2).close()
    (path,) = tmp_path.iterdir()
    os.truncate(path, RECORD_BYTES + left)
    log_with(tmp_path, 3).close()
    log = opened(tmp_path)
    assert log.take_restored(RECORD) == [tombstone(1), tombstone(3)]
    assert log.forgotten == {}


def test_corrupt_record_raises_the_watermark_of_every_slot(tmp_path: Path) -> None:
    log_with(tmp_path, 1, 2, 3).close()
    (path,) = tmp_path.iterdir()
    data = bytearray(path.read_bytes())
    data[RECORD_BYTES + 30] ^= 1
    path.write_bytes(data)
    log = opened(tmp_path)
    assert log.forgotten == dict.fromkeys(range(limits.SLOTS), 9 << 16)
    assert log.take_restored(RECORD) == [tombstone(1), tombstone(3)]


async def test_failed_sync_is_recovered_in_a_new_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Goal: records that a failed sync may have lost are covered by a watermark in a new file."""
    log = log_with(tmp_path, 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", _fail)
        for _ in range(2):
            with pytest.raises(UnavailableError, match="EIO"):
                await log.sync()
            assert log.needs_sync
    await log.sync()
    assert not log.needs_sync
    for path in sorted(tmp_path.iterdir())[:-1]:
        os.truncate(path, 0)
    assert opened(tmp_path).forgotten == {1: 1_001}


async def test_delete_lost_to_a_full_disk_is_covered_by_the_watermark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_all_but_one(fd, data):
        if len(data) == 1:
            raise OSError(errno.ENOSPC, "full")
        return write(fd, data[:-1])

    log, write = log_with(tmp_path, 1), os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_all_but_one)
        log.append(RECORD, tombstone(2))
        with pytest.raises(UnavailableError, match="ENOSPC"):
            await log.sync()
    await log.sync()
    again = opened(tmp_path)
    assert again.take_restored(RECORD) == [tombstone(1)]
    assert again.forgotten == {2: 1_002}


def test_unusable_directory_is_an_error_that_names_state_dir(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(InvalidArgumentError) as caught:
        opened(tmp_path / "file")
    assert caught.value.field == "state_dir"


def test_log_holds_as_many_tombstones_as_the_engine() -> None:
    from kvorum.node.engine.settings import EngineSettings  # noqa: PLC0415

    assert EngineSettings(capacity_bytes=4096).tombstones_max <= tombstone_log.RECORDS_MAX


def _fail(_: int) -> None:
    raise OSError(5, "no")
