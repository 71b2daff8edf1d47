"""Persistence: blocks outlive the node in another store, and deletes reach that store, too."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.core.keys import slot_of
from kvorum.node.engine.events import (
    ApplyNamespace,
    Condition,
    Delete,
    Miss,
    NamespaceRecord,
    Policy,
)
from kvorum.node.tiers.remote.store import RemoteStore
from kvorum.node.tiers.remote.write_behind import DeleteWatermark
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.node.tiers.stores import ColdName, open_store
from tests.unit.node.stand import OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.shelves import SIZE, Shelves, key, open_shelves, until


async def open_persistent(tmp_path: Path, node: str) -> Shelves:
    return await open_shelves(tmp_path / node, cold_store=f"file://{tmp_path / 'objects'}")


def delete(shelves: Shelves, *numbers: int) -> None:
    keys = tuple(key(number) for number in numbers)
    shelves.driver.tell(Delete(SPACE, OPAQUE.digest(), keys, tuple(map(slot_of, keys))))


async def stored(shelves: Shelves, count: int) -> None:
    await until(lambda: shelves.tiers.status()["remote_stored_blocks"] >= count)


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
    await until(lambda: second.is_present(3))
    assert second.ask(3) == payload(3, SIZE)
    assert not second.is_present(99)
    await until(lambda: second.tiers.status()["remote_recall_misses"] == 1)
    await second.tiers.close()


async def test_a_deleted_block_goes_everywhere_and_stays_away(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    for number in range(4):
        first.put(number)
    await stored(first, 4)
    delete(first, 0, 1)
    await until(lambda: first.tiers.status()["remote_deleted"] == 2)
    assert await objects(tmp_path) == {key(2), key(3)}
    assert not first.is_present(0)
    persistence = first.tiers._remote
    assert persistence is not None
    persistence.recall_soon(SPACE, [key(0)])
    await until(lambda: first.tiers.status()["remote_recall_misses"] == 1)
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
    await until(lambda: second.is_present(0))
    assert second.ask(0) == payload(500, SIZE)
    await second.tiers.close()


async def test_a_namespace_that_goes_takes_its_objects_along(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    for number in range(4):
        first.put(number)
    await stored(first, 4)
    first.driver.tell(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 2, deleted=True)))
    await until(lambda: first.tiers.status()["remote_deleted"] == 4)
    assert await objects(tmp_path) == set()
    await first.tiers.close()


async def test_what_was_stored_before_lost_deletes_is_not_taken_back(tmp_path: Path) -> None:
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
    await until(lambda: second.tiers.status()["remote_recall_refused"] == 1)
    assert not second.is_present(0)
    await second.tiers.close()


async def test_a_store_that_is_down_delays_nobody_and_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.node.tiers.remote.write_behind._PAUSE_S", 0.01)
    first = await open_persistent(tmp_path, "first")
    persistence = first.tiers._remote
    assert persistence is not None
    assert isinstance(persistence._store, RemoteStore)
    backend = persistence._store._backend

    async def fail(*_: object) -> None:
        raise ConnectionError

    monkeypatch.setattr(backend, "put", fail)
    monkeypatch.setattr(persistence._store._breaker, "_wait_s", 0.0)
    first.put(0)
    await first.copied()
    await until(lambda: first.tiers.status()["remote_failed"] >= 1)
    assert first.ask(0) == payload(0, SIZE)
    monkeypatch.undo()
    await stored(first, 1)
    await first.tiers.close()


async def test_the_queue_is_bounded_and_lets_the_oldest_go(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    persistence = first.tiers._remote
    assert persistence is not None
    object.__setattr__(persistence._settings, "queue_bytes_max", 2 * SIZE)
    for number in range(6):
        first.put(number)
    await until(lambda: first.tiers.status()["remote_overflowed"] == 4)
    await stored(first, 2)
    assert await objects(tmp_path) == {key(4), key(5)}
    await first.tiers.close()


def test_the_floor_stays_after_a_start(tmp_path: Path) -> None:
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


async def test_lost_deletes_raise_the_floor(tmp_path: Path) -> None:
    first = await open_persistent(tmp_path, "first")
    persistence = first.tiers._remote
    assert persistence is not None
    object.__setattr__(persistence._settings, "deletes_max", 1)
    for number in range(3):
        persistence.delete_soon(*ColdName(SPACE, key(number)))
    assert first.tiers.status()["remote_deletes_lost"] == 2
    assert persistence._watermark.floor_ms == first.driver.clock.now_ms()
    await first.tiers.close()
