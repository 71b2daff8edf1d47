"""A series of backups in a directory and in a bucket."""

import pytest

from kvorum.tools.backup import series
from kvorum.tools.backup.format import MANIFEST
from kvorum.tools.backup.storage import open_storage
from tests.integration.cold_servers import s3_bucket


@pytest.fixture(params=["directory", pytest.param("bucket", marks=pytest.mark.slow)])
def root(request, tmp_path, monkeypatch):
    if request.param == "directory":
        yield str(tmp_path / "backups")
    else:
        with s3_bucket(monkeypatch) as url:
            yield url


def test_newest_and_prune_count_only_complete_backups_and_keep_other_directories(root):
    assert series.newest(root) == root
    days = [f"202601{day:02}T030000Z" for day in range(1, 7)]
    for name in (*days, "monday"):
        open_storage(f"{root}/{name}").write("page-000000.pb", b"page")
    for name in (days[0], days[2], days[4], "monday"):
        open_storage(f"{root}/{name}").write(MANIFEST, b"{}")
    assert series.newest(f"{root}/") == f"{root}/{days[4]}"
    assert series.newest(f"{root}/monday") == f"{root}/monday"
    series.prune(root, 2)
    assert sorted(open_storage(root).folders()) == [*days[2:], "monday"]
