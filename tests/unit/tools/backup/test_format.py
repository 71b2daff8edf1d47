"""Any damage to any file of a backup is detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.tools.backup.format import (
    CATALOG,
    MANIFEST,
    DamagedBackupError,
    Manifest,
    Summary,
    decode_page,
    encode_page,
    read_manifest,
    verify,
    write_file,
    write_manifest,
)
from kvorum.tools.backup.storage import open_storage
from kvorum.tools.errors import CommandError, FileError, UsageError
from kvorum.v1.backup_pb2 import Entry, EntryChunk

BLOCK = [
    EntryChunk(entry=Entry(parts=2), data=b"a"),
    EntryChunk(data=b"b"),
    EntryChunk(entry=Entry(part=1, parts=2), data=b"c"),
]
VALUE = [EntryChunk(entry=Entry(is_named=True, parts=1))]


def check(directory: Path) -> None:
    storage = open_storage(str(directory))
    verify(storage, read_manifest(storage))


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    storage = open_storage((tmp_path / "new dir").as_uri())
    page = write_file(storage, "page-0.pb", encode_page(BLOCK + VALUE))
    summary = Summary(cluster="c", started_at="now")
    write_manifest(storage, Manifest(summary, write_file(storage, CATALOG, b"\n\1c"), [page]))
    check(tmp_path / "new dir")
    return tmp_path / "new dir"


def test_the_parts_of_a_block_stay_together() -> None:
    assert list(decode_page(encode_page(BLOCK + VALUE + BLOCK))) == [BLOCK, VALUE, BLOCK]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("name", [MANIFEST, CATALOG, "page-0.pb"])
def test_a_changed_cut_or_missing_file_is_refused(backup: Path, name: str) -> None:
    path = backup / name
    assert path.stat().st_mode & 0o077 == 0
    whole = path.read_bytes().rstrip()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(CommandError):
                check(backup)
    path.unlink()
    with pytest.raises(DamagedBackupError, match=f"incomplete: {name} is missing"):
        check(backup)


def test_a_manifest_cannot_name_a_file_elsewhere(tmp_path: Path) -> None:
    storage = open_storage(str(tmp_path / "backup"))
    outside = write_file(storage, "../outside.pb", b"")
    write_manifest(storage, Manifest(Summary(cluster="c", started_at=""), outside, []))
    with pytest.raises(DamagedBackupError, match="name"):
        read_manifest(storage)


def test_a_location_without_a_backup_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(FileError, match="no backup"):
        check(tmp_path / "absent")
    with pytest.raises(UsageError, match="scheme"):
        open_storage("ftp://host/path")
