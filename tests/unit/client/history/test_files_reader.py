"""Reading histories: an invalid line is rejected with its line number."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvorum.client.history import files
from kvorum.client.history.files import read_histories
from kvorum.core.errors import InvalidArgumentError, TooLargeError

LINE = {
    "op": "put", "key": "k", "digest": "A", "version": 1, "invoke_ns": 5, "complete_ns": 9,
    "outcome": "ok", "client": "c",
}  # fmt: skip


def written(path: Path, *lines: dict[str, object]) -> Path:
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


def test_operations_of_several_files_are_merged(tmp_path: Path) -> None:
    one = written(tmp_path / "a", LINE)
    other = written(tmp_path / "b", {**LINE, "client": "d"}, {**LINE, "key": "other"})
    history = read_histories([one, other])
    assert {key: [x.client for x in ops] for key, ops in history.by_key.items()} == {
        "k": ["c", "d"], "other": ["c"],
    }  # fmt: skip


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"op": "increment"}, "Invalid enum value"),
        ({"outcome": "maybe"}, "Invalid enum value"),
        ({"invoke_ns": "5"}, "Expected `int`"),
        ({"invoke_ns": 10}, "complete_ns is before invoke_ns"),
        ({"complete_ns": None}, "complete_ns is required"),
        ({"digest": None}, "has no digest"),
        ({"op": "put_if_version"}, "if_version is missing"),
        ({"op": "get", "version": 0}, "has version 0"),
        ({"tier": "both"}, "must be strong or eventual"),
    ],
)
def test_invalid_operation_is_rejected_with_its_line_number(
    tmp_path: Path, change: dict[str, object], message: str
) -> None:
    path = written(tmp_path / "h", LINE, {**LINE, **change})
    with pytest.raises(InvalidArgumentError, match=f"line 2 of .*{message}"):
        read_histories([path])


def test_missing_field_is_rejected(tmp_path: Path) -> None:
    path = written(tmp_path / "h", {name: value for name, value in LINE.items() if name != "key"})
    with pytest.raises(InvalidArgumentError, match="`key`"):
        read_histories([path])


def test_line_length_and_line_count_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(TooLargeError, match=r"line 1 .* is too long"):
        read_histories([written(tmp_path / "h", {**LINE, "key": "k" * 70_000})])
    monkeypatch.setattr(files, "OPERATIONS_MAX", 1)
    with pytest.raises(TooLargeError, match="too many lines"):
        read_histories([written(tmp_path / "h", LINE, LINE)])
