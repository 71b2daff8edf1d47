"""Atomic replacement of files."""

import pytest

from kvorum.system.files import AtomicFiles, atomic_write


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def write_all(directory, files, **options):
    with AtomicFiles(**options) as staged:
        for name, data in files.items():
            with staged.create(directory / name) as file:
                file.write(data)


@pytest.mark.parametrize("is_shared", [False, True])
def test_an_error_in_a_later_file_replaces_none_and_leaves_no_temporary(tmp_path, is_shared):
    (tmp_path / "key").write_bytes(b"old")
    with pytest.raises(FileNotFoundError):
        write_all(tmp_path, {"key": b"new", "absent/certificate": b"new"}, is_shared=is_shared)
    assert contents(tmp_path) == {"key": b"old"}


def test_a_leftover_of_a_crash_is_overwritten(tmp_path):
    (tmp_path / "index.new").write_bytes(b"a longer leftover")
    write_all(tmp_path, {"index": b"new"})
    assert contents(tmp_path) == {"index": b"new"}


def test_a_shared_directory_keeps_its_other_files_and_takes_the_longest_names(tmp_path):
    (tmp_path / "out.new").write_bytes(b"the user's")
    write_all(tmp_path, {"out": b"1", "x" * 255: b"2"}, is_shared=True)
    assert contents(tmp_path) == {"out.new": b"the user's", "out": b"1", "x" * 255: b"2"}


def test_without_replace_an_existing_file_stays(tmp_path):
    (tmp_path / "key").write_bytes(b"old")
    with pytest.raises(FileExistsError):
        write_all(tmp_path, {"key": b"new"}, is_shared=True, replace=False)
    assert contents(tmp_path) == {"key": b"old"}


def test_a_private_file_is_never_readable_by_others(tmp_path):
    with atomic_write(tmp_path / "token", 0o600, is_shared=True):
        assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600]
    assert (tmp_path / "token").stat().st_mode & 0o777 == 0o600
