"""The cluster file that operators name."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.tools.errors import FileError
from kvorum.tools.inputs import read_cluster_file


@pytest.mark.parametrize(
    ("content", "what"),
    [(None, "No such file or directory"), (b"\xff", "is not UTF-8 text: invalid byte in line 1")],
)
def test_a_file_that_cannot_be_read_is_named_once(
    tmp_path: Path, content: bytes | None, what: str
) -> None:
    path = tmp_path / "cluster.toml"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(FileError) as caught:
        read_cluster_file(path)
    assert caught.value.field == "--cluster"
    assert caught.value.message.count(str(path)) == 1
    assert caught.value.message.endswith(what)
