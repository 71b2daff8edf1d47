"""Tiers on a real engine: evicted blocks stay readable, and deleted blocks never return."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from kvorum.core.errors import DeadlineError, InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.node.engine.events.base import Condition, Miss, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete, Tick
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.tiers.settings import TieringSettings
from kvorum.node.tiers.tiers import build_tiers
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.sizes import file_bytes
from tests.unit.node.tiers.tiered_driver import NO_HOOKS, SIZE, begin_restore, key, open_tiered


async def test_blocks_beyond_the_arena_are_read_from_the_disk(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(100))
    assert isinstance(tiered.ask(0), Cold)
    for number in range(100):
        assert tiered.is_present(number)
        assert await tiered.get(number) == payload(number, SIZE)
    status = tiered.tiers.status()
    assert status["promotion_promoted_blocks"] > 50
    assert status["demotion_copied_blocks"] == 100
    assert tiered.driver.engine.status().open_reads == 0
    await tiered.tiers.close()


async def test_many_readers_promote_a_block_once(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(60))
    found = await asyncio.gather(*(tiered.get(0) for _ in range(20)))
    assert found == [payload(0, SIZE)] * 20
    status = tiered.tiers.status()
    assert status["promotion_promoted_blocks"] == 1
    assert status["promotion_joined"] == 19
    await tiered.tiers.close()


async def test_promotion_timeout_leaves_the_block_cold_until_the_read_completes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = TieringSettings(period_s=0.005, promote_s_max=0.05)
    tiered = await open_tiered(tmp_path, settings=settings)
    await tiered.fill(range(60))
    real, release = os.preadv, threading.Event()

    def slow(fd: int, views: list[memoryview], offset: int) -> int:
        release.wait(20)
        return real(fd, views, offset)

    monkeypatch.setattr(os, "preadv", slow)
    assert isinstance(await tiered.get(0), Cold)
    assert tiered.tiers.status()["promotion_late"] == 1
    release.set()
    await eventually_async(lambda: tiered.ask(0) == payload(0, SIZE))
    await tiered.tiers.close()


@pytest.mark.parametrize("how", ["close", "crash"])
async def test_restart_restores_blocks_except_deleted_ones(tmp_path: Path, how: str) -> None:
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(60))
    gone = [key(number) for number in range(0, 60, 3)]
    tiered.driver.apply(
        Delete(SPACE, OPAQUE.digest(), tuple(gone), tuple(slot_of(one) for one in gone))
    )
    tiered.put(1, Condition.OVERWRITE, salt=1_000)
    await tiered.copied()
    if how == "close":
        await tiered.tiers.close()
    else:
        await tiered.tiers.sync()
        tiered.crash()
    again = await open_tiered(tmp_path)
    await eventually_async(lambda: again.tiers.status()["restored_records"] == 40)
    for number in range(60):
        found = await again.get(number)
        if number % 3 == 0:
            assert isinstance(found, Miss)
        else:
            assert found == payload(number + (1_000 if number == 1 else 0), SIZE)
    await again.tiers.close()


async def test_delete_is_durable_after_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = TieringSettings(period_s=0.005, settle_s_max=0.05)
    tiered = await open_tiered(tmp_path, settings=settings)
    await tiered.fill(range(10))
    await tiered.tiers.sync()
    real, release, synced = os.fsync, threading.Event(), list[str]()

    def slow(fd: int) -> None:
        release.wait(20)
        real(fd)
        synced.append(str(Path(f"/proc/self/fd/{fd}").readlink()))

    monkeypatch.setattr(os, "fsync", slow)
    tiered.driver.apply(Delete(SPACE, OPAQUE.digest(), (key(0),), (slot_of(key(0)),)))
    assert tiered.tiers.needs_sync
    with pytest.raises(DeadlineError) as caught:
        await tiered.tiers.sync()
    assert caught.value.limit == "0.05 s"
    assert tiered.tiers.needs_sync  # the sync is still running
    release.set()
    await eventually_async(lambda: not tiered.tiers.needs_sync)
    assert any(name.endswith(".dead") for name in synced)
    assert str(tmp_path) in synced  # the tombstones' file may be new
    await tiered.tiers.close()


async def test_a_flipped_bit_is_a_checksum_miss(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(60))
    for path in tmp_path.glob("*.seg"):
        damaged = bytearray(path.read_bytes())
        damaged[20_000] ^= 1  # in the first record's payload
        path.write_bytes(damaged)
    assert await tiered.get(0) is Miss.CHECKSUM
    assert not tiered.is_present(0)
    assert tiered.tiers.status()["promotion_corrupt"] == 1
    assert tiered.tiers.status()["corrupt_records"] == 1
    for number in range(1, 60):
        found = await tiered.get(number)
        assert found in (Miss.CHECKSUM, payload(number, SIZE))
    await tiered.tiers.close()


async def test_disk_errors_cause_misses_and_failed_demotions_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(60))

    def fail(*_: object) -> int:
        raise OSError(5, "no")

    monkeypatch.setattr(os, "preadv", fail)
    assert await tiered.get(0) is Miss.EVICTED
    monkeypatch.undo()
    assert tiered.tiers.status()["promotion_failed"] == 1
    assert tiered.tiers.status()["disk_errors"] == 1
    assert await tiered.get(1) == payload(1, SIZE)

    monkeypatch.setattr(os, "pwritev", fail)
    tiered.put(100)
    await eventually_async(lambda: tiered.tiers.status()["demotion_failed"] > 0)
    monkeypatch.undo()
    assert tiered.ask(100) == payload(100, SIZE)
    await eventually_async(lambda: not tiered.driver.engine.status().open_reads)
    await tiered.tiers.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_the_quota_turns_old_blocks_into_misses(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path, cold_bytes_max=8 * MIB)
    copying = tiered.tiers.demoter.counters
    for number in range(200):
        tiered.put(number)
        if number % 10 == 9:
            await eventually_async(lambda want=number - 5: copying.copied_blocks > want)  # type: ignore[misc]
    assert file_bytes(tmp_path) <= 8 * MIB
    found = [await tiered.get(number) for number in range(200)]
    kept = [number for number in range(200) if found[number] == payload(number, SIZE)]
    assert 40 <= len(kept) < 200
    assert {one for one in found if isinstance(one, Miss)} == {Miss.EVICTED}
    await tiered.tiers.close()


async def test_expiry_and_namespace_deletion_drop_cold_records(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path, policy=Policy(2, ttl_ms=10_000))
    await tiered.fill(range(20))
    await tiered.tiers.close()
    again = await open_tiered(tmp_path, policy=Policy(2, ttl_ms=10_000))
    await eventually_async(lambda: again.tiers.status()["restored_records"] == 20)
    again.time.pass_ms(20_000)
    again.driver.apply(Tick())
    assert not again.is_present(3)
    await eventually_async(lambda: again.tiers.status()["records"] == 0)
    await again.fill(range(5))
    again.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 2, deleted=True)))
    again.driver.apply(Tick())
    await eventually_async(lambda: again.tiers.status()["records"] == 0)
    await again.tiers.close()


async def test_blocks_of_a_recreated_namespace_are_not_restored(tmp_path: Path) -> None:
    """Goal: a namespace recreated while the node was down does not get its old blocks back."""
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(20))
    tiered.crash()
    again = await open_tiered(tmp_path, created=3)
    await eventually_async(lambda: again.tiers.status()["refused_records"] == 20)
    assert not any(map(again.is_present, range(20)))
    assert again.tiers.status()["records"] == 0
    await again.tiers.close()


async def test_restore_is_delayed_so_that_newer_namespace_records_apply_first(
    tmp_path: Path,
) -> None:
    """Goal: a block deleted while the node was down is not served even briefly.

    Method: the node remembers the namespace, and later learns that it was recreated.
    """
    tiered = await open_tiered(tmp_path)
    await tiered.fill(range(20))
    tiered.crash()
    again = await open_tiered(tmp_path, restores=False)
    await asyncio.sleep(0.1)
    assert not any(map(again.is_present, range(20)))
    again.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 1, created=2)))
    begin_restore(again.driver, again.tiers)
    await eventually_async(lambda: again.tiers.status()["refused_records"] == 20)
    assert not any(map(again.is_present, range(20)))
    await again.tiers.close()


async def test_close_starts_no_demotion_round_after_the_drain_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Goal: a node exits before it is killed. Method: a round outlasts the drain time."""
    settings = TieringSettings(demote_bytes_max=1, drain_s=0.1)
    tiered = await open_tiered(tmp_path, settings=settings)
    for number in range(8):
        tiered.put(number)
    store, rounds = tiered.tiers._drives.all[0].store, list[int]()
    write = store.write

    async def write_slowly(items: Any) -> Any:
        rounds.append(len(items))
        await asyncio.sleep(0.3)
        return await write(items)

    monkeypatch.setattr(store, "write", write_slowly)
    await tiered.tiers.close()
    assert len(rounds) == 1


