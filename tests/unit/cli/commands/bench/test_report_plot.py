"""`--plot`: the file extension selects the format, and unknown ones are rejected early."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.cli.commands.bench import report
from kvorum.cli.commands.bench.command import command
from kvorum.tools.errors import FileError, UsageError
from tests.unit.cli.commands.bench.test_report import ROWS


@pytest.mark.slow
@pytest.mark.parametrize(("name", "start"), [("a.svg", b"<?xml"), ("a.png", b"\x89PNG")])
def test_plot_format_follows_the_file_extension(tmp_path: Path, name: str, start: bytes) -> None:
    path = tmp_path / name
    report.draw(ROWS, ["kvorum tcp", "redis tcp"], path)
    assert path.read_bytes().startswith(start)


def test_unknown_file_extension_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError) as caught:
        command.make_context("bench", ["--plot", str(tmp_path / "a.pdf")])
    assert (caught.value.field, caught.value.limit) == ("--plot", ".png, .svg")


@pytest.mark.slow
@pytest.mark.smoke
def test_a_file_that_cannot_be_written_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(FileError):
        report.draw(ROWS, ["redis tcp"], tmp_path / "none" / "a.svg")
