"""A series of backups in a directory and in a bucket."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from obstore.store import MemoryStore

from kvorum.tools.backup import series
from kvorum.tools.backup.format import (
    CATALOG,
    MANIFEST,
    Manifest,
    Summary,
    write_file,
    write_manifest,
)
from kvorum.tools.backup.storage import OccupiedError, open_storage
from kvorum.tools.errors import ConflictError
from kvorum.v1.backup_pb2 import Catalog
from tests.integration.cold_servers import s3_bucket


@pytest.fixture(params=["directory", pytest.param("bucket", marks=pytest.mark.slow)])
def root(request, tmp_path, monkeypatch):
    if request.param == "directory":
        yield str(tmp_path / "backups")
    else:
        with s3_bucket(monkeypatch) as url:
            yield url


def name(day):
    return f"202601{day:02}T030000Z"


def take(root, day, incarnation=1, key_check=b"k", restored=(), **summary):
    location = f"{root}/{name(day)}"
    storage = open_storage(location)
    catalog = Catalog(
        key_check=key_check, cluster_incarnation=incarnation, restored_incarnations=restored
    )
    files = write_file(storage, CATALOG, catalog.SerializeToString())
    pages = [write_file(storage, "page-000000.pb", b"page")]
    write_manifest(storage, Manifest(Summary(cluster="c", started_at="", **summary), files, pages))
    return location


def days(root):
    return sorted(int(folder[6:8]) for folder in open_storage(str(root)).folders())


def test_only_the_files_of_the_clusters_complete_backups_are_pruned(root):
    assert series.newest(root) == root
    take(root, 1, incarnation=2)
    take(root, 2, key_check=b"other")
    open_storage(f"{root}/{name(3)}").write("page-000000.pb", b"incomplete")
    open_storage(f"{root}/{name(4)}").write(MANIFEST, b"{}")
    annotated = open_storage(take(root, 5))
    annotated.write("notes.txt", b"mine")
    *_, last = (take(root, day) for day in (6, 7, 8))
    open_storage(f"{root}/{name(9)}").write("page-000000.pb", b"running")
    assert series.newest(f"{root}/") == last
    assert series.prune(root, last, 2) == [name(day) for day in (1, 2, 3, 4, 9)]
    assert days(root) == [1, 2, 3, 4, 5, 7, 8, 9]
    assert (annotated.read("notes.txt", 9), annotated.read(CATALOG, 9)) == (b"mine", None)


def test_backups_that_start_together_get_their_own_locations(root, monkeypatch):
    now = datetime.now(UTC)
    monkeypatch.setattr(series, "datetime", SimpleNamespace(now=lambda _: now))

    def write(data):
        return series.write_next(root, lambda at: open_storage(at).write(CATALOG, data))[0]

    locations = [write(b"first"), write(b"second")]
    assert [open_storage(at).read(CATALOG, 9) for at in locations] == [b"first", b"second"]


def test_a_write_to_a_bucket_never_replaces_a_file(monkeypatch):
    monkeypatch.setattr("obstore.store.from_url", lambda _: MemoryStore())
    storage = open_storage("s3://backups/monday")
    storage.write(CATALOG, b"first")
    with pytest.raises(OccupiedError):
        storage.write(CATALOG, b"second")


def test_an_earlier_run_that_ends_last_leaves_the_newest_backup(tmp_path):
    earlier = take(tmp_path, 1)
    take(tmp_path, 2)
    series.prune(str(tmp_path), earlier, 1)
    assert days(tmp_path) == [1, 2]


def test_the_new_backup_stays_if_the_clock_was_set_back(tmp_path):
    take(tmp_path, 8)
    take(tmp_path, 9)
    series.prune(str(tmp_path), take(tmp_path, 1), 2)
    assert days(tmp_path) == [1, 9]


@pytest.mark.parametrize("losses", [{"missing": 1}, {"from_survivors": True}])
def test_a_backup_with_losses_displaces_none(tmp_path, losses):
    take(tmp_path, 1)
    series.prune(str(tmp_path), take(tmp_path, 2, **losses), 1)
    series.prune(str(tmp_path), take(tmp_path, 3), 2)
    assert days(tmp_path) == [1, 2, 3]


def test_a_linked_backup_is_not_pruned(tmp_path):
    root = tmp_path / "series"
    latest = take(root, 2)
    (root / name(1)).symlink_to(take(tmp_path / "archive", 1))
    series.prune(str(root), latest, 1)
    assert (root / name(1) / MANIFEST).exists()


def test_a_restore_takes_the_newest_only_if_that_continues_the_others(root):
    lost = take(root, 1)
    assert series.to_restore(root) == lost
    empty = take(root, 2, incarnation=2)
    with pytest.raises(ConflictError, match=f"{name(2)}.*{name(1)}"):
        series.to_restore(root)
    assert (series.to_restore(lost), series.to_restore(empty)) == (lost, empty)
    recovered = take(root, 3, incarnation=2, restored=[1])
    assert series.to_restore(root) == recovered
