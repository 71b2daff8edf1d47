"""The atlas: a node goes by the newest map that it ever knew, and never back to an older one."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.node.cluster.slot_map import FILE, ClusterMapStore
from kvorum.placement import ClusterFile, ClusterMap, SlotMap

CLUSTER = ClusterFile.local(1, 2, (7001, 7002), bytes(32), "p" * 16, "a" * 16)
FIRST = CLUSTER.map.slots
ALL_0 = SlotMap((0,) * limits.SLOTS)
ALL_1 = SlotMap((1,) * limits.SLOTS)


class Told:
    """The data process, as far as a map concerns it."""

    def __init__(self) -> None:
        self.maps: list[ClusterMap] = []
        self.deaf = False

    async def __call__(self, cluster_map: ClusterMap) -> None:
        if self.deaf:
            raise UnavailableError("nobody there")
        self.maps.append(cluster_map)


def at(map_store: ClusterMapStore) -> tuple[int, SlotMap]:
    return map_store.map.epoch, map_store.map.slots


async def test_it_goes_by_what_is_newer_and_tells_the_data_process(tmp_path: Path) -> None:
    told = Told()
    map_store = ClusterMapStore(CLUSTER, tmp_path, told)
    assert at(map_store) == (1, FIRST)
    await map_store.adopt(1, ALL_0)  # what founds the group is what founded this node
    assert told.maps == []
    await map_store.adopt(3, ALL_1)
    await map_store.adopt(2, ALL_0)
    assert at(map_store) == (3, ALL_1)
    assert told.maps == [map_store.map]


async def test_a_node_started_again_knows_the_newest_map(tmp_path: Path) -> None:
    await ClusterMapStore(CLUSTER, tmp_path, Told()).adopt(5, ALL_1)
    again = ClusterMapStore(CLUSTER, tmp_path, Told())
    assert at(again) == (5, ALL_1)
    await again.adopt(4, ALL_0)
    assert at(again) == (5, ALL_1)


async def test_only_a_whole_file_of_the_same_cluster_counts(tmp_path: Path) -> None:
    await ClusterMapStore(CLUSTER, tmp_path, Told()).adopt(5, ALL_1)
    other = replace(CLUSTER, key_secret=b"\1" * 32)
    assert at(ClusterMapStore(other, tmp_path, Told())) == (1, FIRST)
    path = tmp_path / FILE
    data = path.read_bytes()
    for harm in (b"", data[:-1], data[:-1] + bytes([data[-1] ^ 1]), b"KVS2" + data[4:]):
        path.write_bytes(harm)
        assert at(ClusterMapStore(CLUSTER, tmp_path, Told())) == (1, FIRST)


async def test_nothing_is_obeyed_that_the_data_process_has_not_heard(tmp_path: Path) -> None:
    """Both halves of a node must place alike: who tells the atlas tries again."""
    told = Told()
    told.deaf = True
    map_store = ClusterMapStore(CLUSTER, tmp_path, told)
    with pytest.raises(UnavailableError):
        await map_store.adopt(2, ALL_1)
    assert at(map_store) == (1, FIRST)
    told.deaf = False
    await map_store.adopt(2, ALL_1)
    assert at(map_store) == (2, ALL_1)
    assert len(told.maps) == 1


async def test_a_map_counts_even_if_the_disk_refuses(tmp_path: Path) -> None:
    map_store = ClusterMapStore(CLUSTER, tmp_path / "missing", Told())
    await map_store.adopt(2, ALL_1)
    assert at(map_store) == (2, ALL_1)


async def test_owners_without_members_are_refused(tmp_path: Path) -> None:
    map_store = ClusterMapStore(CLUSTER, tmp_path, Told())
    await map_store.adopt(2, SlotMap((2,) * limits.SLOTS))
    assert at(map_store) == (1, FIRST)


async def test_who_waits_for_a_newer_map_gets_it(tmp_path: Path) -> None:
    map_store = ClusterMapStore(CLUSTER, tmp_path, Told())
    waiting = [asyncio.ensure_future(map_store.wait_newer(epoch)) for epoch in (1, 1, 2)]
    await asyncio.sleep(0)
    await map_store.adopt(2, ALL_0)
    assert await asyncio.gather(*waiting[:2]) == [map_store.map] * 2
    assert not waiting[2].done()
    await map_store.adopt(3, ALL_1)
    assert (await waiting[2]).epoch == 3
    assert (await map_store.wait_newer(0)).epoch == 3
