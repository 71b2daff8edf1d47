"""Write-behind: blocks outlive the node in a remote store, and deletes reach that store too."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.core.owners import pack_owner, salt_tag, user_tag
from kvorum.node.engine.events.base import Condition, Miss, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.store import RemoteStore, path_of
from kvorum.node.tiers.remote.watermark import DeleteWatermark
from kvorum.node.tiers.settings import RemoteSettings
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import OPAQUE, SPACE
from tests.unit.node.tiers.blocks import block, payload
from tests.unit.node.tiers.tiered_driver import SIZE, TieredDriver, key, open_tiered


async def open_persistent(tmp_path: Path, node: str) -> TieredDriver:
    return await open_tiered(tmp_path / node, cold_store=f"file://{tmp_path / 'objects'}")


def delete(tiered: TieredDriver, *numbers: int) -> None:
    keys = tuple(key(number) for number in numbers)
    tiered.driver.apply(Delete(SPACE, OPAQUE.digest(), keys, tuple(map(slot_of, keys))))


async def stored(tiered: TieredDriver, count: int) -> None:
    await eventually_async(lambda: tiered.tiers.status()["remote_stored_blocks"] >= count)


async def objects(tmp_path: Path) -> set[bytes]:
    store = open_store(f"file://{tmp_path / 'objects'}", RemoteSettings())
    return {name.key async for name in store.names(SPACE)}


async def test_another_node_finds_blocks_at_the_second_lookup(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    for number in range(10):
        first.put(number)
    await stored(first, 10)
    await first.tiers.close()

    second = await open_persistent(tmp_path, "second")
    assert not second.is_present(3)
    await eventually_async(lambda: second.is_present(3))
    assert second.ask(3) == payload(3, SIZE)
    assert not second.is_present(99)
    await eventually_async(lambda: second.tiers.status()["remote_recall_misses"] == 1)
    await second.tiers.close()


async def test_deleted_block_is_removed_from_the_remote_store_and_not_recalled(
    tmp_path: Path,
) -> None:
    first = await open_persistent(tmp_path, "first")
    for number in range(4):
        first.put(number)
    await stored(first, 4)
    delete(first, 0, 1)
    await eventually_async(lambda: first.tiers.status()["remote_deleted"] == 2)
    assert await objects(tmp_path) == {key(2), key(3)}
    assert not first.is_present(0)
    remote = first.tiers._remote
    assert remote is not None
    remote.recall_soon(SPACE, [key(0)])
    await eventually_async(lambda: first.tiers.status()["remote_recall_misses"] == 1)
    assert first.ask(0) is Miss.INVALIDATED
    await first.tiers.close()
    assert not (tmp_path / "first" / "deletes.waiting").exists()


async def test_an_overwritten_block_is_replaced(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    first.put(0)
    await stored(first, 1)
    first.put(0, Condition.OVERWRITE, salt=500)
    await stored(first, 2)
    await first.tiers.close()
    second = await open_persistent(tmp_path, "second")
    second.is_present(0)
    await eventually_async(lambda: second.is_present(0))
    assert second.ask(0) == payload(500, SIZE)
    await second.tiers.close()


async def test_deleting_a_namespace_deletes_its_remote_objects(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    for number in range(4):
        first.put(number)
    await stored(first, 4)
    first.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 2, deleted=True)))
    await eventually_async(lambda: first.tiers.status()["remote_deleted"] == 4)
    assert await objects(tmp_path) == set()
    await first.tiers.close()


async def test_block_stored_before_lost_deletes_is_not_recalled(tmp_path: Path) -> None:
    """Method: leave the marker that a process leaves when it is killed with deletes waiting."""
    first = await open_persistent(tmp_path, "first")
    first.put(0)
    await stored(first, 1)
    await first.tiers.close()
    directory = tmp_path / "second"
    directory.mkdir()
    (directory / "deletes.waiting").touch()
    second = await open_persistent(tmp_path, "second")
    assert not second.is_present(0)
    await eventually_async(lambda: second.tiers.status()["remote_recall_refused"] == 1)
    assert not second.is_present(0)
    await second.tiers.close()


async def test_remote_outage_does_not_block_reads_and_uploads_resume_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.node.tiers.remote.write_behind._PAUSE_S", 0.01)
    first = await open_persistent(tmp_path, "first")
    remote = first.tiers._remote
    assert remote is not None
    assert isinstance(remote._store, RemoteStore)
    backend = remote._store._backend

    async def fail(*_: object) -> None:
        raise ConnectionError

    monkeypatch.setattr(backend, "put", fail)
    monkeypatch.setattr(remote._store._breakers["put"], "_wait_s", 0.0)
    first.put(0)
    await first.copied()
    await eventually_async(lambda: first.tiers.status()["remote_failed"] >= 1)
    assert first.ask(0) == payload(0, SIZE)
    monkeypatch.undo()
    await stored(first, 1)
    await first.tiers.close()


async def test_upload_queue_overflow_drops_the_oldest_blocks(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    remote = first.tiers._remote
    assert remote is not None
    object.__setattr__(remote._settings, "queue_bytes_max", 2 * SIZE)
    for number in range(5):  # one round of demotion
        first.put(number)
    await eventually_async(lambda: first.tiers.status()["remote_overflowed"] == 3)
    await stored(first, 2)
    assert await objects(tmp_path) == {key(3), key(4)}
    await first.tiers.close()


@pytest.mark.parametrize("name", ["recall.floor", "deletes.waiting"])
async def test_watermark_of_an_earlier_release_moves_to_the_state_directory(tmp_path, name):
    (tmp_path / "cold").mkdir()
    (tmp_path / "cold" / name).write_text("7")
    tiered = await open_tiered(tmp_path / "cold", state_dir=tmp_path)
    await DeleteWatermark(tmp_path).adopt(tiered.tiers._drives.all[0], 9)
    await tiered.tiers.close()
    again = DeleteWatermark(tmp_path)
    again.start(11)
    assert again.floor_ms == (7 if name == "recall.floor" else 9)
    assert not (tmp_path / "cold/deletes.waiting").exists()


def test_delete_watermark_survives_a_restart(tmp_path: Path) -> None:
    floor = DeleteWatermark(tmp_path)
    floor.start(5)
    assert floor.floor_ms == 0
    floor.mark()
    again = DeleteWatermark(tmp_path)
    again.start(7)
    assert again.floor_ms == 7
    third = DeleteWatermark(tmp_path)
    third.start(9)
    assert third.floor_ms == 7


@pytest.mark.parametrize("name", ["recall.floor", "deletes.waiting"])
def test_unreadable_watermark_is_not_taken_for_none(tmp_path, name):
    (tmp_path / name).symlink_to(name)  # `stat` fails, also for root
    with pytest.raises(InvalidArgumentError, match="cannot read or write the delete watermark"):
        DeleteWatermark(tmp_path).start(5)


async def test_a_full_delete_queue_costs_only_the_namespace_that_has_filled_it(tmp_path) -> None:
    first = await open_persistent(tmp_path, "first")
    remote, busy = first.tiers._remote, SPACE._replace(name="busy")
    object.__setattr__(remote._settings, "deletes_max", 4)
    for number in range(2):
        first.put(number)
    await stored(first, 2)
    for number in range(9):
        await remote._store._backend.put(path_of(ColdName(busy, key(number))), b"")
    delete(first, 0)
    for number in range(9):
        remote.delete_soon(busy, key(number))
    assert first.tiers.status()["remote_deletes_lost"] == 8
    await eventually_async(lambda: not remote.is_purging)
    assert [name async for name in remote._store.names(busy)] == []
    assert await objects(tmp_path) == {key(1)}
    assert remote.watermark.floor_ms == 0
    await first.tiers.close()


async def test_a_purge_larger_than_the_delete_queue_loses_no_delete(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    remote = first.tiers._remote
    object.__setattr__(remote._settings, "deletes_max", 4)
    for number in range(40):
        await remote._store._backend.put(path_of(ColdName(SPACE, key(number))), b"")
    remote.purge_soon(SPACE)
    await eventually_async(lambda: not (tmp_path / "first" / "deletes.waiting").exists())
    assert await objects(tmp_path) == set()
    assert remote.watermark.floor_ms == 0
    await first.tiers.close()


async def test_refused_deletes_do_not_stop_uploads(tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr("kvorum.node.tiers.remote.write_behind._CLOSE_S", 0.01)
    first = await open_persistent(tmp_path, "first")

    async def deny(_: str) -> None:
        raise PermissionError

    monkeypatch.setattr(first.tiers._remote._store._backend, "delete", deny)
    delete(first, 100, 101, 102)
    await eventually_async(lambda: first.tiers.status()["remote_deletes_failed"] >= 3)
    first.put(0)
    await stored(first, 1)
    assert caplog.text.count("remote store failing") == 1
    await first.tiers.close()
    assert (tmp_path / "first" / "deletes.waiting").exists()


async def test_downloads_are_batched_by_size(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("kvorum.node.tiers.remote.write_behind._BATCH_BYTES", 2 * SIZE)
    first = await open_persistent(tmp_path, "first")
    for number in range(5):
        first.put(number)
    await stored(first, 5)
    await first.tiers.close()
    second = await open_persistent(tmp_path, "second")
    remote, batches = second.tiers._remote, []
    get = remote._store.get

    async def counted(names, timeout_s):
        batches.append(len(names))
        return await get(names, timeout_s)

    monkeypatch.setattr(remote._store, "get", counted)
    remote.recall_soon(SPACE, [key(number) for number in range(5)])
    await eventually_async(lambda: second.tiers.status()["remote_recalled"] == 5)
    assert batches == [1, 2, 2]  # the first shows how large the blocks are
    await second.tiers.close()


async def test_uploads_carry_the_rest_of_the_ttl(tmp_path: Path, monkeypatch) -> None:
    first, lifetimes = await open_persistent(tmp_path, "first"), []

    async def put(_path: str, _data: bytes, ttl_ms: int) -> None:
        lifetimes.append(ttl_ms)

    monkeypatch.setattr(first.tiers._remote._store._backend, "put", put)
    first.put(0)
    await stored(first, 1)
    first.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2, ttl_ms=90_000), 2)))
    first.put(1)
    await stored(first, 2)
    assert lifetimes[0] == 0 < lifetimes[1] <= 90_000
    await first.tiers.close()


async def test_the_marker_is_synced_and_outlives_an_unsynced_floor(
    tmp_path: Path, monkeypatch
) -> None:
    synced = []
    monkeypatch.setattr("kvorum.node.tiers.remote.watermark.sync_path", synced.append)
    watermark, marker = DeleteWatermark(tmp_path), tmp_path / "deletes.waiting"
    watermark.mark()
    assert watermark.needs_sync
    watermark.raise_to(7)
    watermark.unmark()
    assert marker.exists()
    await watermark.sync()
    assert synced == [marker, tmp_path]
    watermark.unmark()
    assert not marker.exists()
    assert (tmp_path / "recall.floor").read_text() == "7"


async def test_a_delete_waits_for_the_marker(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    delete(first, 100)
    assert first.tiers.needs_sync
    await first.tiers.sync()
    assert not first.tiers.needs_sync
    await first.tiers.close()


async def test_an_erasure_deletes_objects_that_no_node_has(tmp_path: Path) -> None:
    store = open_store(f"file://{tmp_path / 'objects'}", RemoteSettings())
    owners = [
        pack_owner(salt_tag("salt"), user_tag("ann", "trip")),
        pack_owner(0, user_tag("ann", "taxes")),
        pack_owner(salt_tag("salt"), user_tag("bob", "trip")),
        b"",
    ]
    values = []
    for number, owner in enumerate(owners):
        made, parts = block(number, namespace=SPACE)
        values.append(ColdValue(made._replace(owner=owner), parts))
    assert await store.put(values, 20.0) == [None] * 4
    node = await open_persistent(tmp_path, "node")

    async def left_after(tag: int) -> list[bytes]:
        await node.tiers.erase_remote(SPACE, tag)
        found = await store.get([value.name for value in values], 20.0)
        return [value.block.owner for value in found if value is not None]

    assert await left_after(user_tag("ann", "taxes")) == [owners[0], *owners[2:]]
    assert await left_after(user_tag("ann")) == owners[2:]
    assert await left_after(salt_tag("salt")) == owners[3:]
    node.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 2, deleted=True)))
    await eventually_async(lambda: not any(x.is_file() for x in (tmp_path / "objects").rglob("*")))
    await node.tiers.close()