async def test_copy_of_a_block_deleted_during_demotion_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiered = await open_tiered(tmp_path)
    store = tiered.tiers._drives.all[0].store
    write = store.write

    async def delete_meanwhile(items: Any) -> Any:
        answers = await write(items)
        tiered.driver.apply(Delete(SPACE, OPAQUE.digest(), (key(0),), (slot_of(key(0)),)))
        return answers

    monkeypatch.setattr(store, "write", delete_meanwhile)
    tiered.put(0)
    await eventually_async(lambda: tiered.tiers.status()["demotion_outdated"] == 1)
    assert tiered.tiers.status()["records"] == 0
    monkeypatch.undo()
    await tiered.tiers.close()
    again = await open_tiered(tmp_path)
    await eventually_async(lambda: again.tiers.demoter.knows_use)
    assert again.tiers.status()["records"] == 0
    await again.tiers.close()


async def test_close_demotes_blocks_that_have_no_copy_yet(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    for number in range(20):
        tiered.put(number)
    await tiered.tiers.close()
    again = await open_tiered(tmp_path)
    await eventually_async(lambda: again.tiers.status()["restored_records"] == 20)
    assert await again.get(7) == payload(7, SIZE)
    await again.tiers.close()


async def test_tiers_need_a_directory_and_a_minimum_size(tmp_path: Path) -> None:
    tiered = await open_tiered(tmp_path)
    assert (
        build_tiers(tiered.driver, NO_HOOKS, cold_dirs=[], cold_bytes_max=0, state_dir=tmp_path)
        is None
    )
    with pytest.raises(InvalidArgumentError) as caught:
        build_tiers(
            tiered.driver,
            NO_HOOKS,
            cold_dirs=[str(tmp_path)],
            cold_bytes_max=MIB - 1,
            state_dir=tmp_path,
        )
    assert caught.value.field == "cold_max"
    await tiered.tiers.close()
