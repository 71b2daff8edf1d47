"""The cache shrinks when other files take its space, and grows again when they go."""

import contextlib
from pathlib import Path

import pytest

from kvorum.node.tiers.cold import health
from kvorum.node.tiers.cold.segments.io import SegmentDirectory
from kvorum.node.tiers.cold.segments.space import FileSystem, SpaceLimit, divide_quota
from kvorum.node.tiers.settings import SegmentSettings
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, open_tiered

GIB = 1 << 30


class Volume:
    """A file system with `state_dir`, on which other files leave `room_bytes` and the reserve."""

    def __init__(self, directory, monkeypatch):
        self.room_bytes = 100 * MIB
        self._directory = directory
        monkeypatch.setattr(health, "CHECK_S", 0.01)
        monkeypatch.setattr("kvorum.node.tiers.cold.segments.space._RELEASE_S", 0.0)
        monkeypatch.setattr(
            SegmentDirectory, "measure", lambda _: (GIB, 128 * MIB + self.room_bytes - self.used())
        )

    def used(self):
        total = 0
        for path in self._directory.glob("*.seg"):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total


@pytest.mark.slow
@pytest.mark.smoke
async def test_idle_cache_shrinks_and_keeps_the_blocks_in_use(tmp_path, monkeypatch):
    volume = Volume(tmp_path, monkeypatch)
    tiered = await open_tiered(tmp_path, memory=2 * MIB, cold_bytes_max=24 * MIB)
    await tiered.fill(range(120))
    assert tiered.look_up([0]) == 1
    volume.room_bytes = 8 * MIB
    await eventually_async(lambda: volume.used() <= 7 * MIB)
    assert await tiered.get(0) == payload(0, SIZE)
    assert (tiered.is_present(1), tiered.is_present(90)) == (False, True)
    assert tiered.conditions() == [(tmp_path.name, "low_space")]
    await tiered.fill(range(200, 300))
    await eventually_async(lambda: tiered.tiers.is_full and not tiered.tiers.repair_room_bytes)
    assert tiered.count("disk_errors") == 0
    await tiered.tiers.close()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("restores", [True, False])
async def test_cache_releases_everything_for_the_reserve_and_grows_again(
    tmp_path, monkeypatch, restores
):
    volume = Volume(tmp_path, monkeypatch)
    tiered = await open_tiered(tmp_path, restores=restores)
    await tiered.fill(range(10))
    tiered.look_up([0])
    volume.room_bytes = -MIB
    await eventually_async(lambda: volume.used() == 0)
    tiered.put(10)
    volume.room_bytes = 100 * MIB
    await eventually_async(lambda: tiered.count("records") == 1)
    assert tiered.conditions() == []
    await tiered.tiers.close()


def test_space_that_is_reported_late_is_not_released_twice():
    space = SpaceLimit(SegmentSettings(directory=Path(), bytes_max=900 * GIB))
    space.update(1_000 * GIB, 0, 800 * GIB, 0.0)
    assert space.limit_bytes == 790 * GIB
    space.update(1_000 * GIB, 0, 790 * GIB, 1.0)
    assert space.limit_bytes == 790 * GIB
    space.update(1_000 * GIB, 0, 790 * GIB, 10.0)
    assert space.limit_bytes == 780 * GIB


def test_limit_that_the_measurements_do_not_show_holds_for_a_while():
    space = SpaceLimit(SegmentSettings(directory=Path(), bytes_max=900 * GIB))
    space.refuse_growth(GIB, 0.0)
    space.update(1_000 * GIB, 999 * GIB, GIB, 1.0)
    assert space.limit_bytes == GIB
    space.update(1_000 * GIB, 999 * GIB, GIB, 100.0)
    assert not space.is_reduced


def test_a_file_system_that_was_full_is_used_as_soon_as_it_has_room():
    space = SpaceLimit(SegmentSettings(directory=Path(), bytes_max=900 * GIB))
    space.refuse_growth(GIB, 0.0)
    space.update(1_000 * GIB, 0, GIB, 1.0)
    space.update(1_000 * GIB, 999 * GIB, GIB, 2.0)
    assert not space.is_reduced


def test_quota_is_divided_by_the_sizes_of_the_file_systems():
    shapes = ((1, 200, "/a"), (1, 200, "/b"), (2, 400, "/"))
    systems = [FileSystem(*shape, is_memory=False, lacks_mount=False) for shape in shapes]
    assert divide_quota([*systems, None], 80) == [10, 10, 40, 20]
